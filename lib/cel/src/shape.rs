//! The data that expressions read: how JSON is to be understood, and how large it can become.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::types::Type;

/// Largest request in bytes that sizes are estimated for. Whether a rule is allowed follows from it, so it is Kubernetes'
/// number and not this server's own limit.
pub const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;

/// How lists of one kind are compared and put together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListSemantics {
    /// Item by item, in order.
    #[default]
    Atomic,
    /// Each item is there once, in any order.
    Set,
    /// Items with equal values of these fields are the same item.
    Map(Vec<String>),
}

/// What a value is.
#[derive(Clone, Debug)]
pub enum ShapeKind {
    /// Whatever stands there.
    Any,
    /// Either an integer or a text.
    IntOrString,
    Bool,
    Int,
    Double,
    String,
    /// Text in base64.
    Bytes,
    Duration,
    Date,
    Timestamp,
    /// An amount as text.
    Quantity,
    /// Of a device: an object whose one field says the type, and holds the value.
    Attribute,
    List(Arc<Shape>, ListSemantics),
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
    pub kind: ShapeKind,
    pub nullable: bool,
    /// Most characters, items or entries.
    pub max_elements: u64,
    /// Fewest bytes it takes in JSON.
    pub min_serialized_size: u64,
}

impl Shape {
    /// One of which nothing but the form is known.
    pub fn of(kind: ShapeKind) -> Shape {
        // The shortest texts: "", 0, true, {}, "0" and a date in quotes.
        let (min_serialized_size, max_elements) = match &kind {
            ShapeKind::String | ShapeKind::Bytes => (2, MAX_REQUEST_BYTES - 2),
            ShapeKind::Any
            | ShapeKind::IntOrString
            | ShapeKind::Quantity
            | ShapeKind::Attribute => (1, MAX_REQUEST_BYTES - 2),
            ShapeKind::Bool => (4, 0),
            ShapeKind::Int | ShapeKind::Double => (1, 0),
            ShapeKind::Duration => (3, 32),
            ShapeKind::Date => (12, 12),
            ShapeKind::Timestamp => (21, 32),
            ShapeKind::List(items, _) => {
                (2, (MAX_REQUEST_BYTES - 2) / (items.min_serialized_size + 1))
            }
            // Each entry has a key in quotes, a colon and a comma.
            ShapeKind::Map(values) => (
                2,
                (MAX_REQUEST_BYTES - 2) / (values.min_serialized_size + 6),
            ),
            ShapeKind::Object(_) => (2, 0),
        };
        Shape {
            kind,
            nullable: false,
            max_elements,
            min_serialized_size,
        }
    }

    /// How often a value of this shape fits into one request.
    pub fn max_occurrences(&self) -> u64 {
        MAX_REQUEST_BYTES / (self.min_serialized_size + 1)
    }

    pub fn type_of(self: &Arc<Shape>) -> Type {
        match &self.kind {
            ShapeKind::Any | ShapeKind::IntOrString | ShapeKind::Attribute => Type::Dyn,
            ShapeKind::Quantity => Type::Named("kubernetes.Quantity"),
            ShapeKind::Bool => Type::Bool,
            ShapeKind::Int => Type::Int,
            ShapeKind::Double => Type::Double,
            ShapeKind::String => Type::String,
            ShapeKind::Bytes => Type::Bytes,
            ShapeKind::Duration => Type::Duration,
            ShapeKind::Date | ShapeKind::Timestamp => Type::Timestamp,
            ShapeKind::List(items, _) => Type::list(items.type_of()),
            ShapeKind::Map(values) => Type::map(Type::String, values.type_of()),
            ShapeKind::Object(_) => Type::Object(self.clone()),
        }
    }

    /// The shape of the values, where this is a map of a device's attributes or capacities in one domain.
    pub fn domain_value_shape(&self) -> Option<&Arc<Shape>> {
        match &self.kind {
            ShapeKind::Map(values)
                if matches!(values.kind, ShapeKind::Attribute | ShapeKind::Quantity) =>
            {
                Some(values)
            }
            _ => None,
        }
    }

    /// A field by the name that expressions give it.
    pub fn field(&self, name: &str) -> Option<&Field> {
        match &self.kind {
            // Behind a dot a word of the language is no word of it.
            ShapeKind::Object(fields) if RESERVED.contains(&name) => {
                fields.get(name).or_else(|| fields.get(&escape(name)?))
            }
            ShapeKind::Object(fields) => fields.get(name),
            _ => None,
        }
    }
}

/// Data without a schema: everything in it is taken as it is written.
pub static ANY: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    Arc::new(Shape {
        nullable: true,
        ..Shape::of(ShapeKind::Any)
    })
});
/// The same of something that has fields.
pub static ANY_MAP: LazyLock<Arc<Shape>> =
    LazyLock::new(|| Arc::new(Shape::of(ShapeKind::Map(ANY.clone()))));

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
    let mut chars = name.chars().peekable();
    while let Some(ch) = chars.next() {
        match ch {
            '_' if chars.peek() == Some(&'_') => {
                chars.next();
                escaped.push_str("__underscores__");
            }
            '.' => escaped.push_str("__dot__"),
            '-' => escaped.push_str("__dash__"),
            '/' => escaped.push_str("__slash__"),
            '_' | 'a'..='z' | 'A'..='Z' | '0'..='9' => escaped.push(ch),
            _ => return None,
        }
    }
    Some(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_names_are_escaped_like_kubernetes() {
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
    fn default_sizes_derive_from_request_limit() {
        let text = Arc::new(Shape::of(ShapeKind::String));
        let list = Shape::of(ShapeKind::List(text, ListSemantics::Atomic));
        assert_eq!(list.max_elements, (MAX_REQUEST_BYTES - 2) / 3);
        assert_eq!(list.max_occurrences(), MAX_REQUEST_BYTES / 3);
    }
}
