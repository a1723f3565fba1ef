//! Node networking: pod IPs, routes, Services, NetworkPolicy, load balancers and the host firewall.

mod backend;
mod checkpoint;
pub(crate) mod cni;
pub(crate) mod custom_dns;
pub(crate) mod data_plane;
pub(crate) mod feed;
mod firewall;
pub(crate) mod host;
pub(crate) mod ipam;
pub(crate) mod ipv6;
pub(crate) mod loadbalancer;
pub(crate) mod network_policy;
pub(crate) mod probe;
pub(crate) mod routes;
pub(crate) mod services;

use crate::context::NodeContext;
use data_plane::Inputs;
use firewall::FirewallPlan;
use ipv6::Ipv6Cidrs;
use network_policy::enforcer::PolicyEnforcer;
use services::Services;
use services::host_port::HostPorts;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use trireme_network::{AddressPool, Cidr, NetworkError, PodNetwork};
use trireme_network_feed::Nodes;
use trireme_sync::lock;

/// The state that the networking tasks share with each other and with pod workers.
pub(crate) struct NodeNetwork {
    context: Arc<NodeContext>,
    /// Creates and removes the pods' network namespaces.
    pub pod_network: PodNetwork,
    pub attachments: cni::attachments::Attachments,
    /// The desired state of the host's network, of DNS and of the load balancer announcements.
    data_plane: Inputs,
    pub services: watch::Receiver<Arc<Services>>,
    /// The host ports of this node's pods.
    pub host_ports: watch::Sender<HostPorts>,
    /// When the Service rules were last applied.
    rules_synced_at: watch::Sender<Option<jiff::Timestamp>>,
    /// All nodes of the cluster. `None` until they are known.
    nodes: watch::Receiver<Option<Arc<Nodes>>>,
    pub policies: PolicyEnforcer,
    /// The pool of IPv4 pod addresses. In a dual-stack cluster, the offset of a pod's IPv4 address within the pool also
    /// determines the pod's IPv6 address.
    pool: Mutex<Option<AddressPool>>,
    /// The pool of IPv6 pod addresses. It is used only in IPv6-only clusters.
    ipv6_pool: Mutex<Option<AddressPool<Ipv6Addr>>>,
    /// The node's IPv4 pod CIDR. It is checkpointed, so it is known even while the API server is unreachable.
    ipv4_pod_cidr: watch::Sender<Option<Cidr>>,
    /// The IPv6 CIDRs, if the cluster has IPv6.
    ipv6: watch::Sender<Option<Ipv6Cidrs>>,
    /// The errors that keep the node from being ready, by component.
    problems: Mutex<BTreeMap<&'static str, String>>,
    /// Failures outside the node's control, as the condition type and the message, by reason.
    findings: Mutex<BTreeMap<&'static str, (&'static str, String)>>,
    /// The peers to which this node has routes.
    routed_peers: watch::Sender<probe::Peers>,
}

impl NodeNetwork {
    /// Returns the addresses of a Service whose name is `NAME.NAMESPACE[.svc[.CLUSTER_DOMAIN]]`.
    pub fn service_addresses(&self, host: &str) -> Option<Vec<std::net::IpAddr>> {
        let names = self.data_plane.host.names.borrow().clone()?;
        names.addresses_of(host)
    }

    /// Creates the node's network state from the pod CIDRs that a previous agent process checkpointed.
    pub fn new(
        context: Arc<NodeContext>,
        data_plane: Inputs,
        snapshots: &feed::Snapshots,
        policies: PolicyEnforcer,
        range: Option<Cidr>,
        ipv6: Option<Ipv6Cidrs>,
    ) -> Self {
        NodeNetwork {
            attachments: cni::attachments::Attachments::open(&context.config.data),
            context,
            pod_network: data_plane.host.pods.clone(),
            data_plane,
            services: snapshots.services.clone(),
            rules_synced_at: watch::Sender::default(),
            host_ports: watch::channel(HostPorts::default()).0,
            nodes: snapshots.nodes.clone(),
            policies,
            pool: Mutex::new(None),
            ipv6_pool: Mutex::new(None),
            ipv4_pod_cidr: watch::channel(range).0,
            ipv6: watch::channel(ipv6).0,
            problems: Mutex::new(BTreeMap::new()),
            findings: Mutex::default(),
            routed_peers: watch::Sender::default(),
        }
    }

    /// Removes what the disabled parts of the built-in network have left from an earlier run. Blocks.
    pub fn clear_disabled_parts(&self) -> Result<(), NetworkError> {
        let settings = &self.context.config.network;
        if !settings.has_pod_network {
            self.data_plane.host.clear_routes()?;
        }
        if !settings.has_network_policy {
            self.data_plane.host.clear_policies()?;
        }
        Ok(())
    }

    pub fn has_synced_rules(&self) -> bool {
        self.rules_synced_at.borrow().is_some()
    }

    /// Keeps the host firewall open for the cluster's pod CIDRs. Never returns.
    pub async fn follow_cluster_cidrs(self: Arc<Self>) {
        let mut ipv6 = self.ipv6.subscribe();
        let mut own_node = self.context.node.clone();
        loop {
            let primary = self.context.config.ipv4_cidrs().map(|(pods, _)| pods);
            self.data_plane.host.set_firewall(FirewallPlan {
                ipv4: primary
                    .into_iter()
                    .chain(self.additional_cluster_cidrs())
                    .collect(),
                ipv6: ipv6.borrow_and_update().map(|cidrs| cidrs.cluster),
            });
            tokio::select! {
                // Cannot fail, because `self` owns the sender.
                _ = ipv6.changed() => {}
                Ok(()) = own_node.changed() => {}
            }
        }
    }

    /// Sets or clears a condition of the node, given as its type and its message.
    pub fn set_finding(&self, reason: &'static str, finding: Option<(&'static str, String)>) {
        let mut findings = lock(&self.findings);
        if findings.get(reason) != finding.as_ref() {
            findings.remove(reason);
            findings.extend(finding.map(|finding| (reason, finding)));
            self.context.node_changed.notify_one();
        }
    }

    /// Returns the reason and the message of a network condition, if it is true.
    pub fn condition(&self, name: &str) -> Option<(&'static str, String)> {
        lock(&self.findings)
            .iter()
            .find(|(_, finding)| finding.0 == name)
            .map(|(reason, finding)| (*reason, finding.1.clone()))
    }

    /// Sets or clears the error of a network component. The node is not ready while any component has an error.
    pub fn set_network_problem(&self, component: &'static str, problem: Option<String>) {
        let mut problems = lock(&self.problems);
        let before = problems.clone();
        match problem {
            Some(problem) => problems.insert(component, problem),
            None => problems.remove(component),
        };
        if *problems != before {
            self.context.node_changed.notify_one();
        }
    }

    /// Returns the network errors that keep the node from being ready, if any.
    pub fn network_problem(&self) -> Option<String> {
        let problems = lock(&self.problems);
        let all: Vec<String> = problems
            .iter()
            .map(|(component, problem)| format!("{component}: {problem}"))
            .collect();
        (!all.is_empty()).then(|| all.join("; "))
    }
}
