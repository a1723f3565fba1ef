//! The attributes of a request that authorization evaluates.

use trireme_model::selector::{FieldSelector, LabelSelector};

/// What is asked for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    /// `None` at the cluster scope.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    /// Set for paths that are no resources; the fields above except `verb` are empty then.
    pub path: Option<&'a str>,
    pub field_selector: Option<&'a FieldSelector>,
    pub label_selector: Option<&'a LabelSelector>,
}
