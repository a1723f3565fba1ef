//! The attributes of a request that authorization evaluates.

use trireme_model::selector::{FieldSelector, LabelSelector};

/// The verb and the resource or path of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    /// `None` for cluster-scoped requests.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    /// Set for non-resource requests. The fields above, except `verb`, are then empty.
    pub path: Option<&'a str>,
    pub field_selector: Option<&'a FieldSelector>,
    pub label_selector: Option<&'a LabelSelector>,
}
