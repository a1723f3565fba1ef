//! Immutable snapshots of the proxy's entire configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Cluster, ClusterKind, Endpoints, Listener, RouteConfiguration};

type Table<T> = Arc<BTreeMap<Arc<str>, Arc<T>>>;

/// An immutable, shared snapshot of the entire configuration, which is replaced atomically. A request keeps the
/// snapshot that it started with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    /// Listeners by name.
    pub listeners: Table<Listener>,
    /// Route configurations by name.
    pub routes: Table<RouteConfiguration>,
    /// Clusters by name.
    pub clusters: Table<Cluster>,
    /// Endpoints by EDS resource name.
    pub endpoints: Table<Endpoints>,
    /// Incremented by every update.
    pub generation: u64,
}

/// An atomic set of changes to a snapshot. A value of `None` removes the named resource.
#[derive(Clone, Debug, Default)]
pub struct Update {
    /// Changed or removed listeners.
    pub listeners: Vec<(Arc<str>, Option<Arc<Listener>>)>,
    /// Changed or removed route configurations.
    pub routes: Vec<(Arc<str>, Option<Arc<RouteConfiguration>>)>,
    /// Changed or removed clusters.
    pub clusters: Vec<(Arc<str>, Option<Arc<Cluster>>)>,
    /// Changed or removed endpoint assignments.
    pub endpoints: Vec<(Arc<str>, Option<Arc<Endpoints>>)>,
}

impl Update {
    /// Returns true if there are no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty()
            && self.routes.is_empty()
            && self.clusters.is_empty()
            && self.endpoints.is_empty()
    }
}

impl Snapshot {
    /// Returns a snapshot with `update` applied. Unchanged tables are shared with this snapshot.
    #[must_use]
    pub fn with(&self, update: &Update) -> Snapshot {
        Snapshot {
            listeners: merge(&self.listeners, &update.listeners),
            routes: merge(&self.routes, &update.routes),
            clusters: merge(&self.clusters, &update.clusters),
            endpoints: merge(&self.endpoints, &update.endpoints),
            generation: self.generation + 1,
        }
    }

    /// Returns a snapshot with a listener added or replaced.
    #[must_use]
    pub fn with_listener(&self, listener: Listener) -> Snapshot {
        self.with(&Update {
            listeners: vec![(listener.name.clone(), Some(Arc::new(listener)))],
            ..Update::default()
        })
    }

    /// Returns a snapshot with a route configuration added or replaced.
    #[must_use]
    pub fn with_routes(&self, routes: RouteConfiguration) -> Snapshot {
        self.with(&Update {
            routes: vec![(routes.name.clone(), Some(Arc::new(routes)))],
            ..Update::default()
        })
    }

    /// Returns a snapshot with a cluster added or replaced.
    #[must_use]
    pub fn with_cluster(&self, cluster: Cluster) -> Snapshot {
        self.with(&Update {
            clusters: vec![(cluster.name.clone(), Some(Arc::new(cluster)))],
            ..Update::default()
        })
    }

    /// Returns a snapshot with a cluster's endpoints added or replaced.
    #[must_use]
    pub fn with_endpoints(&self, endpoints: Endpoints) -> Snapshot {
        self.with(&Update {
            endpoints: vec![(endpoints.name.clone(), Some(Arc::new(endpoints)))],
            ..Update::default()
        })
    }

    /// Returns the current endpoints of `cluster`, which are either inline in the cluster or delivered by EDS. For a
    /// DNS cluster, they are the resolved addresses, which the proxy stores in this snapshot under the cluster's name.
    #[must_use]
    pub fn endpoints_of<'a>(&'a self, cluster: &'a Cluster) -> Option<&'a Arc<Endpoints>> {
        match cluster.kind {
            ClusterKind::StrictDns | ClusterKind::LogicalDns => self.endpoints.get(&cluster.name),
            _ => cluster
                .endpoints
                .as_ref()
                .or_else(|| self.endpoints.get(cluster.endpoints_name())),
        }
    }
}

fn merge<T>(table: &Table<T>, changes: &[(Arc<str>, Option<Arc<T>>)]) -> Table<T> {
    if changes.is_empty() {
        return table.clone();
    }
    let mut next = BTreeMap::clone(table);
    for (name, value) in changes {
        match value {
            Some(value) => next.insert(name.clone(), value.clone()),
            None => next.remove(name),
        };
    }
    Arc::new(next)
}
