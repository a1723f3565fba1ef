//! The state of each node during one scheduling pass, and the topology domains to which the nodes belong.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};

use crate::view::{NodeUsage, Resources};

#[derive(Clone)]
pub(super) struct NodeState<'a> {
    pub name: &'a str,
    pub node: &'a Arc<Node>,
    pub allocatable: &'a Resources,
    pub usage: NodeUsage,
    pub unschedulable: bool,
    /// The node's `NoSchedule` and `NoExecute` taints.
    pub taints: Vec<&'a Taint>,
    /// The node's `PreferNoSchedule` taints.
    pub soft_taints: Vec<&'a Taint>,
}

/// The topology domains of one topology key. Each distinct label value has an index, and `of_node` maps each node to
/// the index of its domain.
#[derive(Clone, Default)]
pub(super) struct Domains {
    pub key: String,
    pub of_node: Vec<Option<u32>>,
    pub count: usize,
}

/// Returns the index of the node with this name. `nodes` is sorted by name.
pub(super) fn position(nodes: &[NodeState<'_>], name: &str) -> Option<usize> {
    nodes.binary_search_by(|state| state.name.cmp(name)).ok()
}
