//! The record of a Node: what other nodes need for their routes and load balancer announcements.

use k8s_openapi::api::core::v1 as core;
use prost::Message;
use trireme_model::pod_network::KEY_ANNOTATION;

use crate::Labels;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Node {
    #[prost(string, repeated, tag = "1")]
    pub internal_ips: Vec<String>,
    /// The primary pod CIDR comes first.
    #[prost(string, repeated, tag = "2")]
    pub pod_cidrs: Vec<String>,
    #[prost(btree_map = "string, string", tag = "3")]
    pub labels: Labels,
    #[prost(string, optional, tag = "4")]
    pub wireguard_key: Option<String>,
    /// True if the node is ready, its network is available, and it is not being deleted.
    #[prost(bool, tag = "5")]
    pub is_available: bool,
    /// The port of the kubelet API.
    #[prost(int32, optional, tag = "6")]
    pub agent_port: Option<i32>,
}

impl From<core::Node> for Node {
    fn from(node: core::Node) -> Node {
        let metadata = node.metadata;
        let spec = node.spec.unwrap_or_default();
        let status = node.status.unwrap_or_default();

        let conditions = status.conditions.unwrap_or_default();
        let has_condition = |name: &str| {
            conditions
                .iter()
                .any(|condition| condition.type_ == name && condition.status == "True")
        };
        let addresses = status.addresses.into_iter().flatten();
        let internal_ips = addresses.filter(|address| address.type_ == "InternalIP");
        let pod_cidrs = spec.pod_cidrs.into_iter().flatten();
        let mut pod_cidrs: Vec<String> = spec.pod_cidr.into_iter().chain(pod_cidrs).collect();
        pod_cidrs.dedup();
        let kubelet = status.daemon_endpoints.unwrap_or_default().kubelet_endpoint;

        Node {
            internal_ips: internal_ips.map(|address| address.address).collect(),
            pod_cidrs,
            labels: metadata.labels.unwrap_or_default(),
            wireguard_key: metadata
                .annotations
                .unwrap_or_default()
                .remove(KEY_ANNOTATION),
            is_available: has_condition("Ready")
                && !has_condition("NetworkUnavailable")
                && metadata.deletion_timestamp.is_none(),
            agent_port: kubelet.map(|endpoint| endpoint.port),
        }
    }
}
