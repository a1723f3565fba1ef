//! What the program itself says of a kind that it serves.

use super::Rules;

pub(super) const ALL_VERBS: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];
pub(super) const CREATE: &[&str] = &["create"];
pub(super) const CREATE_GET: &[&str] = &["create", "get"];
/// Of `proxy`: a verb for each method that is passed on.
pub(super) const PROXY_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];
pub(super) const READ: &[&str] = &["get"];
pub(super) const GET_LIST: &[&str] = &["get", "list"];
pub(super) const READ_WRITE: &[&str] = &["get", "patch", "update"];

/// Names a type that is not the kind itself.
#[derive(Debug)]
pub struct Type {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    /// In OpenAPI; empty for types that describe a connection and no body.
    pub definition: &'static str,
}

/// A way into part of an object, such as `pods/status`.
#[derive(Debug)]
pub struct Subresource {
    pub name: &'static str,
    /// What is sent and answered there; `None`: the object itself.
    pub answer: Option<Type>,
    pub verbs: &'static [&'static str],
}

pub(super) const STATUS: Subresource = subresource("status", READ_WRITE);
pub(super) const SCALE: Subresource = typed_subresource(
    "scale",
    READ_WRITE,
    "autoscaling",
    "Scale",
    "io.k8s.api.autoscaling.v1.Scale",
);

/// A part that is read and written as the object.
pub(super) const fn subresource(name: &'static str, verbs: &'static [&'static str]) -> Subresource {
    Subresource {
        name,
        answer: None,
        verbs,
    }
}

/// A part with a type of its own, of version v1.
pub(super) const fn typed_subresource(
    name: &'static str,
    verbs: &'static [&'static str],
    group: &'static str,
    kind: &'static str,
    definition: &'static str,
) -> Subresource {
    Subresource {
        name,
        answer: Some(Type {
            group,
            version: "v1",
            kind,
            definition,
        }),
        verbs,
    }
}

/// A built-in kind in one of its versions. See [`super::Kind`] for what the fields mean.
pub struct Row {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub singular: &'static str,
    pub short_names: &'static [&'static str],
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    pub verbs: &'static [&'static str],
    pub subresources: &'static [Subresource],
    pub storage: &'static str,
    /// The version in whose form objects are kept, where that is another one.
    pub stored: Option<&'static Row>,
    pub package: &'static str,
    pub rules: &'static dyn Rules,
}

/// The usual row of a kind of the core group: in namespaces, with every verb.
pub(super) const fn core(
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    storage: &'static str,
    rules: &'static dyn Rules,
) -> Row {
    Row {
        group: "",
        version: "v1",
        kind,
        plural,
        singular,
        short_names: &[],
        categories: &[],
        namespaced: true,
        verbs: ALL_VERBS,
        subresources: &[],
        storage,
        stored: None,
        package: "io.k8s.api.core.v1",
        rules,
    }
}

/// The same in another group.
pub(super) const fn grouped(
    group: &'static str,
    package: &'static str,
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    storage: &'static str,
    rules: &'static dyn Rules,
) -> Row {
    Row {
        group,
        package,
        ..core(kind, plural, singular, storage, rules)
    }
}

/// A question that is answered and never stored.
pub(super) const fn review(
    group: &'static str,
    package: &'static str,
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    rules: &'static dyn Rules,
) -> Row {
    Row {
        namespaced: false,
        verbs: CREATE,
        ..grouped(group, package, kind, plural, singular, "", rules)
    }
}
