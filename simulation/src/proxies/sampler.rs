//! Samples the internal state of every proxy after each step, and records the changes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use trireme_check::traffic::{BreakerCounts, Host, Outage, Sample};
use trireme_proxy_core::circuit_breaker::Resource;
use trireme_proxy_core::config::{Cluster, ClusterSpecifier, Priority, RouteAction, Snapshot};
use trireme_proxy_core::upstream::{ClusterState, LiveConfig};

use super::objects::cluster;
use super::plan::{CONNECT_TIMEOUT_MS, ROUTE_TIMEOUT_MS};
use super::proxy::{Instance, Running};
use super::record::{Record, now_ms};
use super::topology::{CLUSTERS, proxy_name};

/// Upstream names by IP address.
#[derive(Clone, Default)]
pub struct Names(BTreeMap<IpAddr, String>);

impl Names {
    pub fn insert(&mut self, address: IpAddr, name: String) {
        self.0.insert(address, name);
    }

    fn of(&self, address: IpAddr) -> String {
        let known = self.0.get(&address).cloned();
        known.unwrap_or_else(|| address.to_string())
    }

    fn count(&self) -> u32 {
        self.0.len() as u32
    }
}

#[derive(Default)]
pub struct Sampler {
    last: BTreeMap<(u64, &'static str), Sample>,
    /// The latest runtime state of each Envoy cluster, by proxy and cluster name. The number in the value identifies
    /// the proxy process that owns the state.
    states: BTreeMap<(u64, &'static str), (u64, Arc<ClusterState>)>,
    /// The `ClusterState`s of clusters that were removed, and that may have been recreated since. A request that
    /// started with an old `ClusterState` keeps using it.
    removed_states: BTreeMap<(u64, &'static str), Vec<Arc<ClusterState>>>,
    /// The latest configuration of each cluster, and the times at which it changed.
    changes: BTreeMap<(u64, &'static str), (Arc<Cluster>, Vec<u64>)>,
}

/// How long a connection can outlive its pool after a configuration change. The connection may still be connecting on
/// behalf of a pending request, and then serves that request.
const CONNECTION_LINGER_MS: u64 = CONNECT_TIMEOUT_MS + ROUTE_TIMEOUT_MS;

fn breaker_usage(state: &ClusterState) -> BreakerCounts {
    let usage = |resource| state.breaker.current(Priority::Default, resource);
    BreakerCounts {
        connections: usage(Resource::Connections),
        pending: usage(Resource::Pending),
        requests: usage(Resource::Requests),
        retries: usage(Resource::Retries),
    }
}

impl Sampler {
    pub fn sample_all(&mut self, running: &Running, names: &Names, record: &Record) {
        for (id, instance) in running.lock().iter() {
            if instance.shared.is_ready() {
                end_outage(*id, record);
            }
            let live = instance.shared.live();
            let received = instance.shared.snapshot();
            let dangling = dangling(&live);
            for name in CLUSTERS {
                let full_name = cluster(name);
                let state = live.in_use().find(|state| *state.config.name == *full_name);
                let mut sample = sample(*id, instance, name, &full_name, state, &received, names);
                sample.dangling.clone_from(&dangling);
                let key = (*id, name);
                sample.waiting += self.removed_states(key, instance.number, state);
                sample.pools = names.count() * instance.workers * (1 + self.changes(key, state));
                self.record_if_changed(key, sample, record);
            }
        }
    }

    fn record_if_changed(&mut self, key: (u64, &'static str), sample: Sample, record: &Record) {
        let before = self.last.get(&key);
        let same = before.is_some_and(|before| {
            Sample {
                at_ms: before.at_ms,
                ..sample.clone()
            } == *before
        });
        if same {
            return;
        }
        let mut recorded = record.lock();
        let ejected = |sample: &Sample| -> Vec<String> {
            let ejected = sample.hosts.iter().filter(|host| host.ejected);
            ejected.map(|host| host.name.clone()).collect()
        };
        let seen = |sample: &Sample| (sample.hosts.len(), ejected(sample));
        if before.map(seen) != Some(seen(&sample)) {
            let name = key.1;
            let hosts = sample.hosts.len();
            let line = format!("{name} has {hosts} hosts, ejected {:?}", ejected(&sample));
            recorded.note(proxy_name(key.0), line);
        }
        recorded.traffic.samples.push(sample.clone());
        self.last.insert(key, sample);
    }

    /// Returns the number of requests that are still pending on the `ClusterState`s of a removed cluster.
    fn removed_states(
        &mut self,
        key: (u64, &'static str),
        instance: u64,
        state: Option<&Arc<ClusterState>>,
    ) -> u32 {
        let removed = self.removed_states.entry(key).or_default();
        if let Some((old_instance, old)) = self.states.get(&key) {
            let counts = |state: &ClusterState| Arc::as_ptr(state.breaker.counts());
            let same = state.is_some_and(|state| counts(state) == counts(old));
            if *old_instance != instance {
                removed.clear();
                self.states.remove(&key);
            } else if !same {
                removed.push(old.clone());
                self.states.remove(&key);
            }
        }
        if let Some(state) = state {
            self.states.insert(key, (instance, state.clone()));
        }
        removed.retain(|state| breaker_usage(state) != BreakerCounts::default());
        removed
            .iter()
            .map(|state| breaker_usage(state).pending)
            .sum()
    }

    /// Returns the number of recent changes to a cluster's configuration. A change counts as recent while connections
    /// that were opened before the change may still be open.
    fn changes(&mut self, key: (u64, &'static str), state: Option<&Arc<ClusterState>>) -> u32 {
        if let Some(state) = state {
            let first = || (state.config.clone(), Vec::new());
            let (newest, changes) = self.changes.entry(key).or_insert_with(first);
            if !Arc::ptr_eq(newest, &state.config) {
                *newest = state.config.clone();
                changes.push(now_ms());
            }
        }
        let Some((_, changes)) = self.changes.get_mut(&key) else {
            return 0;
        };
        changes.retain(|at_ms| at_ms + CONNECTION_LINGER_MS >= now_ms());
        changes.len() as u32
    }

    /// Returns the latest sample of each cluster at each proxy.
    pub fn last(&self) -> impl Iterator<Item = &Sample> {
        self.last.values()
    }

    /// Returns a message for each removed Envoy cluster whose circuit breaker counters are not zero. The connection
    /// counter is ignored, because idle connections may remain open.
    pub fn leaked_counts(&self) -> impl Iterator<Item = String> {
        self.removed_states.iter().flat_map(|((proxy, name), removed)| {
            let usages = removed.iter().map(|state| BreakerCounts {
                connections: 0,
                ..breaker_usage(state)
            });
            usages.filter(|usage| *usage != BreakerCounts::default())
                .map(move |usage| {
                    format!("proxy {proxy} is idle, but still counts {usage:?} for the removed cluster {name}")
                })
        })
    }
}

/// Records that a proxy that was down is ready again.
fn end_outage(proxy: u64, record: &Record) {
    let mut recorded = record.lock();
    let mut outages = recorded.traffic.outages.iter_mut();
    let open = outages.find(|outage| outage.proxy == proxy && outage.to_ms == u64::MAX);
    if let Some(Outage { to_ms, .. }) = open {
        *to_ms = now_ms();
        recorded.note(proxy_name(proxy), "is ready again");
    }
}

/// Returns the name of an Envoy cluster that a route refers to but that is missing from the proxy's active
/// configuration, if there is one.
pub fn dangling(live: &LiveConfig) -> Option<String> {
    let snapshot = live.snapshot();
    let exists = |name: &str| snapshot.clusters.contains_key(name);
    for routes in snapshot.routes.values() {
        for route in routes.virtual_hosts.iter().flat_map(|host| &host.routes) {
            let RouteAction::Forward(forward) = &route.action else {
                continue;
            };
            match &forward.cluster {
                ClusterSpecifier::Cluster(name) if !exists(name) => return Some(name.to_string()),
                ClusterSpecifier::Weighted(weighted) => {
                    let mut cluster_names = weighted.clusters.iter().map(|cluster| &cluster.name);
                    if let Some(name) = cluster_names.find(|name| !exists(name)) {
                        return Some(name.to_string());
                    }
                }
                _ => {}
            }
        }
    }
    None
}

pub fn sample(
    proxy: u64,
    instance: &Instance,
    name: &str,
    full_name: &str,
    state: Option<&Arc<ClusterState>>,
    received: &Snapshot,
    names: &Names,
) -> Sample {
    // Use the endpoints that the proxy received over xDS, not the host list that the proxy derived from them. If the
    // endpoints resource of an existing cluster was removed, the proxy keeps the cluster's previous hosts.
    let configured = received.clusters.get(full_name);
    let endpoints = configured.and_then(|cluster| received.endpoints_of(cluster));
    let assigned = endpoints
        .into_iter()
        .flat_map(|endpoints| &endpoints.localities);
    let assigned = assigned.flat_map(|locality| &locality.endpoints);
    let mut addresses: Vec<SocketAddr> = assigned.filter_map(|one| one.address.socket()).collect();
    if configured.is_some()
        && endpoints.is_none()
        && let Some(state) = state
    {
        addresses.extend(state.members.iter().map(|host| host.address));
    }

    let mut hosts = Vec::new();
    for address in addresses {
        let member =
            state.and_then(|state| state.members.iter().find(|host| host.address == address));
        let outlier = state.and_then(|state| state.config.outlier);
        let ejected = member.filter(|host| host.is_ejected()).zip(outlier);
        hosts.push(Host {
            name: names.of(address.ip()),
            ejected: ejected.is_some(),
            due_ms: ejected.map_or(0, |(host, outlier)| {
                instance.began_ms + host.monitor.ejection_expiry(&outlier).0 / 1_000_000
            }),
        });
    }

    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    let usage = state.map(|state| breaker_usage(state)).unwrap_or_default();
    Sample {
        at_ms: now_ms(),
        proxy,
        instance: instance.number,
        cluster: name.to_owned(),
        configuration: received.generation,
        hosts,
        next_sweep_ns: state
            .and_then(|state| state.detector())
            .map_or(0, |detector| detector.next_sweep().0),
        waiting: usage.pending,
        counts: usage,
        pools: 0,
        dangling: None,
    }
}
