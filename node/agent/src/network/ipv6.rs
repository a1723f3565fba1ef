//! The cluster's IPv6 CIDRs on this node.
//!
//! The control plane writes them to the Node object when the node joins, or later when an IPv4 cluster becomes
//! dual-stack. The node checkpoints them, so that pods get IPv6 addresses even while no API server is reachable.

use crate::host::checkpoint;
use crate::network::NodeNetwork;
use k8s_openapi::api::core::v1::Node;
use std::net::Ipv6Addr;
use std::path::Path;
use trireme_model::cidr::IPV6_ANNOTATION;
use trireme_network::{Addresses, Cidr, PodNetwork};

const FILE: &str = "ipv6.json";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ipv6Cidrs {
    /// This node's pod CIDR.
    pub pods: Cidr<Ipv6Addr>,
    /// The CIDR of all pods in the cluster.
    pub cluster: Cidr<Ipv6Addr>,
    pub services: Cidr<Ipv6Addr>,
}

impl Ipv6Cidrs {
    /// Parses three comma-separated CIDRs in the order `pods`, `cluster`, `services`.
    fn read(text: &str) -> Option<Ipv6Cidrs> {
        let mut ranges = text.split(',').map(|range| range.parse().ok());
        Some(Ipv6Cidrs {
            pods: ranges.next()??,
            cluster: ranges.next()??,
            services: ranges.next()??,
        })
    }
}

/// Returns three comma-separated IPv6 CIDRs from the Node object: the node's pod CIDR, the cluster's pod CIDR and the
/// Service CIDR. Returns `None` in an IPv4-only cluster.
fn cidrs_from_node(node: &Node) -> Option<String> {
    let pod_cidr = node.spec.as_ref()?.pod_cidrs.as_ref()?;
    let pod_cidr = pod_cidr.iter().find(|range| range.contains(':'))?;
    let all = node.metadata.annotations.as_ref()?.get(IPV6_ANNOTATION)?;
    Some(format!("{pod_cidr},{all}"))
}

/// Restores the CIDRs that the previous agent checkpointed.
pub(crate) async fn restore(data: &Path) -> Option<Ipv6Cidrs> {
    let text: String = checkpoint::read_json(&data.join(FILE))?;
    let ipv6 = Ipv6Cidrs::read(&text)?;
    enable_forwarding().await.then_some(ipv6)
}

/// Applies the IPv6 CIDRs from the Node object.
pub(crate) async fn update_from_node(network: &NodeNetwork, node: &Node) {
    let Some(text) = cidrs_from_node(node) else {
        return;
    };
    let Some(ipv6) = Ipv6Cidrs::read(&text) else {
        tracing::warn!(text, "failed to parse the node's IPv6 CIDRs");
        return;
    };
    let current = *network.ipv6.borrow();
    if current == Some(ipv6) || !enable_forwarding().await {
        return;
    }
    if let Err(error) = checkpoint::write_json(&network.context.config.data.join(FILE), &text) {
        tracing::warn!(%error, "failed to checkpoint the node's IPv6 CIDRs");
    }
    tracing::info!(pods = %ipv6.pods, "IPv6 is enabled for new pods");
    network.ipv6.send_replace(Some(ipv6));
    // The node status must now include the node's IPv6 address.
    network.context.node_changed.notify_one();
}

/// Enables IPv6 forwarding on the host. Returns false on failure.
async fn enable_forwarding() -> bool {
    let set = tokio::task::spawn_blocking(PodNetwork::forward_ipv6).await;
    let error = match set {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::error!(
        error,
        "failed to enable IPv6 forwarding; pods on this node get no IPv6 address"
    );
    false
}

/// Parses a pod's checkpointed IP addresses.
pub(crate) fn addresses(ip: &str, second: Option<&str>) -> Option<Addresses> {
    Addresses::read([ip].into_iter().chain(second))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reads_ipv6_cidrs_from_node() {
        let node = |ranges: &[&str], annotations: serde_json::Value| -> Node {
            let spec = json!({"podCIDR": ranges[0], "podCIDRs": ranges});
            let metadata = json!({"name": "n1", "annotations": annotations});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let annotation = json!({IPV6_ANNOTATION: "fd42::/56,fd43::/112"});
        let both = ["10.42.1.0/24", "fd42:0:0:1::/64"];
        let text = cidrs_from_node(&node(&both, annotation.clone())).unwrap();
        let ipv6 = Ipv6Cidrs::read(&text).unwrap();
        assert_eq!(ipv6.pods.to_string(), "fd42:0:0:1::/64");
        assert_eq!(ipv6.cluster.to_string(), "fd42::/56");
        assert_eq!(ipv6.services.to_string(), "fd43::/112");
        // Both the IPv6 pod CIDR and the annotation are required. The control plane writes them to the Node object
        // together.
        assert_eq!(cidrs_from_node(&node(&both[..1], annotation)), None);
        assert_eq!(cidrs_from_node(&node(&both, json!({}))), None);
        assert_eq!(Ipv6Cidrs::read("fd42:0:0:1::/64,fd42::/56"), None);
        assert_eq!(Ipv6Cidrs::read("10.42.1.0/24,fd42::/56,fd43::/112"), None);
    }
}
