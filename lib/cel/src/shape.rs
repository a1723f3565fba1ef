//! The data that expressions read: how JSON is to be understood, and how large it can become.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::types::Type;

/// Largest request in bytes that sizes are estimated for. Whether a rule is allowed follows from it, so it is Kubernetes'
/// number and not this server's own limit.
pub const REQUEST_MAX: u64 = 3 * 1024 * 1024;

/// How lists of one kind are compared and put together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Merge {
    /// Item by item, in order.
    #[default]
    Whole,
    /// Each item is there once, in any order.
    Set,
    /// Items with equal values of these fields are the same item.
    Keys(Vec<String>),
}

/// What a value is.
#[derive(Clone, Debug)]
pub enum Form {
    /// Whatever stands there.
    Any,
    /// Either an integer or a text.
    IntOrText,
    Bool,
    Int,
    Double,
    Text,
    /// Text in base64.
    Bytes,
    Duration,
    Date,
    Timestamp,
    /// An amount as text.
    Quantity,
    /// Of a device: an object whose one field says the type, and holds the value.
    Attribute,
    List(Arc<Shape>, Merge),
    /// Free keys, values of one shape.
    Map(Arc<Shape>),
    /// Fields by the names that expressions give them.
    Object(BTreeMap<String, Field>),
}

/// A field of an object.
#[derive(Clone, Debug)]
pub struct Field {
    /// Its name in JSON.
    pub name: String,
    pub shape: Arc<Shape>,
}

/// One value of the data.
#[derive(Clone, Debug)]
pub struct Shape {
    pub form: Form,
    pub nullable: bool,
    /// Most characters, items or entries.
    pub count_max: u64,
    /// Fewest bytes it takes in JSON.
    pub size_min: u64,
}

impl Shape {
    /// One of which nothing but the form is known.
    pub fn of(form: Form) -> Shape {
        // The shortest texts: "", 0, true, {}, "0" and a date in quotes.
        let (size_min, count_max) = match &form {
            Form::Text | Form::Bytes => (2, REQUEST_MAX - 2),
            Form::Any | Form::IntOrText | Form::Quantity | Form::Attribute => (1, REQUEST_MAX - 2),
            Form::Bool => (4, 0),
            Form::Int | Form::Double => (1, 0),
            Form::Duration => (3, 32),
            Form::Date => (12, 12),
            Form::Timestamp => (21, 32),
            Form::List(items, _) => (2, (REQUEST_MAX - 2) / (items.size_min + 1)),
            // Each entry has a key in quotes, a colon and a comma.
            Form::Map(values) => (2, (REQUEST_MAX - 2) / (values.size_min + 6)),
            Form::Object(_) => (2, 0),
        };
        Shape {
            form,
            nullable: false,
            count_max,
            size_min,
        }
    }

    /// How often a value of this shape fits into one request.
    pub fn repeated_max(&self) -> u64 {
        REQUEST_MAX / (self.size_min + 1)
    }

    pub fn type_of(self: &Arc<Shape>) -> Type {
        match &self.form {
            Form::Any | Form::IntOrText | Form::Attribute => Type::Dyn,
            Form::Quantity => Type::Named("kubernetes.Quantity"),
            Form::Bool => Type::Bool,
            Form::Int => Type::Int,
            Form::Double => Type::Double,
            Form::Text => Type::Text,
            Form::Bytes => Type::Bytes,
            Form::Duration => Type::Duration,
            Form::Date | Form::Timestamp => Type::Timestamp,
            Form::List(items, _) => Type::list(items.type_of()),
            Form::Map(values) => Type::map(Type::Text, values.type_of()),
            Form::Object(_) => Type::Object(self.clone()),
        }
    }

    /// The shape of the values, where this is a map of a device's attributes or capacities in one domain.
    pub fn of_domain(&self) -> Option<&Arc<Shape>> {
        match &self.form {
            Form::Map(values) if matches!(values.form, Form::Attribute | Form::Quantity) => {
                Some(values)
            }
            _ => None,
        }
    }

    /// A field by the name that expressions give it.
    pub fn field(&self, name: &str) -> Option<&Field> {
        match &self.form {
            // Behind a dot a word of the language is no word of it.
            Form::Object(fields) if RESERVED.contains(&name) => {
                fields.get(name).or_else(|| fields.get(&escape(name)?))
            }
            Form::Object(fields) => fields.get(name),
            _ => None,
        }
    }
}

/// Data without a schema: everything in it is taken as it is written.
pub static ANY: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    Arc::new(Shape {
        nullable: true,
        ..Shape::of(Form::Any)
    })
});
/// The same of something that has fields.
pub static ANY_MAP: LazyLock<Arc<Shape>> =
    LazyLock::new(|| Arc::new(Shape::of(Form::Map(ANY.clone()))));

/// Words of the language, which no field can be named by.
const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// The name by which expressions reach a field, for instance `app__dot__name`; none for what cannot be written.
pub fn escape(name: &str) -> Option<String> {
    if name.is_empty() || name.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    if RESERVED.contains(&name) {
        return Some(format!("__{name}__"));
    }
    let mut escaped = String::with_capacity(name.len());
    let mut letters = name.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '_' if letters.peek() == Some(&'_') => {
                letters.next();
                escaped.push_str("__underscores__");
            }
            '.' => escaped.push_str("__dot__"),
            '-' => escaped.push_str("__dash__"),
            '/' => escaped.push_str("__slash__"),
            '_' | 'a'..='z' | 'A'..='Z' | '0'..='9' => escaped.push(letter),
            _ => return None,
        }
    }
    Some(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped_as_kubernetes_documents_it() {
        for (name, escaped) in [
            ("spec", Some("spec")),
            ("namespace", Some("__namespace__")),
            ("x-prop", Some("x__dash__prop")),
            ("redact__d", Some("redact__underscores__d")),
            ("a.b/c", Some("a__dot__b__slash__c")),
            ("1st", None),
            ("a b", None),
            ("", None),
        ] {
            assert_eq!(escape(name).as_deref(), escaped, "{name}");
        }
    }

    #[test]
    fn sizes_follow_from_what_fits_into_a_request() {
        let text = Arc::new(Shape::of(Form::Text));
        let list = Shape::of(Form::List(text, Merge::Whole));
        assert_eq!(list.count_max, (REQUEST_MAX - 2) / 3);
        assert_eq!(list.repeated_max(), REQUEST_MAX / 3);
    }
}
