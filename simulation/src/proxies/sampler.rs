//! Samples the internal state of every proxy after each step, and records the changes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use trireme_check::traffic::{BreakerCounts, Host, Sample};
use trireme_proxy_core::circuit_breaker::Resource;
use trireme_proxy_core::config::{Cluster, ClusterSpecifier, Priority, RouteAction};
use trireme_proxy_core::upstream::{ClusterState, LiveConfig};

use super::objects::cluster;
use super::plan::{CONNECT_TIMEOUT_MS, ROUTE_TIMEOUT_MS};
use super::proxy::{Instance, Running};
use super::record::{Record, now_ms};
use super::topology::{CLUSTERS, proxy_name};

/// Upstream names by IP address.
pub type Names = BTreeMap<IpAddr, String>;

#[derive(Default)]
pub struct Sampler {
    /// The history of each Envoy cluster, by proxy and cluster name.
    clusters: BTreeMap<(u64, &'static str), ClusterHistory>,
}

/// The part of an Envoy cluster's past that its next sample depends on.
#[derive(Default)]
struct ClusterHistory {
    last: Option<Sample>,
    /// The latest runtime state, and the number of the proxy process that owns it.
    state: Option<(u64, Arc<ClusterState>)>,
    /// The states of the cluster from before it was removed, and possibly recreated. A request that started with an old
    /// state keeps using it.
    removed_states: Vec<Arc<ClusterState>>,
    /// The latest configuration.
    config: Option<Arc<Cluster>>,
    /// The times at which the configuration changed.
    changes_ms: Vec<u64>,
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
        for (id, instance) in running.borrow().iter() {
            if instance.shared.is_ready() {
                end_outage(*id, record);
            }
            let live = instance.shared.live();
            let dangling = dangling(&live);
            for name in CLUSTERS {
                let full_name = cluster(name);
                let state = live.in_use().find(|state| *state.config.name == *full_name);
                let mut sample = sample(*id, instance, name, &full_name, state, names);
                sample.dangling.clone_from(&dangling);
                let history = self.clusters.entry((*id, name)).or_default();
                sample.waiting += history.pending_on_removed_states(instance.number, state);
                let pools = names.len() as u32 * instance.workers;
                sample.pools = pools * (1 + history.recent_changes(state));
                history.record_if_changed(sample, record);
            }
        }
    }

    /// Returns the latest sample of each cluster at each proxy.
    pub fn last(&self) -> impl Iterator<Item = &Sample> {
        self.clusters.values().flat_map(|history| &history.last)
    }

    /// Returns a message for each removed Envoy cluster whose circuit breaker counters are not zero. The connection
    /// counter is ignored, because idle connections may remain open.
    pub fn leaked_counts(&self) -> impl Iterator<Item = String> {
        self.clusters.iter().flat_map(|((proxy, name), history)| {
            let usages = history.removed_states.iter().map(|state| BreakerCounts {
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

impl ClusterHistory {
    fn record_if_changed(&mut self, sample: Sample, record: &Record) {
        if is_unchanged(self.last.as_ref(), &sample) {
            return;
        }
        let summary = describe_hosts(&sample);
        if self.last.as_ref().map(describe_hosts).as_ref() != Some(&summary) {
            record.note(proxy_name(sample.proxy), summary);
        }
        record.recorded().traffic.samples.push(sample.clone());
        self.last = Some(sample);
    }

    /// Returns the number of requests that are still pending on the states of the removed cluster.
    fn pending_on_removed_states(
        &mut self,
        instance: u64,
        state: Option<&Arc<ClusterState>>,
    ) -> u32 {
        let removed = &mut self.removed_states;
        if let Some((old_instance, old)) = self.state.take() {
            let counts = |state: &ClusterState| Arc::as_ptr(state.breaker.counts());
            if old_instance != instance {
                removed.clear();
            } else if state.is_none_or(|state| counts(state) != counts(&old)) {
                removed.push(old);
            }
        }
        self.state = state.map(|state| (instance, state.clone()));
        removed.retain(|state| breaker_usage(state) != BreakerCounts::default());
        let pending = removed.iter().map(|state| breaker_usage(state).pending);
        pending.sum()
    }

    /// Returns the number of recent changes to the cluster's configuration. A change counts as recent while connections
    /// that were opened before the change may still be open.
    fn recent_changes(&mut self, state: Option<&Arc<ClusterState>>) -> u32 {
        if let Some(state) = state
            && let Some(previous) = self.config.replace(state.config.clone())
            && !Arc::ptr_eq(&previous, &state.config)
        {
            self.changes_ms.push(now_ms());
        }
        self.changes_ms
            .retain(|at_ms| at_ms + CONNECTION_LINGER_MS >= now_ms());
        self.changes_ms.len() as u32
    }
}

/// Returns true if a sample differs from the `last` one only in its time.
pub fn is_unchanged(last: Option<&Sample>, sample: &Sample) -> bool {
    let at_same_time = |last: &Sample| Sample {
        at_ms: sample.at_ms,
        ..last.clone()
    };
    last.is_some_and(|last| at_same_time(last) == *sample)
}

fn describe_hosts(Sample { cluster, hosts, .. }: &Sample) -> String {
    let ejected = hosts.iter().filter(|host| host.ejected);
    let ejected: Vec<&String> = ejected.map(|host| &host.name).collect();
    format!("{cluster} has {} hosts, ejected {ejected:?}", hosts.len())
}

/// Records that a proxy that was down is ready again.
fn end_outage(proxy: u64, record: &Record) {
    let mut recorded = record.recorded();
    let mut outages = recorded.traffic.outages.iter_mut();
    let open = outages.find(|outage| outage.proxy == proxy && outage.to_ms == u64::MAX);
    if let Some(outage) = open {
        outage.to_ms = now_ms();
        record.note(proxy_name(proxy), "is ready again");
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
    names: &Names,
) -> Sample {
    // Use the endpoints that the proxy received over xDS, not the host list that the proxy derived from them. If the
    // endpoints resource of an existing cluster was removed, the proxy keeps the cluster's previous hosts.
    let received = instance.shared.snapshot();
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
        let known = names.get(&address.ip()).cloned();
        hosts.push(Host {
            name: known.unwrap_or_else(|| address.ip().to_string()),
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
