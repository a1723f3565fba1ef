//! The type table: the schema of every built-in API type, parsed once on first use.
//!
//! The table is read from text files. `generate.py` generates `types.txt`. The hand-written files are
//! `apiextensions.txt`, `apiregistration.txt`, `istio.txt`, `istio_policy.txt`, `gateway.txt`, `metallb.txt`,
//! `chaos.txt`, `multus.txt`, `metrics.txt` and `coscheduling.txt`. `scheduler.txt` describes the scheduler configuration file.
//!
//! In these files, an unindented line declares a type, and the indented lines after it are its fields. A field line
//! holds the protobuf field number, the JSON name, the value type (shape) and the list merge strategy. The number is 0
//! if the field has none, and the name is `...` for an inlined struct. Types without an upstream schema also have
//! constraints after the shape ([`Rule`], `required`, `one-of`, `loose`) and a description after `#`.

use std::collections::BTreeMap;
use std::sync::OnceLock;

static TYPES: &str = concat!(
    include_str!("types.txt"),
    include_str!("apiextensions.txt"),
    include_str!("apiregistration.txt"),
    include_str!("istio.txt"),
    include_str!("istio_policy.txt"),
    include_str!("gateway.txt"),
    include_str!("metallb.txt"),
    include_str!("chaos.txt"),
    include_str!("multus.txt"),
    include_str!("metrics.txt"),
    include_str!("coscheduling.txt"),
    include_str!("scheduler.txt")
);

/// The type of a single value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    String,
    Bool,
    Int32,
    Int64,
    Double,
    /// Bytes, base64-encoded in JSON.
    Bytes,
    Quantity,
    IntOrString,
    /// An RFC 3339 timestamp with whole seconds.
    Time,
    /// An RFC 3339 timestamp with microseconds.
    MicroTime,
    /// Any JSON value.
    Raw,
    /// The `fieldsV1` value of a `managedFields` entry, which lists the fields that a manager owns.
    Fields,
    /// A list of strings that protobuf wraps in a message.
    Strings,
    /// A struct, by its index in [`Tree::types`].
    Struct(usize),
    /// A value that is either a struct or an `Alternative` type. The number is the struct's index in `Tree::types`.
    Or(usize, Alternative),
}

/// The second JSON type of a union field, which holds either a struct or a value of this type. Protobuf wraps both
/// possibilities in one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alternative {
    Bool,
    /// The union field holds a list of structs instead of a single struct of the same type.
    List,
    Strings,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Container {
    One,
    List,
    Map,
}

/// How server-side apply merges a list or map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merge {
    /// Lists are replaced as a whole; structs and maps merge field by field.
    Default,
    /// The list is a set of scalars. A field manager owns each value individually.
    Set,
    /// A list of structs, identified by the fields in [`Field::keys`].
    ByKeys,
    /// A map that is replaced as a whole.
    Atomic,
}

/// An additional constraint on a field's value.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Rule {
    #[default]
    None,
    /// The field's value must be one of the listed strings.
    OneOf(Vec<&'static str>),
    /// The field's value must be a duration of at least one millisecond.
    Duration,
    /// The field's value must be a duration that is either zero or at least one millisecond.
    DurationOrZero,
    /// An integer from 0 to 2^32−1.
    Unsigned32,
}

#[derive(Debug, Clone)]
pub struct Field {
    pub number: u32,
    pub name: &'static str,
    /// True if the struct's fields are inlined into its parent in JSON.
    pub inline: bool,
    pub container: Container,
    pub shape: Shape,
    pub merge: Merge,
    pub keys: Vec<&'static str>,
    /// The field's comma-separated strategies for strategic merge patch, such as `merge` and `retainKeys`. Empty if it
    /// has none.
    pub patch_strategy: &'static str,
    pub patch_merge_key: &'static str,
    pub rule: Rule,
    pub required: bool,
    /// Name of the field's `oneof` group, of which at most one field may be set. Empty if there is none.
    pub one_of: &'static str,
    /// True if the OpenAPI v2 document omits the field's type. Such a field also accepts a legacy syntax that has a
    /// different JSON type. If the document declared the type, old clients that validate against the document would
    /// reject the legacy syntax.
    pub loose: bool,
    /// The field's OpenAPI description. Empty for fields whose description is taken from the k8s-openapi crate instead.
    pub description: &'static str,
}

#[derive(Debug, Clone)]
pub struct Type {
    /// OpenAPI name, such as `io.k8s.api.core.v1.PodSpec`.
    pub name: &'static str,
    /// True if server-side apply treats the struct as atomic.
    pub atomic: bool,
    /// The fields, in upstream declaration order.
    pub fields: Vec<Field>,
    /// The type's OpenAPI description. Empty for types whose description is taken from the k8s-openapi crate instead.
    pub description: &'static str,
}

impl Type {
    /// Returns the unqualified Go type name: `PodSpec`.
    pub fn short_name(&self) -> &'static str {
        self.name.rsplit('.').next().unwrap_or(self.name)
    }

    /// Returns the type name as Go prints it: `v1.PodSpec`.
    pub fn go_name(&self) -> &'static str {
        let mut dots = self.name.rmatch_indices('.').skip(1);
        dots.next()
            .map_or(self.name, |(at, _)| &self.name[at + 1..])
    }
}

#[derive(Debug)]
pub struct Tree {
    pub types: Vec<Type>,
    by_name: BTreeMap<&'static str, usize>,
}

/// Returns the table that holds the schema of every built-in API type. The table is parsed on first use.
pub fn tree() -> &'static Tree {
    static TREE: OnceLock<Tree> = OnceLock::new();
    TREE.get_or_init(|| Tree::parse(TYPES))
}

impl Tree {
    fn parse(text: &'static str) -> Tree {
        let names = text.lines().filter(|line| !line.starts_with(' '));
        let by_name: BTreeMap<&'static str, usize> = names
            .enumerate()
            .map(|(index, line)| (split_description(line).0.trim_end_matches(" atomic"), index))
            .collect();
        let mut types: Vec<Type> = Vec::with_capacity(by_name.len());
        for line in text.lines() {
            match line.strip_prefix(' ') {
                None => {
                    let (head, description) = split_description(line);
                    types.push(Type {
                        name: head.trim_end_matches(" atomic"),
                        atomic: head.ends_with(" atomic"),
                        fields: Vec::new(),
                        description,
                    });
                }
                Some(line) => {
                    let field = parse_field(line, &by_name);
                    let owner = types.last_mut().expect("types.txt starts with a type");
                    owner.fields.push(field);
                }
            }
        }
        Tree { types, by_name }
    }

    pub fn index(&self, definition: &str) -> Option<usize> {
        self.by_name.get(definition).copied()
    }

    pub fn find(&self, definition: &str) -> Option<&Type> {
        self.index(definition).map(|index| &self.types[index])
    }

    /// Looks up a field by its JSON name, including the fields of inlined structs.
    pub fn field(&self, owner: usize, name: &str) -> Option<&Field> {
        let fields = &self.types[owner].fields;
        if let Some(field) = fields
            .iter()
            .find(|field| field.name == name && !field.inline)
        {
            return Some(field);
        }
        fields
            .iter()
            .filter(|field| field.inline)
            .find_map(|field| match field.shape {
                Shape::Struct(inner) => self.field(inner, name),
                _ => None,
            })
    }
}

/// Splits a line into its content and the description after `#`.
fn split_description(line: &'static str) -> (&'static str, &'static str) {
    line.split_once(" # ").unwrap_or((line, ""))
}

fn parse_field(line: &'static str, by_name: &BTreeMap<&'static str, usize>) -> Field {
    let (line, description) = split_description(line);
    let mut words = line.split(' ');
    let mut word = || {
        words
            .next()
            .expect("a field has a number, a name and a shape")
    };
    let number = word().parse().expect("a field number");
    let name = word();
    let shape = word();
    let (container, shape) = if let Some(inner) = shape.strip_prefix("[]") {
        (Container::List, inner)
    } else if let Some(inner) = shape.strip_prefix("{}") {
        (Container::Map, inner)
    } else {
        (Container::One, shape)
    };

    let shape = match shape {
        "string" => Shape::String,
        "bool" => Shape::Bool,
        "int32" => Shape::Int32,
        "int64" => Shape::Int64,
        "double" => Shape::Double,
        "bytes" => Shape::Bytes,
        "quantity" => Shape::Quantity,
        "int-or-string" => Shape::IntOrString,
        "time" => Shape::Time,
        "micro-time" => Shape::MicroTime,
        "raw" => Shape::Raw,
        "fields" => Shape::Fields,
        "strings" => Shape::Strings,
        definition => {
            let (definition, alternative) = match definition.split_once('|') {
                Some((definition, "bool")) => (definition, Some(Alternative::Bool)),
                Some((definition, "list")) => (definition, Some(Alternative::List)),
                Some((definition, _)) => (definition, Some(Alternative::Strings)),
                None => (definition, None),
            };
            let index = *by_name.get(definition).expect("a field's type is listed");
            alternative.map_or(Shape::Struct(index), |alternative| {
                Shape::Or(index, alternative)
            })
        }
    };

    let mut field = Field {
        number,
        name,
        inline: name == "...",
        container,
        shape,
        merge: Merge::Default,
        keys: Vec::new(),
        patch_strategy: "",
        patch_merge_key: "",
        rule: Rule::None,
        required: false,
        one_of: "",
        loose: false,
        description,
    };
    for rule in words {
        if let Some(allowed) = rule.strip_prefix("enum:") {
            field.rule = Rule::OneOf(allowed.split(',').collect());
        } else if let Some(group) = rule.strip_prefix("one-of:") {
            field.one_of = group;
        } else if rule == "duration" {
            field.rule = Rule::Duration;
        } else if rule == "duration-or-zero" {
            field.rule = Rule::DurationOrZero;
        } else if rule == "u32" {
            field.rule = Rule::Unsigned32;
        } else if rule == "required" {
            field.required = true;
        } else if rule == "loose" {
            field.loose = true;
        } else if let Some(keys) = rule.strip_prefix("list-map:") {
            field.merge = Merge::ByKeys;
            field.keys = keys.split(',').collect();
        } else if rule == "list-set" {
            field.merge = Merge::Set;
        } else if rule == "map-atomic" {
            field.merge = Merge::Atomic;
        } else if let Some((strategy, key)) = rule
            .strip_prefix("patch-")
            .and_then(|rule| rule.split_once(':'))
        {
            field.patch_strategy = strategy;
            field.patch_merge_key = key;
        }
    }
    field
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Kinds;

    #[test]
    fn every_kind_and_its_subresources_have_a_type() {
        for kind in Kinds::built_in().all() {
            assert!(
                tree().find(&kind.openapi_name()).is_some(),
                "{}",
                kind.openapi_name()
            );
        }
        for definition in [
            "io.k8s.api.autoscaling.v1.Scale",
            "io.k8s.api.policy.v1.Eviction",
            "io.k8s.api.core.v1.Binding",
            "io.k8s.api.authentication.v1.TokenRequest",
            "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions",
        ] {
            assert!(tree().find(definition).is_some(), "{definition}");
        }
    }

    #[test]
    fn inlined_fields_are_found() {
        let volume = tree().index("io.k8s.api.core.v1.Volume").unwrap();
        assert!(tree().field(volume, "configMap").is_some());
        assert!(tree().field(volume, "volumeSource").is_none());
        let container = tree().index("io.k8s.api.core.v1.Container").unwrap();
        let ports = tree().field(container, "ports").unwrap();
        assert_eq!(
            (ports.merge, ports.keys.as_slice()),
            (Merge::ByKeys, &["containerPort", "protocol"][..])
        );
        assert_eq!(ports.patch_merge_key, "containerPort");
        assert_eq!(tree().types[container].go_name(), "v1.Container");
    }

    #[test]
    fn list_keys_are_fields_of_the_item_type() {
        let by_keys = |field: &&Field| field.merge == Merge::ByKeys;
        let lists = tree().types.iter().flat_map(|api_type| &api_type.fields);
        for list in lists.filter(by_keys) {
            let Shape::Struct(item) = list.shape else {
                panic!(
                    "keyed list {} has non-struct items of shape {:?}",
                    list.name, list.shape
                );
            };
            assert!(!list.keys.is_empty(), "{}", list.name);
            for key in &list.keys {
                let field = tree().field(item, key);
                let is_single = field.is_some_and(|field| field.container == Container::One);
                assert!(is_single, "{}: {key:?}", list.name);
            }
        }
    }

    #[test]
    fn field_numbers_are_unique_within_a_type() {
        for api_type in &tree().types {
            let mut numbers: Vec<u32> = api_type
                .fields
                .iter()
                .map(|field| field.number)
                .filter(|number| *number > 0)
                .collect();
            let count = numbers.len();
            numbers.sort_unstable();
            numbers.dedup();
            assert_eq!(numbers.len(), count, "{}", api_type.name);
        }
    }
}
