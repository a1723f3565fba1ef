//! Merge semantics of each kind's fields: which lists are keyed and which values are atomic. The semantics are derived
//! from the schema, and differ between server-side apply and strategic merge patch.

use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_model::schema::tree::{self, Container, Field, Merge, tree};

use crate::schema::{KindSchema, ListType, Schema, Structural};

/// Schema information for the fields of a map.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fields<'a> {
    /// No schema: maps merge field by field, and lists are replaced.
    Unknown,
    /// The map has the fields of a built-in API type. The value is the type's index in the table of built-in types.
    BuiltIn(usize),
    /// A map with arbitrary keys, such as labels, whose values all have this shape.
    Entries(tree::Shape),
    /// The properties of a CRD schema.
    Custom(&'a Structural),
}

/// The merge semantics of a value under server-side apply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shape<'a> {
    /// A map that merges field by field.
    Map(Fields<'a>),
    /// An atomic value, owned and replaced as a whole.
    Atomic,
    /// An associative list, whose items are identified by keys.
    Items(List<'a>),
    /// A set: an unordered list of unique scalars.
    Set,
}

/// The schema of an associative list (`x-kubernetes-list-type: map`).
#[derive(Clone, Copy, Debug)]
pub(crate) enum List<'a> {
    BuiltIn(&'static Field),
    Custom(&'a Structural),
}

impl<'a> List<'a> {
    pub fn keys(self) -> Vec<&'a str> {
        match self {
            List::BuiltIn(field) => field.keys.clone(),
            List::Custom(schema) => schema.keys.iter().map(String::as_str).collect(),
        }
    }

    /// Returns the default value of a list key, for items that omit it.
    pub fn default_key(self, name: &str) -> Option<Value> {
        match self {
            // The name of a pull secret is optional. Helm charts often render an entry without one.
            List::BuiltIn(field) if field.name == "imagePullSecrets" => Some("".into()),
            List::BuiltIn(_) => default_key(name).map(Value::from),
            List::Custom(schema) => schema.items.as_ref()?.child(name)?.default.clone(),
        }
    }

    /// Returns the shape of the list's items.
    pub fn item(self) -> Option<Shape<'a>> {
        match self {
            List::BuiltIn(field) => single(field.shape),
            List::Custom(schema) => schema.items.as_deref().and_then(custom),
        }
    }
}

/// How a strategic merge patch merges a list.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Patch {
    /// The list is replaced.
    Replace,
    /// Items are matched by merge key and merged. The variant holds the name of the merge key and the fields of an
    /// item.
    ByKey(&'static str, Fields<'static>),
    /// The list holds scalars. Each value in the patch is added to the list unless the list already contains it.
    Add,
}

/// Returns the top-level fields of a kind.
pub(crate) fn root(kind: &Kind) -> Fields<'_> {
    match kind.schema() {
        Schema::Type(index) => Fields::BuiltIn(index),
        Schema::Structural(schema) => Fields::Custom(schema),
        Schema::Unknown => Fields::Unknown,
    }
}

fn find(fields: Fields<'_>, name: &str) -> Option<&'static Field> {
    match fields {
        Fields::BuiltIn(owner) => tree().field(owner, name),
        Fields::Unknown | Fields::Entries(_) | Fields::Custom(_) => None,
    }
}

/// Returns true if the field has the `replace` patch strategy.
pub(crate) fn is_replaced(fields: Fields<'_>, name: &str) -> bool {
    find(fields, name).is_some_and(|field| field.patch_strategy == "replace")
}

/// Returns how server-side apply merges one value of a built-in type: atomically or field by field. Returns `None` if
/// the value is not a struct.
fn single(shape: tree::Shape) -> Option<Shape<'static>> {
    match shape {
        tree::Shape::Struct(index) if tree().types[index].atomic => Some(Shape::Atomic),
        tree::Shape::Struct(index) => Some(Shape::Map(Fields::BuiltIn(index))),
        _ => None,
    }
}

/// Returns how server-side apply merges a value that has this CRD schema.
fn custom(schema: &Structural) -> Option<Shape<'_>> {
    if schema.atomic {
        return Some(Shape::Atomic);
    }
    match schema.list_type {
        ListType::Set => Some(Shape::Set),
        ListType::Map => Some(Shape::Items(List::Custom(schema))),
        ListType::Atomic if schema.items.is_some() => None,
        ListType::Atomic => Some(Shape::Map(Fields::Custom(schema))),
    }
}

/// Returns how server-side apply merges `ObjectMeta`. Custom resources and built-in kinds use the same rules for it.
fn metadata() -> Option<Shape<'static>> {
    let index = tree().index("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")?;
    Some(Shape::Map(Fields::BuiltIn(index)))
}

/// Returns how server-side apply merges the field `name`, or `None` if the schema has no specific merge rule for that
/// field.
pub(crate) fn field<'a>(fields: Fields<'a>, name: &str) -> Option<Shape<'a>> {
    match fields {
        Fields::Entries(shape) => return single(shape),
        Fields::Custom(schema) => {
            return match name {
                "metadata" if schema.is_resource => metadata(),
                _ => schema.child(name).and_then(custom),
            };
        }
        Fields::Unknown | Fields::BuiltIn(_) => {}
    }
    let field = find(fields, name)?;
    match (field.container, field.merge) {
        (Container::One, _) => single(field.shape),
        (Container::Map, Merge::Atomic) => Some(Shape::Atomic),
        (Container::Map, _) => Some(Shape::Map(Fields::Entries(field.shape))),
        (Container::List, Merge::ByKeys) => Some(Shape::Items(List::BuiltIn(field))),
        (Container::List, Merge::Set) => Some(Shape::Set),
        (Container::List, _) => None,
    }
}

fn default_key(name: &str) -> Option<&'static str> {
    // `protocol` is the only list key with a non-empty default in the Kubernetes API.
    (name == "protocol").then_some("TCP")
}

/// Returns the schema that a strategic merge patch uses inside the field `name`. If that field is a list, returns the
/// schema of its items. Unlike server-side apply, strategic merge patch also merges into atomic structs.
pub(crate) fn patched_fields(fields: Fields<'_>, name: &str) -> Fields<'static> {
    let fields_of = |shape| match shape {
        tree::Shape::Struct(index) => Fields::BuiltIn(index),
        _ => Fields::Unknown,
    };
    match (fields, find(fields, name)) {
        (Fields::Entries(shape), _) => fields_of(shape),
        (_, Some(field)) if field.container == Container::Map => Fields::Entries(field.shape),
        (_, Some(field)) => fields_of(field.shape),
        (_, None) => Fields::Unknown,
    }
}

/// Returns how a strategic merge patch merges a list field.
pub(crate) fn patched_list(fields: Fields<'_>, name: &str) -> Patch {
    match find(fields, name) {
        Some(field) if field.patch_strategy.split(',').any(|word| word == "merge") => {
            match field.patch_merge_key {
                "" => Patch::Add,
                key => Patch::ByKey(key, patched_fields(fields, name)),
            }
        }
        _ => Patch::Replace,
    }
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds;

    use super::*;

    fn at(path: &[&str]) -> Fields<'static> {
        path.iter().fold(root(kinds::POD), |fields, name| {
            patched_fields(fields, name)
        })
    }

    #[test]
    fn apply_and_strategic_merge_use_different_semantics() {
        // Server-side apply treats the list as atomic; strategic merge patch merges it by key.
        assert!(field(at(&["status"]), "hostIPs").is_none());
        assert!(matches!(
            patched_list(at(&["status"]), "hostIPs"),
            Patch::ByKey("ip", _)
        ));

        // Here server-side apply merges by key, and strategic merge patch replaces the list.
        let resources = at(&["spec", "containers", "resources"]);
        assert!(matches!(field(resources, "claims"), Some(Shape::Items(_))));
        assert!(matches!(patched_list(resources, "claims"), Patch::Replace));

        // Server-side apply treats the selector as atomic; strategic merge patch merges it.
        let spread = at(&["spec", "topologySpreadConstraints"]);
        assert!(matches!(
            field(spread, "labelSelector"),
            Some(Shape::Atomic)
        ));
        assert!(matches!(
            patched_fields(spread, "labelSelector"),
            Fields::BuiltIn(_)
        ));
        assert!(matches!(
            patched_list(at(&["metadata"]), "finalizers"),
            Patch::Add
        ));
        assert!(matches!(
            field(at(&["spec"]), "nodeSelector"),
            Some(Shape::Atomic)
        ));
        assert!(matches!(
            field(at(&["metadata"]), "labels"),
            Some(Shape::Map(Fields::Entries(tree::Shape::String)))
        ));
    }

    #[test]
    fn protocol_is_a_list_key_only_for_ports() {
        for list in tree().types.iter().flat_map(|api_type| &api_type.fields) {
            let by_protocol = list.keys.iter().any(|key| default_key(key).is_some());
            assert!(!by_protocol || list.name == "ports", "{}", list.name);
        }
    }
}
