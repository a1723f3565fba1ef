//! Node IPAM controller: allocates each node one pod CIDR per IP family from the cluster CIDRs. When a cluster becomes
//! dual-stack, existing nodes also get a CIDR of the secondary family. Annotations tell each node the CIDRs that
//! were added to the cluster.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use trireme_model::cidr::{
    ADDITIONAL_CIDRS_ANNOTATION, IPV6_ANNOTATION, IpRange, Ipv6, NODE_PREFIX_IPV6,
};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Subresource};

use super::Controller;
use crate::view::{Object, View};

const NAME: &str = "node-ipam-controller";

/// The single reconciliation key that covers all nodes. With one key per node, concurrent reconciliations could
/// allocate the same CIDR twice.
const ALL: &str = "nodes";

const EXHAUSTED: &str = "the cluster CIDR has no free subnet; delete unused nodes, or add an IPv4 range with --additional-cluster-cidrs on every server";

pub(crate) struct NodeIpamController {
    /// The cluster's pod CIDR. In an IPv6-primary dual-stack cluster, this is two comma-separated CIDRs, with the IPv6
    /// CIDR first.
    pub cluster_cidr: String,
    pub additional_cidrs: Vec<IpRange>,
    pub node_prefix: u8,
    pub annotations: Vec<(&'static str, String)>,
    /// The cluster's IPv6 CIDRs, if IPv6 is enabled.
    pub ipv6: Option<Ipv6>,
}

/// Returns, in order, the subnets of `cidrs` with prefix length `prefix` that overlap no range in `used`. The ranges in
/// `used` may have any prefix length.
fn free_subnets(
    cidrs: impl IntoIterator<Item = IpRange>,
    prefix: u8,
    used: &[IpRange],
) -> impl Iterator<Item = IpRange> {
    let parts = cidrs.into_iter().flat_map(move |cidr| cidr.subnets(prefix));
    let (same_size, others): (BTreeSet<&IpRange>, _) =
        used.iter().partition(|cidr| cidr.prefix() == prefix);
    parts.filter(move |part| {
        !same_size.contains(part) && !others.iter().any(|other| other.overlaps(part))
    })
}

/// Returns a node's pod CIDRs, primary IP family first.
fn pod_cidrs(node: &Node) -> Vec<IpRange> {
    let spec = node.spec.as_ref();
    let all = spec.and_then(|spec| spec.pod_cidrs.as_ref());
    let all: Vec<IpRange> = all
        .into_iter()
        .flatten()
        .filter_map(|text| text.parse().ok())
        .collect();
    if all.is_empty() {
        let first = spec.and_then(|spec| spec.pod_cidr.as_deref());
        return first
            .into_iter()
            .filter_map(|text| text.parse().ok())
            .collect();
    }
    all
}

impl NodeIpamController {
    /// Returns the cluster CIDRs, primary IP family first, each with the prefix length of a node's subnet.
    fn cluster_cidrs(&self) -> impl Iterator<Item = (IpRange, u8)> {
        let configured = self.cluster_cidr.split(',');
        let configured = configured.filter_map(|text| text.parse::<IpRange>().ok());
        let secondary = self.ipv6.filter(|_| !self.cluster_cidr.contains(':'));
        let all = configured.chain(secondary.map(|ipv6| ipv6.pods));
        all.map(|cidr| match cidr.is_ipv6() {
            true => (cidr, NODE_PREFIX_IPV6),
            false => (cidr, self.node_prefix),
        })
    }

    /// Returns the new value of the node's annotation if it lacks an additional CIDR. A CIDR is never removed, because
    /// this server's flags may be older than those of the previous leader.
    fn missing_annotation(&self, node: &Node) -> Option<String> {
        let annotations = node.metadata.annotations.iter();
        let known = annotations.filter_map(|all| all.get(ADDITIONAL_CIDRS_ANNOTATION));
        let mut cidrs: BTreeSet<IpRange> = known
            .flat_map(|list| list.split(','))
            .flat_map(str::parse)
            .collect();
        let count = cidrs.len();
        cidrs.extend(&self.additional_cidrs);
        let texts: Vec<String> = cidrs.iter().map(IpRange::to_string).collect();
        (texts.len() > count).then(|| texts.join(","))
    }

    fn needs_cidr(&self, node: &Node) -> bool {
        let node_cidrs = pod_cidrs(node);
        let annotations = node.metadata.annotations.as_ref();
        let is_annotated =
            self.ipv6.is_none() || annotations.is_some_and(|all| all.contains_key(IPV6_ANNOTATION));
        let mut further = self.cluster_cidrs().skip(1);
        let is_complete = !node_cidrs.is_empty()
            && is_annotated
            && self
                .annotations
                .iter()
                .all(|(name, value)| annotations.and_then(|all| all.get(*name)) == Some(value))
            && self.missing_annotation(node).is_none()
            && further.all(|(cidr, _)| has_family(&node_cidrs, &cidr));
        !is_complete && node.metadata.deletion_timestamp.is_none()
    }
}

fn has_family(node_cidrs: &[IpRange], cidr: &IpRange) -> bool {
    node_cidrs
        .iter()
        .any(|range| range.is_ipv6() == cidr.is_ipv6())
}

impl Controller for NodeIpamController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind != kinds::NODE {
            return Vec::new();
        }
        // Deleting a node frees its pod CIDR, so check whether any other node is waiting for a CIDR.
        let waits = match after {
            Some(Object::Node(node)) => self.needs_cidr(node),
            _ => view.nodes().any(|node| self.needs_cidr(node)),
        };
        if waits {
            vec![ObjectKey::cluster(ALL)]
        } else {
            Vec::new()
        }
    }

    fn reconcile(&self, view: &View, _key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let used: Vec<IpRange> = view.nodes().flat_map(|node| pod_cidrs(node)).collect();
        let first = self.cluster_cidrs().next();
        let second = self.cluster_cidrs().nth(1);
        let parts = |cidr: Option<(IpRange, u8)>| {
            let (cidr, prefix) = cidr.unzip();
            let is_ipv4 = cidr.is_some_and(|cidr| !cidr.is_ipv6());
            let additional = self
                .additional_cidrs
                .iter()
                .copied()
                .filter(move |_| is_ipv4);
            free_subnets(
                cidr.into_iter().chain(additional),
                prefix.unwrap_or_default(),
                &used,
            )
            .peekable()
        };

        let mut first_parts = parts(first);
        let mut second_parts = parts(second);
        for node in view.nodes().filter(|node| self.needs_cidr(node)) {
            let metadata = &node.metadata;
            let name = metadata.name.clone().unwrap_or_default();
            let mut node_cidrs = pod_cidrs(node);
            let initial_count = node_cidrs.len();
            if node_cidrs.is_empty() {
                node_cidrs.extend(first_parts.next());
            }

            if !node_cidrs.is_empty()
                && second.is_some_and(|(cidr, _)| !has_family(&node_cidrs, &cidr))
            {
                node_cidrs.extend(second_parts.next());
            }

            if node_cidrs.len() < 1 + usize::from(second.is_some()) {
                plan.push(
                    Intent::new(NAME, "the cluster CIDR is exhausted", Action::Record).with_event(
                        EventRecord::warning(
                            kinds::NODE,
                            metadata,
                            "CIDRNotAvailable",
                            format!("Node {name} status is now: CIDRNotAvailable: {EXHAUSTED}"),
                        ),
                    ),
                );
                if node_cidrs.len() == initial_count {
                    continue;
                }
            }

            let is_exhausted =
                first_parts.peek().is_none() || second.is_some() && second_parts.peek().is_none();
            let took_last_subnet = is_exhausted && node_cidrs.len() > initial_count;
            let node_cidrs: Vec<String> = node_cidrs.iter().map(IpRange::to_string).collect();
            let mut patch = json!({
                "metadata": {"uid": metadata.uid},
                "spec": {"podCIDR": node_cidrs.first(), "podCIDRs": node_cidrs},
            });
            if let Some(ipv6) = &self.ipv6 {
                patch["metadata"]["annotations"] = json!({IPV6_ANNOTATION: ipv6.to_string()});
            }
            if let Some(cidrs) = self.missing_annotation(node) {
                patch["metadata"]["annotations"][ADDITIONAL_CIDRS_ANNOTATION] = cidrs.into();
            }
            for (name, value) in &self.annotations {
                patch["metadata"]["annotations"][name] = value.as_str().into();
            }

            let mut intent = Intent::new(
                NAME,
                format!("node {name} needs a pod CIDR"),
                Action::Patch {
                    kind: kinds::NODE.clone(),
                    namespace: String::new(),
                    name,
                    subresource: Subresource::Main,
                    // The patch has no resource version precondition, because node heartbeats would cause frequent
                    // conflicts. No precondition is needed, because the pod CIDR fields are immutable once set.
                    patch,
                },
            );
            if took_last_subnet {
                let message = format!("No further node can get a pod CIDR: {EXHAUSTED}");
                intent = intent.with_event(EventRecord::warning(
                    kinds::NODE,
                    metadata,
                    "ClusterCIDRExhausted",
                    message,
                ));
            }
            plan.push(intent);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocates_in_order_and_skips_used_cidrs() {
        let range = |text: &str| text.parse::<IpRange>().unwrap();
        let free = |cidr: &str, prefix: u8, used: &[IpRange]| {
            let found = free_subnets(cidr.parse().ok(), prefix, used).take(3);
            found.map(|part| part.to_string()).collect::<Vec<String>>()
        };
        let used = [range("10.42.1.0/24"), range("fd42::/64")];
        assert_eq!(
            free("10.42.0.0/22", 24, &used),
            ["10.42.0.0/24", "10.42.2.0/24", "10.42.3.0/24"]
        );
        assert_eq!(
            free("fd42::/62", 64, &used),
            ["fd42:0:0:1::/64", "fd42:0:0:2::/64", "fd42:0:0:3::/64"]
        );
        let wide = [range("10.42.0.0/23")];
        assert_eq!(free("10.42.0.0/22", 24, &wide)[0], "10.42.2.0/24");
        assert_eq!(free("10.42.0.0/25", 24, &[]), [""; 0]);
        assert_eq!(free("nothing", 24, &[]), [""; 0]);
    }

    #[test]
    fn first_cidr_determines_primary_ip_family() {
        let cidrs = |cluster_cidr: &str, ipv6: &str| {
            let ranges = NodeIpamController {
                cluster_cidr: cluster_cidr.to_owned(),
                additional_cidrs: Vec::new(),
                annotations: Vec::new(),
                node_prefix: 24,
                ipv6: ipv6.parse().ok(),
            };
            let all = ranges
                .cluster_cidrs()
                .map(|(cidr, prefix)| format!("{cidr} by {prefix}"));
            all.collect::<Vec<_>>()
        };
        let ipv6 = "fd42::/56,fd43::/112";
        let four = "10.42.0.0/16 by 24";
        let six = "fd42::/56 by 64";
        assert_eq!(cidrs("10.42.0.0/16", ""), [four]);
        assert_eq!(cidrs("10.42.0.0/16", ipv6), [four, six]);
        assert_eq!(cidrs("fd42::/56", ipv6), [six]);
        assert_eq!(cidrs("fd42::/56,10.42.0.0/16", ipv6), [six, four]);
    }
}
