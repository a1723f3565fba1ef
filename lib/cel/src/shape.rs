//! Schemas of the data that expressions read: the CEL type of each JSON value, and its size bounds.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::types::Type;

/// Maximum size of an API request in bytes, which bounds the estimated size of values that have no size limit in their
/// schema. The estimates determine whether a CEL rule is accepted, so this is the Kubernetes limit and not this
/// server's own.
pub const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;

/// The `x-kubernetes-list-type` of a list, which determines how lists are compared and concatenated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListSemantics {
    /// List type `atomic`: items are compared in order.
    #[default]
    Atomic,
    /// List type `set`: items are unique and unordered.
    Set,
    /// List type `map`: items are identified by the values of these key fields.
    Map(Vec<String>),
}

/// The kind of value that a schema describes.
#[derive(Clone, Debug)]
pub enum ShapeKind {
    /// Any JSON value.
    Any,
    /// An integer or a string (`x-kubernetes-int-or-string`).
    IntOrString,
    Bool,
    Int,
    Double,
    String,
    /// A base64-encoded string.
    Bytes,
    Duration,
    Date,
    Timestamp,
    /// A string that contains a resource quantity.
    Quantity,
    /// A DRA device attribute: an object with a single field, whose name is the type of the value.
    Attribute,
    List(Arc<Shape>, ListSemantics),
    /// A map with arbitrary keys and one schema for all values.
    Map(Arc<Shape>),
    /// An object, with its fields indexed by their escaped CEL names.
    Object(BTreeMap<String, Field>),
}

/// A field of an object.
#[derive(Clone, Debug)]
pub struct Field {
    /// Name of the field in JSON.
    pub name: String,
    pub shape: Arc<Shape>,
}

/// Schema of a value.
#[derive(Clone, Debug)]
pub struct Shape {
    pub kind: ShapeKind,
    pub nullable: bool,
    /// Upper bound on the size of a value with this schema: characters for a string, items for a list, or entries for a
    /// map.
    pub max_elements: u64,
    /// Minimum size in bytes when serialized as JSON.
    pub min_serialized_size: u64,
}

impl Shape {
    /// Creates a schema with the default size bounds for `kind`.
    pub fn of(kind: ShapeKind) -> Shape {
        // The minimum sizes are the lengths of the shortest JSON value of each kind: `""`, `0`, `true`, `{}`, `"0"` and
        // a quoted date.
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
            // Estimate how many map entries fit into one request. Besides the entry's value, count 6 bytes per entry
            // for a quoted key, a colon and a comma.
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

    /// Returns the maximum number of values of this schema that fit into one request.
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

    /// A DRA device groups its attributes and capacities into one map per domain. If this schema describes such a map,
    /// returns the schema of the map's values. Otherwise returns `None`.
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

    /// Looks up a field by its CEL name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        match &self.kind {
            // A field whose name is a CEL reserved word can be selected without escaping: `self.namespace` is the same
            // as `self.__namespace__`.
            ShapeKind::Object(fields) if RESERVED.contains(&name) => {
                fields.get(name).or_else(|| fields.get(&escape(name)?))
            }
            ShapeKind::Object(fields) => fields.get(name),
            _ => None,
        }
    }
}

/// Schema of untyped data, whose CEL types follow from the JSON values.
pub static ANY: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    Arc::new(Shape {
        nullable: true,
        ..Shape::of(ShapeKind::Any)
    })
});
/// Schema of an untyped JSON object.
pub static ANY_MAP: LazyLock<Arc<Shape>> =
    LazyLock::new(|| Arc::new(Shape::of(ShapeKind::Map(ANY.clone()))));

/// Reserved words, which must be escaped in field names.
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

/// Returns the escaped CEL name of a field, such as `app__dot__name`, or `None` if the name cannot be escaped.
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
