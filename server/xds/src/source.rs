//! The traits through which the xDS server obtains configuration, and a static source for tests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use prost::{Message, Name};
use tokio::sync::watch;
use tonic::Extensions;
use trireme_proxy_xds::pb::envoy::config::cluster::v3::Cluster;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::{Kind, pack, unpack};
use trireme_sync::lock;
use twox_hash::XxHash64;

/// An encoded xDS resource.
#[derive(Clone, Debug, PartialEq)]
pub struct Resource {
    pub name: Arc<str>,
    /// Digest of the content.
    pub version: u64,
    /// The encoded message, shared by all streams that send it.
    pub body: Arc<Any>,
    /// For an EDS cluster, the name of its endpoint resource.
    pub endpoints: Option<Arc<str>>,
}

impl Resource {
    /// Creates a resource from a packed message. `body` should come from [`pack`], which encodes equal messages to
    /// equal bytes.
    pub fn new(name: impl Into<Arc<str>>, body: Any) -> Resource {
        let name = name.into();
        let endpoints = discovered_endpoints(&name, &body);
        Resource {
            version: XxHash64::oneshot(0, &body.value),
            name,
            body: Arc::new(body),
            endpoints,
        }
    }

    pub fn of<T: Message + Name>(name: impl Into<Arc<str>>, message: &T) -> Resource {
        Resource::new(name, pack(message))
    }
}

fn discovered_endpoints(name: &Arc<str>, body: &Any) -> Option<Arc<str>> {
    if body.type_url != Kind::Cluster.type_url() {
        return None;
    }
    let cluster: Cluster = unpack(body).ok()?;
    let service = cluster.eds_cluster_config?.service_name;
    Some(if service.is_empty() {
        name.clone()
    } else {
        service.into()
    })
}

/// Resources of one type, keyed by name.
pub type Resources = BTreeMap<Arc<str>, Arc<Resource>>;

/// A consistent snapshot of the xDS resources that one workload's proxy should have.
///
/// Clusters and listeners are available as complete sets. Routes, endpoints and secrets are looked up by the names that
/// the client subscribes to.
pub trait View {
    /// Returns all clusters or all listeners, depending on `kind`. Returns `None` for other resource types. If nothing
    /// has changed since the previous call, returns the same `Arc`, so that the xDS stream can skip comparing the
    /// resources with those that its client has.
    fn all(&mut self, kind: Kind) -> Option<Arc<Resources>>;
    fn get(&mut self, kind: Kind, name: &str) -> Option<Arc<Resource>>;
    /// Returns a counter that increases whenever a resource of type `kind` changes. It is only meaningful for routes,
    /// endpoints and secrets, which are looked up by name.
    fn generation(&self, kind: Kind) -> u64;
    /// Returns the names of the routes, endpoints or secrets (`kind`) that may have changed since the `generation`
    /// method returned this value. Returns `None` if those changes are no longer known, in which case the caller must
    /// check every subscribed resource.
    fn changed_since(&self, kind: Kind, generation: u64) -> Option<Vec<Arc<str>>>;
}

/// The reason why a configuration `Source` cannot provide xDS resources for a connecting proxy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The node's ID or metadata is invalid.
    #[error("{0}")]
    Node(String),
    /// The source has not loaded the required objects yet. The client should retry.
    #[error("{0}")]
    NotReady(String),
}

/// The interface through which the xDS server obtains the configuration for each proxy (xDS `Node`) that connects.
pub trait Source: Send + Sync + 'static {
    /// Loads whatever the source holds only once it has clients. Each stream awaits this before it reads a request.
    fn prepare(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Returns the handle that provides xDS configuration for the proxy `node`, without any information about the
    /// authenticated client.
    fn workload(&self, node: &Node) -> Result<Arc<dyn Workload>, SourceError>;
    /// Returns the handle that provides xDS configuration for the proxy `node`. `extensions` are those of the gRPC
    /// request, and identify the authenticated client.
    fn workload_for(
        &self,
        node: &Node,
        _extensions: &Extensions,
    ) -> Result<Arc<dyn Workload>, SourceError> {
        self.workload(node)
    }
}

/// A handle that provides the xDS configuration of one connected proxy. It is dropped when the proxy's stream ends.
pub trait Workload: Send + Sync + 'static {
    /// Returns a receiver that is notified whenever the view from [`Workload::with_view`] may have changed.
    fn changes(&self) -> watch::Receiver<u64>;
    /// Calls a function with a consistent view of the workload's desired configuration. A stream calls this method when
    /// the stream is ready to send a response, and not on every change.
    fn with_view(&self, visit: &mut dyn FnMut(&mut dyn View));
    /// Returns the lifetime of the certificate that was issued over this stream, if any.
    fn certificate_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
    /// Requests a new certificate for a PEM-encoded PKCS #10 CSR.
    fn renew(&self, _request: &str) {}
}

/// Maximum number of changed resource names that a `ChangeLog` keeps for one xDS resource type. A stream that falls
/// further behind must check all of its subscribed resources instead of only the changed ones. The pointers to 4,096
/// names take 64 KB. Under heavy churn, 4,096 changes occur in about one second.
const MAX_RETAINED_CHANGES: usize = 4096;

/// A bounded log of recently changed resource names.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    generation: u64,
    /// The retained changes, newest last. Each holds the value of the `generation` counter after the change, and the
    /// name of the xDS resource that changed.
    changes: VecDeque<(u64, Arc<str>)>,
    /// The `generation` counter value of the newest change that has been dropped from `changes`. The log cannot answer
    /// which names changed since an earlier value.
    discarded: u64,
}

impl ChangeLog {
    pub fn record(&mut self, name: Arc<str>) {
        self.generation += 1;
        self.changes.push_back((self.generation, name));
        if self.changes.len() > MAX_RETAINED_CHANGES
            && let Some((oldest, _)) = self.changes.pop_front()
        {
            self.discarded = oldest;
        }
    }

    /// Records that any resource may have changed.
    pub fn record_all(&mut self) {
        self.generation += 1;
        self.discarded = self.generation;
        self.changes.clear();
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the names changed since `generation`, or `None` if the log does not reach back that far.
    pub fn since(&self, generation: u64) -> Option<Vec<Arc<str>>> {
        if generation < self.discarded {
            return None;
        }
        let newer = self.changes.iter().rev();
        let newer = newer.take_while(|(changed, _)| *changed > generation);
        Some(newer.map(|(_, name)| name.clone()).collect())
    }
}

/// A source for tests and benchmarks that serves the same fixed resources to every node.
#[derive(Clone)]
pub struct StaticSource {
    shared: Arc<StaticShared>,
}

struct StaticShared {
    tables: Mutex<Tables>,
    changes: watch::Sender<u64>,
}

#[derive(Default)]
struct Tables {
    clusters: Arc<Resources>,
    listeners: Arc<Resources>,
    /// The route configurations, endpoints and secrets, which clients request by name. Each type has a table of its
    /// resources and a log of which ones have changed.
    by_name: BTreeMap<Kind, (Resources, ChangeLog)>,
}

impl Tables {
    fn set(&mut self, kind: Kind, name: &str, resource: Option<Arc<Resource>>) {
        let (table, log) = self.by_name.entry(kind).or_default();
        let before = table.get(name).map(|resource| resource.version);
        if before == resource.as_ref().map(|resource| resource.version) {
            return;
        }
        let name: Arc<str> = name.into();
        match resource {
            Some(resource) => table.insert(name.clone(), resource),
            None => table.remove(&name),
        };
        log.record(name);
    }
}

impl View for Tables {
    fn all(&mut self, kind: Kind) -> Option<Arc<Resources>> {
        match kind {
            Kind::Cluster => Some(self.clusters.clone()),
            Kind::Listener => Some(self.listeners.clone()),
            Kind::Route | Kind::Endpoint | Kind::Secret => None,
        }
    }

    fn get(&mut self, kind: Kind, name: &str) -> Option<Arc<Resource>> {
        let table = match kind {
            Kind::Cluster => &*self.clusters,
            Kind::Listener => &*self.listeners,
            Kind::Route | Kind::Endpoint | Kind::Secret => &self.by_name.get(&kind)?.0,
        };
        table.get(name).cloned()
    }

    fn generation(&self, kind: Kind) -> u64 {
        self.by_name
            .get(&kind)
            .map_or(0, |(_, log)| log.generation())
    }

    fn changed_since(&self, kind: Kind, generation: u64) -> Option<Vec<Arc<str>>> {
        match self.by_name.get(&kind) {
            Some((_, log)) => log.since(generation),
            None => Some(Vec::new()),
        }
    }
}

impl Default for StaticSource {
    fn default() -> StaticSource {
        StaticSource::new()
    }
}

impl StaticSource {
    /// Creates an empty source.
    pub fn new() -> StaticSource {
        StaticSource {
            shared: Arc::new(StaticShared {
                tables: Mutex::default(),
                changes: watch::Sender::new(0),
            }),
        }
    }

    /// Atomically replaces all resources of the given types. Other types are unchanged.
    pub fn set(&self, resources: Vec<(Kind, Vec<Resource>)>) {
        let mut tables = lock(&self.shared.tables);
        for (kind, resources) in resources {
            let table: Resources = resources
                .into_iter()
                .map(|resource| (resource.name.clone(), Arc::new(resource)))
                .collect();
            match kind {
                Kind::Cluster => tables.clusters = Arc::new(table),
                Kind::Listener => tables.listeners = Arc::new(table),
                Kind::Route | Kind::Endpoint | Kind::Secret => {
                    let existing = tables.by_name.entry(kind).or_default();
                    let removed = existing.0.keys().filter(|name| !table.contains_key(*name));
                    for name in removed.cloned().collect::<Vec<_>>() {
                        tables.set(kind, &name, None);
                    }
                    for (name, resource) in table {
                        tables.set(kind, &name, Some(resource));
                    }
                }
            }
        }
        drop(tables);
        self.notify_streams();
    }

    /// Sets or removes one route configuration, endpoint resource or secret.
    pub fn set_one(&self, kind: Kind, name: &str, resource: Option<Resource>) {
        lock(&self.shared.tables).set(kind, name, resource.map(Arc::new));
        self.notify_streams();
    }

    fn notify_streams(&self) {
        self.shared
            .changes
            .send_modify(|generation| *generation += 1);
    }
}

impl Source for StaticSource {
    fn workload(&self, _: &Node) -> Result<Arc<dyn Workload>, SourceError> {
        Ok(Arc::new(self.clone()))
    }
}

impl Workload for StaticSource {
    fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    fn with_view(&self, visit: &mut dyn FnMut(&mut dyn View)) {
        visit(&mut *lock(&self.shared.tables));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_log_is_bounded() {
        let mut log = ChangeLog::default();
        log.record("a".into());
        let before = log.generation();
        assert_eq!(log.since(before), Some(vec![]));
        log.record("b".into());
        log.record("a".into());
        assert_eq!(log.since(before), Some(vec!["a".into(), "b".into()]));
        for _ in 0..=MAX_RETAINED_CHANGES {
            log.record("c".into());
        }
        assert_eq!(
            log.since(before),
            None,
            "the generation should have been dropped from the log"
        );
        let last = log.generation() - 1;
        assert_eq!(log.since(last), Some(vec!["c".into()]));
        log.record_all();
        assert_eq!(log.since(last), None);
        assert_eq!(log.since(log.generation()), Some(vec![]));
    }

    #[test]
    fn setting_identical_resource_is_not_a_change() {
        let source = StaticSource::new();
        let one = || Resource::new("a", Any::default());
        source.set_one(Kind::Endpoint, "a", Some(one()));
        let before = lock(&source.shared.tables).generation(Kind::Endpoint);
        source.set(vec![(Kind::Endpoint, vec![one()])]);
        assert_eq!(
            lock(&source.shared.tables).generation(Kind::Endpoint),
            before
        );
        source.set(vec![(Kind::Endpoint, vec![])]);
        let changed = lock(&source.shared.tables).changed_since(Kind::Endpoint, before);
        assert_eq!(changed, Some(vec!["a".into()]));
    }
}
