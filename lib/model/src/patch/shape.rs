//! How the fields of each kind merge: which lists have keys, which values change only as a whole. It is read from the
//! types of the schema, which server-side apply and strategic merge patch see differently.

use serde_json::Value;

use crate::kinds::Kind;
use crate::schema::tree::{self, Container, Field, Merge, tree};
use crate::schema::{ListType, Schema, Structural};

/// What is known of the fields of a map.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fields<'a> {
    /// Nothing: it merges field by field, lists in it are replaced.
    Unknown,
    /// Those of a type of the schema.
    Of(usize),
    /// They are no fields but entries, such as labels, each of this shape.
    Entries(tree::Shape),
    /// Those that a definition's schema names.
    Custom(&'a Structural),
}

/// How server-side apply sees a value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shape<'a> {
    /// A map that merges field by field.
    Map(Fields<'a>),
    /// Owned as a whole.
    Atomic,
    /// A list whose items are told apart by keys.
    Items(List<'a>),
    /// A list of primitives without order or repetition.
    Set,
}

/// A list whose items are told apart by keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum List<'a> {
    Of(&'static Field),
    Custom(&'a Structural),
}

impl<'a> List<'a> {
    pub fn keys(self) -> Vec<&'a str> {
        match self {
            List::Of(field) => field.keys.clone(),
            List::Custom(schema) => schema.keys.iter().map(String::as_str).collect(),
        }
    }

    /// What a key is where an item leaves it out.
    pub fn default_key(self, name: &str) -> Option<Value> {
        match self {
            List::Of(_) => default_key(name).map(Value::from),
            List::Custom(schema) => schema.items.as_ref()?.child(name)?.default.clone(),
        }
    }

    /// The shape of its items.
    pub fn item(self) -> Option<Shape<'a>> {
        match self {
            List::Of(field) => single(field.shape),
            List::Custom(schema) => schema.items.as_deref().and_then(custom),
        }
    }
}

/// How a strategic patch merges a list.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Patch {
    /// It is replaced.
    Replace,
    /// By the field that tells items apart, which have these fields.
    ByKey(&'static str, Fields<'static>),
    /// A list of primitives: what is missing is added.
    Add,
}

/// The fields of a whole object of this kind.
pub(crate) fn root(kind: &Kind) -> Fields<'_> {
    match kind.schema() {
        Schema::Type(index) => Fields::Of(index),
        Schema::Structural(schema) => Fields::Custom(schema),
        Schema::Unknown => Fields::Unknown,
    }
}

fn find(fields: Fields<'_>, name: &str) -> Option<&'static Field> {
    match fields {
        Fields::Of(owner) => tree().field(owner, name),
        Fields::Unknown | Fields::Entries(_) | Fields::Custom(_) => None,
    }
}

/// Whether a strategic patch takes the place of this field, however much of it there is.
pub(crate) fn is_replaced(fields: Fields<'_>, name: &str) -> bool {
    find(fields, name).is_some_and(|field| field.patch_strategy == "replace")
}

/// A single value, as apply sees it.
fn single(shape: tree::Shape) -> Option<Shape<'static>> {
    match shape {
        tree::Shape::Struct(index) if tree().types[index].atomic => Some(Shape::Atomic),
        tree::Shape::Struct(index) => Some(Shape::Map(Fields::Of(index))),
        _ => None,
    }
}

/// The same for a value of a custom resource.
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

/// The metadata of a custom resource is of the same type as everybody's.
fn metadata() -> Option<Shape<'static>> {
    let index = tree().index("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")?;
    Some(Shape::Map(Fields::Of(index)))
}

/// The shape of one field, where it has one of its own.
pub(crate) fn field<'a>(fields: Fields<'a>, name: &str) -> Option<Shape<'a>> {
    match fields {
        Fields::Entries(shape) => return single(shape),
        Fields::Custom(schema) => {
            return match name {
                "metadata" if schema.is_resource => metadata(),
                _ => schema.child(name).and_then(custom),
            };
        }
        Fields::Unknown | Fields::Of(_) => {}
    }
    let field = find(fields, name)?;
    match (field.container, field.merge) {
        (Container::One, _) => single(field.shape),
        (Container::Map, Merge::Atomic) => Some(Shape::Atomic),
        (Container::Map, _) => Some(Shape::Map(Fields::Entries(field.shape))),
        (Container::List, Merge::ByKeys) => Some(Shape::Items(List::Of(field))),
        (Container::List, Merge::Set) => Some(Shape::Set),
        (Container::List, _) => None,
    }
}

fn default_key(name: &str) -> Option<&'static str> {
    // The only key that has a default in any list of Kubernetes.
    (name == "protocol").then_some("TCP")
}

/// The fields of a value, or of the items of a list, as a strategic patch sees them: it merges into everything.
pub(crate) fn patched_fields(fields: Fields<'_>, name: &str) -> Fields<'static> {
    let of = |shape| match shape {
        tree::Shape::Struct(index) => Fields::Of(index),
        _ => Fields::Unknown,
    };
    match (fields, find(fields, name)) {
        (Fields::Entries(shape), _) => of(shape),
        (_, Some(field)) if field.container == Container::Map => Fields::Entries(field.shape),
        (_, Some(field)) => of(field.shape),
        (_, None) => Fields::Unknown,
    }
}

/// How a strategic patch merges a list.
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
    use super::*;
    use crate::kinds;

    fn at(path: &[&str]) -> Fields<'static> {
        path.iter().fold(root(kinds::POD), |fields, name| {
            patched_fields(fields, name)
        })
    }

    #[test]
    fn apply_and_strategic_merge_use_different_semantics() {
        // Apply owns the whole list, a patch merges it by key.
        assert!(field(at(&["status"]), "hostIPs").is_none());
        assert!(matches!(
            patched_list(at(&["status"]), "hostIPs"),
            Patch::ByKey("ip", _)
        ));
        // And the other way round.
        let resources = at(&["spec", "containers", "resources"]);
        assert!(matches!(field(resources, "claims"), Some(Shape::Items(_))));
        assert!(matches!(patched_list(resources, "claims"), Patch::Replace));
        // Apply owns the selector as a whole, a patch merges it.
        let spread = at(&["spec", "topologySpreadConstraints"]);
        assert!(matches!(
            field(spread, "labelSelector"),
            Some(Shape::Atomic)
        ));
        assert!(matches!(
            patched_fields(spread, "labelSelector"),
            Fields::Of(_)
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
        for list in tree().types.iter().flat_map(|each| &each.fields) {
            let by_protocol = list.keys.iter().any(|key| default_key(key).is_some());
            assert!(!by_protocol || list.name == "ports", "{}", list.name);
        }
    }
}
