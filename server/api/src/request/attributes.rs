//! The attributes of a request that authorization evaluates.

use trireme_model::selector::{FieldSelector, LabelSelector};

use super::selectors::Selectors;

/// The verb and the resource or path of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    /// The API version, which only webhooks receive. An empty version means all versions.
    pub version: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    /// The namespace of the request, or `None` for a cluster-scoped request.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    /// The URL path of a non-resource request, such as `/metrics`. If it is set, the group, resource, subresource,
    /// namespace and name are empty.
    pub path: Option<&'a str>,
    pub field_selector: Option<&'a FieldSelector>,
    pub label_selector: Option<&'a LabelSelector>,
    /// The selectors of a request whose kind is not known, such as the subject of an access review. Only webhooks
    /// receive them.
    pub untyped_selectors: Option<&'a Selectors>,
    /// True if the response has only the fields that a node needs for its network.
    pub is_network_view: bool,
}
