//! Node networking: pod IPs, routes, Services, NetworkPolicy, load balancers and the host firewall.

mod backend;
pub(crate) mod firewall;
pub(crate) mod ipam;
pub(crate) mod ipv6;
pub(crate) mod loadbalancer;
pub(crate) mod network_policy;
pub(crate) mod probe;
pub(crate) mod routes;
pub(crate) mod services;

use crate::context::NodeContext;
use crate::host::checkpoint::Record;
use crate::host::sync::lock;
use ipv6::Ipv6Cidrs;
use loadbalancer::Candidates;
use network_policy::Policies;
use services::Services;
use services::host_port::HostPorts;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use trireme_network::{AddressPool, Cidr, PodNetwork};

/// The state that the networking tasks share with each other and with pod workers.
pub(crate) struct NodeNetwork {
    context: Arc<NodeContext>,
    /// Creates and removes the pods' network namespaces.
    pub pod_network: PodNetwork,
    pub services: watch::Receiver<Arc<Services>>,
    /// The host ports of this node's pods.
    pub host_ports: watch::Sender<HostPorts>,
    /// When the Service rules were last applied.
    rules_synced_at: watch::Sender<Option<jiff::Timestamp>>,
    /// The nodes that may announce load balancer addresses.
    candidates: watch::Sender<Candidates>,
    pub policies: Policies,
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
    /// Creates the node's network state from the pod CIDRs and the pods that a previous agent process checkpointed.
    pub fn new(
        context: Arc<NodeContext>,
        pod_network: PodNetwork,
        services: watch::Receiver<Arc<Services>>,
        range: Option<Cidr>,
        ipv6: Option<Ipv6Cidrs>,
        records: &[Record],
    ) -> Self {
        NodeNetwork {
            context,
            pod_network,
            services,
            rules_synced_at: watch::Sender::default(),
            host_ports: watch::channel(HostPorts::default()).0,
            candidates: watch::channel(Candidates::default()).0,
            policies: Policies::new(records),
            pool: Mutex::new(None),
            ipv6_pool: Mutex::new(None),
            ipv4_pod_cidr: watch::channel(range).0,
            ipv6: watch::channel(ipv6).0,
            problems: Mutex::new(BTreeMap::new()),
            findings: Mutex::default(),
            routed_peers: watch::Sender::default(),
        }
    }

    fn set_finding(&self, reason: &'static str, finding: Option<(&'static str, String)>) {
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
