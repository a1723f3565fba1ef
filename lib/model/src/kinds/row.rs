//! Static metadata of the built-in kinds: names, scope, verbs and subresources.

use super::RuleSet;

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
/// The verbs of `proxy` subresources, one for each forwarded HTTP method.
pub(super) const PROXY_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];
pub(super) const READ: &[&str] = &["get"];
pub(super) const GET_LIST: &[&str] = &["get", "list"];
pub(super) const READ_WRITE: &[&str] = &["get", "patch", "update"];

/// The group, version and kind of a subresource's body. Used when the body is not the parent object, such as the
/// `Scale` of a Deployment.
#[derive(Debug)]
pub struct Type {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    /// The type's name in OpenAPI. Empty for connect options (such as `PodExecOptions`), which are sent as query
    /// parameters and not as a body.
    pub definition: &'static str,
}

/// A subresource, such as `pods/status`.
#[derive(Debug)]
pub struct Subresource {
    pub name: &'static str,
    /// The type of the request and response bodies, or `None` for the parent kind itself.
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

/// Returns a subresource that is read and written as the parent kind.
pub(super) const fn subresource(name: &'static str, verbs: &'static [&'static str]) -> Subresource {
    Subresource {
        name,
        answer: None,
        verbs,
    }
}

/// Returns a subresource with its own body type, in version v1.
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

/// The static metadata of a built-in kind in one API version: names, scope, verbs and storage prefix. The getters of
/// [`super::Kind`] document the fields.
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
    /// The registry entry (`Row`) of the API version in which this kind is stored. `None` if this entry is itself the
    /// storage version.
    pub stored: Option<&'static Row>,
    pub package: &'static str,
    pub rules: RuleSet,
}

/// Returns a registry entry (`Row`) for a kind in the core API group. By default, the kind is namespaced and supports
/// all verbs.
pub(super) const fn core(
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    storage: &'static str,
    rules: RuleSet,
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

/// Returns a registry entry (`Row`) for a kind in a named API group. By default, the kind is namespaced and supports
/// all verbs.
pub(super) const fn grouped(
    group: &'static str,
    package: &'static str,
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    storage: &'static str,
    rules: RuleSet,
) -> Row {
    Row {
        group,
        package,
        ..core(kind, plural, singular, storage, rules)
    }
}

/// Returns the registry entry (`Row`) of a review kind, such as TokenReview. A review kind supports only `create` and
/// is never stored.
pub(super) const fn review(
    group: &'static str,
    package: &'static str,
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    rules: RuleSet,
) -> Row {
    Row {
        namespaced: false,
        verbs: CREATE,
        ..grouped(group, package, kind, plural, singular, "", rules)
    }
}
