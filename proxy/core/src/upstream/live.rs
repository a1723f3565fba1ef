//! The active configuration and the runtime state of its clusters.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use rand_core::Rng;

use super::cluster::ClusterState;
use crate::config::{Cluster, ClusterSpecifier, Endpoints, RouteAction, Snapshot};
use crate::name_index::NameIndex;
use crate::outlier_detection::EjectionEvent;
use crate::planted;
use crate::time::Nanos;

/// A cluster whose runtime state is created on first use. If a proxy has configuration for a thousand services but
/// calls only five of them, it builds state for only those five.
#[derive(Debug)]
struct Slot {
    config: Arc<Cluster>,
    endpoints: Option<Arc<Endpoints>>,
    state: OnceLock<Arc<ClusterState>>,
}

/// The active configuration and the runtime state of its clusters. The set of routes, clusters and endpoints in a
/// `LiveConfig` never changes. Each update atomically replaces the whole `LiveConfig`, so these resources are always
/// consistent with each other.
#[derive(Debug)]
pub struct LiveConfig {
    snapshot: Snapshot,
    names: Arc<NameIndex>,
    slots: Vec<Arc<Slot>>,
}

impl Default for LiveConfig {
    fn default() -> LiveConfig {
        LiveConfig::new(Snapshot::default(), Nanos::ZERO)
    }
}

impl LiveConfig {
    /// Creates the initial configuration.
    #[must_use]
    pub fn new(snapshot: Snapshot, now: Nanos) -> LiveConfig {
        LiveConfig {
            snapshot: Snapshot::default(),
            names: Arc::new(NameIndex::default()),
            slots: Vec::new(),
        }
        .update(snapshot, now)
    }

    /// Returns a new `LiveConfig` for the updated `snapshot`. Unchanged clusters share their runtime state with `self`.
    /// Changed clusters keep their hosts, circuit breaker counts and outlier ejections.
    #[must_use]
    pub fn update(&self, snapshot: Snapshot, now: Nanos) -> LiveConfig {
        if planted::is_enabled(planted::Bug::NonAtomicSubsetSwitch)
            && !self.snapshot.routes.is_empty()
        {
            // Deliberate bug for the simulator to detect: apply the new routes now, but delay the clusters that they
            // add until the next update.
            let mut clusters = BTreeMap::clone(&snapshot.clusters);
            clusters.retain(|name, _| {
                self.snapshot.clusters.contains_key(name) || self.is_routed_to(name)
            });
            let partial = Snapshot {
                clusters: Arc::new(clusters),
                ..snapshot
            };
            return self.assemble(partial, now);
        }
        self.assemble(snapshot, now)
    }

    fn assemble(&self, snapshot: Snapshot, now: Nanos) -> LiveConfig {
        let same_names = Arc::ptr_eq(&snapshot.clusters, &self.snapshot.clusters)
            || (snapshot.clusters.len() == self.snapshot.clusters.len()
                && snapshot.clusters.keys().eq(self.snapshot.clusters.keys()));
        let names = if same_names {
            self.names.clone()
        } else {
            Arc::new(NameIndex::new(snapshot.clusters.keys().cloned()))
        };

        let slots = snapshot
            .clusters
            .values()
            .map(|cluster| {
                let endpoints = snapshot.endpoints_of(cluster).cloned();
                let previous = self.slot(&cluster.name);
                match previous {
                    Some(slot)
                        if Arc::ptr_eq(&slot.config, cluster)
                            && same(slot.endpoints.as_ref(), endpoints.as_ref()) =>
                    {
                        slot.clone()
                    }
                    _ => {
                        let state = OnceLock::new();
                        // A cluster's runtime state is normally built on first use. Build it now if the cluster is
                        // already in use or uses slow start. Slow start depends on when each host was added, so that
                        // time must be recorded now.
                        if let Some(old) = previous.and_then(|slot| slot.state.get()) {
                            let _ = state.set(Arc::new(ClusterState::new(
                                cluster.clone(),
                                endpoints.clone(),
                                Some(old),
                                now,
                            )));
                        } else if crate::balance::has_slow_start(&cluster.lb) {
                            let _ = state.set(Arc::new(ClusterState::new(
                                cluster.clone(),
                                endpoints.clone(),
                                None,
                                now,
                            )));
                        }
                        Arc::new(Slot {
                            config: cluster.clone(),
                            endpoints,
                            state,
                        })
                    }
                }
            })
            .collect();
        LiveConfig {
            snapshot,
            names,
            slots,
        }
    }

    /// Returns the configuration snapshot.
    #[must_use]
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the state of a cluster, creating it on first use. Returns `None` if the cluster does not exist.
    #[must_use]
    pub fn cluster(&self, name: &str, now: Nanos) -> Option<&Arc<ClusterState>> {
        let slot = self.slot(name)?;
        Some(slot.state.get_or_init(|| {
            Arc::new(ClusterState::new(
                slot.config.clone(),
                slot.endpoints.clone(),
                None,
                now,
            ))
        }))
    }

    /// Returns the clusters that have runtime state. The state is created on first use, so clusters that were never
    /// used are normally omitted.
    pub fn in_use(&self) -> impl Iterator<Item = &Arc<ClusterState>> {
        self.slots.iter().filter_map(|slot| slot.state.get())
    }

    /// Returns when the next outlier detection sweep of any cluster is due.
    #[must_use]
    pub fn next_sweep(&self) -> Option<Nanos> {
        self.in_use()
            .filter_map(|cluster| cluster.detector())
            .map(|detector| detector.next_sweep())
            .min()
    }

    /// Runs the outlier detection sweeps that are due, and returns the ejections and un-ejections.
    pub fn sweep(&self, now: Nanos, rng: &mut dyn Rng) -> Vec<EjectionEvent> {
        self.in_use()
            .filter_map(|cluster| cluster.detector())
            .flat_map(|detector| detector.sweep(now, rng))
            .collect()
    }

    /// Returns true if a route refers to the cluster.
    fn is_routed_to(&self, cluster: &str) -> bool {
        let hosts = self.snapshot.routes.values();
        let hosts = hosts.flat_map(|routes| &routes.virtual_hosts);
        let mut actions = hosts
            .flat_map(|host| &host.routes)
            .map(|route| &route.action);
        actions.any(|action| match action {
            RouteAction::Forward(forward) => match &forward.cluster {
                ClusterSpecifier::Cluster(name) => **name == *cluster,
                ClusterSpecifier::Weighted(weighted) => {
                    weighted.clusters.iter().any(|one| *one.name == *cluster)
                }
                ClusterSpecifier::Header(_) => false,
            },
            _ => false,
        })
    }

    fn slot(&self, name: &str) -> Option<&Arc<Slot>> {
        self.slots.get(self.names.find(name)?)
    }
}

fn same(one: Option<&Arc<Endpoints>>, other: Option<&Arc<Endpoints>>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => Arc::ptr_eq(one, other) || one == other,
        (None, None) => true,
        _ => false,
    }
}
