//! The Service proxy, equivalent to kube-proxy. Turns Services and EndpointSlices into kernel rules, DNS records and
//! container environment variables.

mod derive;
pub(crate) mod health_check;
mod host_listeners;
pub(crate) mod host_port;
pub(crate) mod rule_cache;
pub(crate) mod topology;
pub(crate) mod trigger_times;
mod unanswered;

use crate::context::metrics;
use crate::host::conntrack;
use crate::network::NodeNetwork;
use crate::network::checkpoint::Checkpoint;
use crate::network::host::ServiceTables;
use crate::network::ipv6::Ipv6Cidrs;
pub(crate) use derive::{PortError, environment, snapshot, target_port};
use rule_cache::RuleCache;
use std::net::Ipv6Addr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
pub(crate) use topology::{NodeTopology, endpoint_nodes};
use trigger_times::TriggerTimes;
use trireme_network::{
    Address, AddressPool, Cidr, Delegation, NetworkError, ServiceRule, ServiceRules,
    ServiceRulesConfig, SyncReport, sysctl,
};
use trireme_network_feed::endpoints::EndpointSlice;
pub(crate) use trireme_network_feed::{ObjectKey as Key, Services as ServiceRecords};
use trireme_sync::lock;

/// Delay before retrying after the kernel rejected the rules.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot of all Services and their EndpointSlices. It dereferences to their records.
#[derive(Clone, Debug, Default)]
pub struct Services {
    records: ServiceRecords,
    is_synced: bool,
    trigger_times: TriggerTimes,
}

impl Deref for Services {
    type Target = ServiceRecords;

    fn deref(&self) -> &ServiceRecords {
        &self.records
    }
}

impl Services {
    pub(crate) fn synced(records: ServiceRecords, trigger_times: TriggerTimes) -> Services {
        Services {
            records,
            is_synced: true,
            trigger_times,
        }
    }

    /// Returns false for the empty snapshot that precedes the feed's first update. A sync with it would remove rules that
    /// are still in use.
    pub fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Returns true if both snapshots yield the same DNS records. Endpoints matter only for headless Services.
    fn has_same_dns_records(&self, other: &Services) -> bool {
        let mut pairs = self.services.iter().zip(other.services.values());
        let slices = |of: &Services, key| of.slices.get(key).map(Arc::as_ptr);
        self.is_synced == other.is_synced
            && self.services.len() == other.services.len()
            && pairs.all(|((key, own), others)| {
                Arc::ptr_eq(own, others)
                    && (!own.is_headless || slices(self, key) == slices(other, key))
            })
    }
}

fn slices_of<'a>(
    services: &'a ServiceRecords,
    key: &Key,
) -> impl Iterator<Item = &'a EndpointSlice> + use<'a> {
    let slices = services.slices.get(key).into_iter();
    slices.flat_map(|slices| slices.values()).map(Arc::as_ref)
}

/// Keeps the DNS records of the Services current, until the feed stops.
pub(crate) async fn sync_dns_records(network: Arc<NodeNetwork>) {
    let mut latest = network.services.clone();
    let mut last = Arc::new(Services::default());
    while latest.changed().await.is_ok() {
        let view = latest.borrow_and_update().clone();
        if !view.has_same_dns_records(&last) {
            // Yield, so that the task that writes the kernel's Service rules can start before this task builds the
            // DNS records.
            tokio::task::yield_now().await;
            let names = snapshot(&view, &network.context.config.cluster_domain);
            let host = &network.data_plane.host;
            host.names.send_replace(Some(Arc::new(names)));
            host.changed(Checkpoint::Dns);
        }
        last = view;
    }
}

/// The label that contains a node's zone.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

impl ServiceTables {
    /// Adds the tables of the IP families that the cluster has.
    fn enable(
        &mut self,
        delegation: Delegation,
        ipv4: Option<ServiceRulesConfig>,
        additional_cidrs: &[Cidr],
        ipv6: Option<ServiceRulesConfig<Ipv6Addr>>,
    ) {
        self.ipv4 = self
            .ipv4
            .take()
            .or(ipv4.map(|config| ServiceRules::new(config).with_delegation(delegation)));
        self.ipv6 = self
            .ipv6
            .take()
            .or(ipv6.map(|config| ServiceRules::new(config).with_delegation(delegation)));
        if let Some(rules) = &mut self.ipv4 {
            for cidr in additional_cidrs {
                rules.add_cluster_cidr(*cidr);
            }
        }
    }

    /// Syncs the kernel rules, and returns a report for each IP family.
    fn sync(
        &mut self,
        ipv4: &[Arc<ServiceRule>],
        ipv6: &[Arc<ServiceRule<Ipv6Addr>>],
    ) -> Result<Vec<SyncReport>, NetworkError> {
        let mut reports = Vec::new();
        if let Some(rules) = &mut self.ipv4 {
            reports.push(rules.sync(ipv4)?);
        }
        if let Some(rules) = &mut self.ipv6 {
            reports.push(rules.sync(ipv6)?);
        }
        Ok(reports)
    }
}

/// Writes the latest rules to the kernel, one transaction at a time.
pub(crate) async fn sync_rules(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    let pod_cidr = tokio::select! {
        cidr = network.pod_cidr() => cidr,
        () = shutdown.cancelled() => return,
    };
    let mut latest = network.services.clone();
    let (sender, mut receiver) = mpsc::channel::<()>(1);
    let mut own_node = network.context.node.clone();
    let mut has_seen_node = false;
    let mut host_ports = network.host_ports.subscribe();
    let config = &network.context.config;
    let mut listeners = host_listeners::HostListeners::new(
        [config.internal_ip]
            .into_iter()
            .chain(config.second_ip)
            .collect(),
    );

    let mut ipv6_cidrs = network.ipv6.subscribe();
    let mut ipv4_rules = RuleCache::default();
    let mut ipv6_rules = RuleCache::default();
    let delegation = Delegation {
        pod_network: !config.network.has_pod_network,
        services: !config.network.has_service_rules,
    };
    let removed_endpoints = unanswered::start();
    let mut observed_changes = 0;
    let ipv4_config = pod_cidr.and_then(|pod_cidr| ipv4_config(&network, pod_cidr));
    loop {
        let view = latest.borrow_and_update().clone();
        let node = own_node.borrow_and_update().clone();
        // The first sync needs the Node, which lists the additional cluster CIDRs.
        has_seen_node |= node.is_some();
        if view.is_synced() && has_seen_node {
            let labels = node.as_ref().and_then(|node| node.metadata.labels.as_ref());
            let topology = NodeTopology {
                node: &network.context.config.name,
                zone: labels
                    .and_then(|labels| labels.get(ZONE_LABEL))
                    .map(String::as_str),
            };
            let additional_cidrs = network.additional_cluster_cidrs();
            let mut ipv4: Vec<Arc<ServiceRule>> = Vec::new();
            if !delegation.services {
                ipv4 = ipv4_rules.rules(&view, topology);
            }
            let mut ipv6: Vec<Arc<ServiceRule<Ipv6Addr>>> = Vec::new();
            let cidrs = *ipv6_cidrs.borrow_and_update();
            if cidrs.is_some() && !delegation.services {
                ipv6 = ipv6_rules.rules(&view, topology);
            }
            listeners.give_way(&mut ipv4);
            listeners.give_way(&mut ipv6);
            // Add the host port rules last, so that a Service takes precedence if it uses the same address and port as
            // a host port.
            for ports in host_ports.borrow_and_update().values() {
                ipv4.extend(ports.ipv4.iter().cloned().map(Arc::new));
                ipv6.extend(ports.ipv6.iter().cloned().map(Arc::new));
            }
            let host = network.data_plane.host.clone();
            let ipv4_config = ipv4_config.clone();
            let synced = tokio::task::spawn_blocking(move || {
                let start = Instant::now();
                let mut tables = lock(&host.services);
                tables.enable(
                    delegation,
                    ipv4_config,
                    &additional_cidrs,
                    cidrs.and_then(ipv6_config),
                );
                let result = tables.sync(&ipv4, &ipv6);
                metrics::RULE_SYNC_DURATION
                    .observe(&Default::default(), start.elapsed().as_secs_f64());
                result
            })
            .await;
            match synced {
                Ok(Ok(reports)) => {
                    record_sync(&network, &reports);
                    view.trigger_times.observe(&mut observed_changes);
                    for report in reports {
                        // The task outlives its sender.
                        let _ = removed_endpoints.send(report.removed_tcp_endpoints);
                    }
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "failed to sync Service rules");
                    network.set_network_problem("rules", Some(error.to_string()));
                    let retry = sender.clone();
                    tokio::spawn(async move {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                        let _ = retry.try_send(());
                    });
                }
                Err(error) => {
                    tracing::error!(%error, "the Service rule sync task failed");
                    return;
                }
            }
        }

        tokio::select! {
            changed = latest.changed() => if changed.is_err() { return },
            // Cannot fail, because `network` owns the senders.
            _ = host_ports.changed() => {}
            () = listeners.changed() => {}
            _ = ipv6_cidrs.changed() => {}
            Ok(()) = own_node.changed() => {}
            _ = receiver.recv() => {}
            () = shutdown.cancelled() => return,
        }
    }
}

fn record_sync(network: &NodeNetwork, reports: &[SyncReport]) {
    network.set_network_problem("rules", None);
    for report in reports {
        if report.rebuilt || report.added + report.removed > 0 {
            network.data_plane.host.changed(Checkpoint::Services);
        }
        for conflict in &report.conflicts {
            tracing::warn!(conflict, "skipped a conflicting Service rule");
        }
    }

    // The settings exist once the first rules have loaded the kernel module.
    if !network.has_synced_rules() {
        if let Err(error) = conntrack::ensure_size(network.context.config.conntrack_max_per_core) {
            tracing::warn!(%error, "failed to raise net.netfilter.nf_conntrack_max");
        }
        if let Err(error) = sysctl::extend_close_wait_timeout() {
            tracing::warn!(%error, "failed to raise the conntrack timeout of half-closed connections");
        }
    }
    network
        .rules_synced_at
        .send_replace(Some(trireme_client::now()));
}

fn ipv4_config(network: &NodeNetwork, pod_cidr: Cidr) -> Option<ServiceRulesConfig> {
    let (cluster_cidr, service_cidr) = network.context.config.ipv4_cidrs()?;
    let own = Address::from_ip(network.context.config.internal_ip);
    Some(ServiceRulesConfig {
        node_ip: own.or(AddressPool::node_address(pod_cidr))?,
        pod_cidr,
        cluster_cidr,
        service_cidr,
    })
}

fn ipv6_config(cidrs: Ipv6Cidrs) -> Option<ServiceRulesConfig<Ipv6Addr>> {
    Some(ServiceRulesConfig {
        // As the node's IPv6 address for Service rules, use the address that the node has in its own pod CIDR, even if
        // the host has another one. All pods have a route to that address.
        node_ip: AddressPool::node_address(cidrs.pods)?,
        pod_cidr: cidrs.pods,
        cluster_cidr: cidrs.cluster,
        service_cidr: cidrs.services,
    })
}
