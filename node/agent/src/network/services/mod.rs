//! The Service proxy, equivalent to kube-proxy. Turns Services and EndpointSlices into kernel rules, DNS records and
//! container environment variables.

mod derive;
pub(crate) mod health_check;
mod host_listeners;
pub(crate) mod host_port;
mod rule_cache;
pub(crate) mod topology;
mod trigger_times;
mod unanswered;

use crate::context::metrics;
use crate::host::conntrack;
use crate::host::sync::lock;
use crate::network::NodeNetwork;
use crate::network::checkpoint::Checkpoint;
use crate::network::host::ServiceTables;
use crate::network::ipv6::Ipv6Cidrs;
pub(crate) use derive::{PortError, environment, snapshot, target_port};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rule_cache::{RuleCache, Slices};
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
pub(crate) use topology::{NodeTopology, endpoint_nodes};
use trireme_client::{Change, Informer, InformerOptions};
use trireme_model::typed::Typed;
use trireme_model::{kinds, meta};
use trireme_network::{
    Address, AddressPool, Cidr, Delegation, NetworkError, ServiceRule, ServiceRules,
    ServiceRulesConfig, SyncReport, sysctl,
};

/// Minimum interval between updates of the kernel's Service rules. The first change is applied immediately. Changes
/// that follow within this interval are batched.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(5);
/// An update visits every Service, so the interval grows with their number, up to kube-proxy's `minSyncPeriod`. Constant
/// changes then use about the same share of a core in any cluster.
const SYNC_INTERVAL_PER_SERVICE: Duration = Duration::from_micros(20);
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after the kernel rejected the rules.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The namespace and name of a Kubernetes object, such as a Service.
type Key = (String, String);

/// A snapshot of all Services and their EndpointSlices.
#[derive(Clone, Debug, Default)]
pub struct Services {
    pub services: BTreeMap<Key, Arc<Service>>,
    /// The EndpointSlices of each Service, keyed by the Service's namespace and name. The inner map is keyed by
    /// EndpointSlice name.
    slices: BTreeMap<Key, Arc<Slices>>,
    services_listed: bool,
    slices_listed: bool,
    trigger_times: trigger_times::TriggerTimes,
}

impl Services {
    /// Returns true once both Services and EndpointSlices have been listed.
    pub fn is_synced(&self) -> bool {
        self.services_listed && self.slices_listed
    }

    /// Returns true once Services have been listed. The service environment variables of containers need only the
    /// Services, not the EndpointSlices.
    pub fn listed(&self) -> bool {
        self.services_listed
    }

    pub fn apply_service_change(&mut self, change: Change) -> bool {
        match change {
            Change::Upsert(object) => {
                let key = key(&object);
                match Service::read(object) {
                    Ok(service) => {
                        self.services.insert(key, Arc::new(service));
                        true
                    }
                    Err(error) => {
                        tracing::warn!(namespace = key.0, name = key.1, %error, "failed to parse a Service");
                        false
                    }
                }
            }
            Change::Delete(object) => self.services.remove(&key(&object)).is_some(),
            Change::Progress { .. } => !std::mem::replace(&mut self.services_listed, true),
        }
    }

    pub fn apply_slice_change(&mut self, change: Change) -> bool {
        match change {
            Change::Upsert(object) => {
                let (namespace, name) = key(&object);
                let Some(service) = meta::label(&object, "kubernetes.io/service-name") else {
                    return self.drop_slice(&namespace, &name);
                };
                let owner = (namespace.clone(), service.to_owned());
                match EndpointSlice::read(object) {
                    Ok(slice) => {
                        let same = self
                            .slices
                            .get(&owner)
                            .is_some_and(|s| s.contains_key(&name));
                        // The slice may have belonged to another Service, but not during the initial list.
                        if !same && self.slices_listed {
                            self.drop_slice(&namespace, &name);
                        }
                        let slices = self.slices.entry(owner).or_default();
                        if self.slices_listed {
                            self.trigger_times
                                .record(slices.get(&name).map(Arc::as_ref), &slice);
                        }
                        Arc::make_mut(slices).insert(name, Arc::new(slice));
                        true
                    }
                    Err(error) => {
                        tracing::warn!(namespace, name, %error, "failed to parse an EndpointSlice");
                        false
                    }
                }
            }
            Change::Delete(object) => {
                let (namespace, name) = key(&object);
                self.drop_slice(&namespace, &name)
            }
            Change::Progress { .. } => !std::mem::replace(&mut self.slices_listed, true),
        }
    }

    fn drop_slice(&mut self, namespace: &str, name: &str) -> bool {
        let mut in_namespace = self
            .slices
            .range_mut((namespace.to_owned(), String::new())..)
            .take_while(|(owner, _)| owner.0 == namespace);
        let Some((owner, slices)) = in_namespace.find(|(_, slices)| slices.contains_key(name))
        else {
            return false;
        };
        Arc::make_mut(slices).remove(name);
        if slices.is_empty() {
            let owner = owner.clone();
            self.slices.remove(&owner);
        }
        true
    }

    /// Waits for a change, and applies it together with all others that arrive until the next sync is due. Returns `None`
    /// if an informer has stopped.
    async fn apply_batch(
        &mut self,
        services: &mut mpsc::Receiver<Change>,
        slices: &mut mpsc::Receiver<Change>,
    ) -> Option<()> {
        let count = u32::try_from(self.services.len()).unwrap_or(u32::MAX);
        let interval =
            (SYNC_INTERVAL_PER_SERVICE * count).clamp(MIN_SYNC_INTERVAL, MAX_SYNC_INTERVAL);
        let due = Instant::now() + interval;
        let mut changed = false;
        // Read the clock instead of only awaiting the timer, which does not fire before the runtime's next tick.
        while !changed || Instant::now() < due {
            tokio::select! {
                change = services.recv() => changed |= self.apply_service_change(change?),
                change = slices.recv() => changed |= self.apply_slice_change(change?),
                () = tokio::time::sleep_until(due), if changed => break,
            }
        }
        // An agent that has fallen behind must not sync once for each waiting change.
        for _ in 0..services.len() {
            self.apply_service_change(services.recv().await?);
        }
        for _ in 0..slices.len() {
            self.apply_slice_change(slices.recv().await?);
        }
        Some(())
    }

    /// Returns true if both snapshots yield the same DNS records. Endpoints matter only for headless Services.
    fn has_same_dns_records(&self, other: &Services) -> bool {
        let mut pairs = self.services.iter().zip(other.services.values());
        let slices = |of: &Services, key| of.slices.get(key).map(Arc::as_ptr);
        self.services.len() == other.services.len()
            && pairs.all(|((key, own), others)| {
                Arc::ptr_eq(own, others)
                    && (!derive::is_headless(own) || slices(self, key) == slices(other, key))
            })
    }

    /// Returns the EndpointSlices that receive a Service's traffic. As in kube-proxy, the headless label excludes a slice.
    fn proxied_slices_of(&self, key: &Key) -> impl Iterator<Item = &EndpointSlice> {
        self.slices_of(key)
            .filter(|slice| !has_headless_label(&slice.metadata))
    }

    fn slices_of(&self, key: &Key) -> impl Iterator<Item = &EndpointSlice> {
        self.slices
            .get(key)
            .into_iter()
            .flat_map(|slices| slices.values())
            .map(Arc::as_ref)
    }
}

fn has_headless_label(metadata: &ObjectMeta) -> bool {
    let labels = metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key("service.kubernetes.io/headless"))
}

fn key(object: &serde_json::Value) -> Key {
    (
        meta::namespace(object).to_owned(),
        meta::name(object).to_owned(),
    )
}

/// Watches Services and EndpointSlices and updates the kernel rules, the DNS records and the published snapshot.
pub(crate) async fn run(
    network: Arc<NodeNetwork>,
    published: watch::Sender<Arc<Services>>,
    shutdown: CancellationToken,
) {
    let options = InformerOptions::default;
    let (_services, mut services) =
        Informer::start(network.context.client.clone(), kinds::SERVICE, options());
    let (_slices, mut slices) = Informer::start(
        network.context.client.clone(),
        kinds::ENDPOINT_SLICE,
        options(),
    );
    let (kernel_sender, kernel) = watch::channel(Arc::new(Services::default()));
    let mut kernel_task = tokio::spawn(sync_rules_loop(network.clone(), kernel, shutdown.clone()));
    let mut current = Services::default();
    while let Some(Some(())) = shutdown
        .run_until_cancelled(current.apply_batch(&mut services, &mut slices))
        .await
    {
        let view = Arc::new(current.clone());
        // Wait for the complete lists of Services and EndpointSlices. A sync with partial lists would remove rules that
        // are still in use.
        if view.is_synced() {
            kernel_sender.send_replace(view.clone());
            let last = published.borrow().clone();
            if !(last.is_synced() && view.has_same_dns_records(&last)) {
                // Yield, so that the task that writes the kernel's Service rules can start before this task builds the
                // DNS records.
                tokio::task::yield_now().await;
                let names = snapshot(&view, &network.context.config.cluster_domain);
                let host = &network.data_plane.host;
                host.names.send_replace(Some(Arc::new(names)));
                host.changed(Checkpoint::Dns);
            }
        }
        published.send_replace(view);
    }

    drop(kernel_sender);
    if let Err(error) = (&mut kernel_task).await {
        tracing::error!(%error, "the Service rule sync task failed");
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
async fn sync_rules_loop(
    network: Arc<NodeNetwork>,
    mut latest: watch::Receiver<Arc<Services>>,
    shutdown: CancellationToken,
) {
    let pod_cidr = tokio::select! {
        cidr = network.pod_cidr() => cidr,
        () = shutdown.cancelled() => return,
    };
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_changes_causes_one_sync_without_delay() {
        const BACKLOG: usize = 500;
        let (sender, mut services) = mpsc::channel(BACKLOG);
        let (_slice_sender, mut slices) = mpsc::channel(1);
        let mut current = Services::default();
        let start = Instant::now();
        let sending = async {
            tokio::time::sleep(MAX_SYNC_INTERVAL).await;
            for number in 0..BACKLOG {
                let service = json!({"metadata": {"namespace": "a", "name": format!("s{number}")}});
                sender.try_send(Change::Upsert(service)).unwrap();
            }
        };
        tokio::join!(current.apply_batch(&mut services, &mut slices), sending);
        assert_eq!(current.services.len(), BACKLOG);
        assert_eq!(start.elapsed(), MAX_SYNC_INTERVAL);
    }
}
