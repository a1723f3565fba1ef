//! State shared by all workers: the active configuration with its load balancing state, secrets and statistics.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use http::HeaderValue;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_proxy_core::Nanos;
use trireme_proxy_core::config::{Cluster, Endpoints, Snapshot, Update};
use trireme_proxy_core::fault::ActiveFaults;
use trireme_proxy_core::upstream::LiveConfig;
use trireme_proxy_xds::Kind;
use trireme_sync::lock;

use crate::telemetry::istio::{Labels, Metrics, Peer, Series};
use crate::telemetry::reporting::Reports;
use crate::telemetry::stats::Registry;
use crate::tls::Secrets;

/// Resolved endpoints of DNS clusters.
#[derive(Debug, Default)]
struct Resolutions(BTreeMap<Arc<str>, Arc<Endpoints>>);

#[derive(Debug, Default)]
struct Configuration {
    /// The configuration as received, before DNS resolution.
    raw: Snapshot,
    resolutions: Resolutions,
}

/// Status of the xDS connection to the control plane.
#[derive(Clone, Debug, Default)]
pub struct ControlPlane {
    /// The currently connected server.
    pub server: Option<String>,
    /// The last accepted version of each resource type.
    pub versions: BTreeMap<&'static str, String>,
    /// Number of responses that were ACKed.
    pub accepted: u64,
    /// Number of responses that were NACKed.
    pub rejected: u64,
    /// Reason for the last NACK.
    pub last_rejection: Option<String>,
    /// Number of times that the xDS stream was lost.
    pub disconnects: u64,
}

/// State shared by all workers of a proxy.
pub struct Shared {
    start: Instant,
    start_unix_nanos: AtomicU64,
    live: watch::Sender<Arc<LiveConfig>>,
    configuration: Mutex<Configuration>,
    secrets: watch::Sender<(u64, Arc<Secrets>)>,
    /// A counter that is incremented whenever the TLS secrets change. It duplicates the counter that is stored with the
    /// secrets, so that workers can detect a change without taking a lock.
    secrets_generation: AtomicU64,
    rng: Mutex<ChaCha8Rng>,
    connections: AtomicU64,
    /// Envoy's statistics.
    pub registry: Registry,
    /// Telemetry that is reported to the control plane servers.
    pub reports: Reports,
    metrics: Mutex<Vec<Arc<Metrics>>>,
    /// Metadata of the proxy's own workload.
    pub peer: Arc<Peer>,
    /// This workload's metadata, encoded as the value of Istio's `x-envoy-peer-metadata` header. `None` if the proxy
    /// does not serve a workload.
    pub peer_header: Option<HeaderValue>,
    /// The workload's service cluster name, used in rate limit descriptors.
    pub service_cluster: String,
    /// The workload's IP address. Upstreams see it in `x-forwarded-for` in place of the loopback address of a local
    /// client. It is unset if the proxy runs with a static configuration.
    pub node_address: OnceLock<IpAddr>,
    /// Host name, for access logs.
    pub hostname: Option<Arc<str>>,
    /// Cancelled when the pod starts to terminate. Inbound HTTP connections then ask their clients to reconnect, while
    /// the application's own calls are unaffected.
    pub inbound_drain: CancellationToken,
    /// Injected faults that are in progress.
    pub faults: Arc<ActiveFaults>,
    control_plane: Mutex<ControlPlane>,
    configured: AtomicBool,
    workers: AtomicU64,
    workers_listening: AtomicU64,
    draining: AtomicBool,
    active: AtomicU64,
}

impl Shared {
    /// Creates the state with an empty configuration. `seed` determines all random values, and `unix_nanos` is the
    /// current wall-clock time.
    #[must_use]
    pub fn new(peer: Peer, seed: u64, unix_nanos: u64) -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            start_unix_nanos: AtomicU64::new(unix_nanos),
            live: watch::Sender::new(Arc::new(LiveConfig::default())),
            configuration: Mutex::default(),
            secrets: watch::Sender::new((0, Arc::default())),
            secrets_generation: AtomicU64::new(0),
            rng: Mutex::new(ChaCha8Rng::seed_from_u64(seed)),
            connections: AtomicU64::new(0),
            registry: Registry::default(),
            reports: Reports::default(),
            metrics: Mutex::default(),
            peer_header: (!peer.workload.is_empty())
                .then(|| HeaderValue::from_str(&peer.compact()).ok())
                .flatten(),
            service_cluster: format!("{}.{}", peer.canonical_service, peer.namespace),
            node_address: OnceLock::new(),
            hostname: std::env::var("HOSTNAME").ok().map(Arc::from),
            inbound_drain: CancellationToken::new(),
            faults: Arc::default(),
            peer: Arc::new(peer),
            control_plane: Mutex::default(),
            configured: AtomicBool::new(false),
            workers: AtomicU64::new(0),
            workers_listening: AtomicU64::new(0),
            draining: AtomicBool::new(false),
            active: AtomicU64::new(0),
        })
    }

    /// Returns the monotonic time since the proxy started, which is the clock that `trireme_proxy_core` uses.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.at(Instant::now())
    }

    /// Converts an `Instant` to the number of nanoseconds since the proxy started.
    #[must_use]
    pub fn at(&self, instant: Instant) -> Nanos {
        Nanos(
            u64::try_from(instant.saturating_duration_since(self.start).as_nanos())
                .unwrap_or(u64::MAX),
        )
    }

    /// Converts a number of nanoseconds since the proxy started to an `Instant`.
    #[must_use]
    pub fn instant(&self, at: Nanos) -> Instant {
        self.start + std::time::Duration::from_nanos(at.0)
    }

    /// Converts an `Instant` to nanoseconds since the Unix epoch.
    #[must_use]
    pub fn unix_nanos(&self, instant: Instant) -> u64 {
        self.unix_nanos_at(self.at(instant))
    }

    /// Converts a monotonic time, measured from the start of the proxy, to nanoseconds since the Unix epoch.
    #[must_use]
    pub fn unix_nanos_at(&self, at: Nanos) -> u64 {
        self.start_unix_nanos
            .load(Ordering::Relaxed)
            .saturating_add(at.0)
    }

    /// Resynchronizes the proxy's time with the wall clock. JWT expiry checks depend on the wall-clock time.
    pub fn set_clock(&self, unix_nanos: u64) {
        self.start_unix_nanos
            .store(unix_nanos.saturating_sub(self.now().0), Ordering::Relaxed);
    }

    /// Returns a random `u64`.
    #[must_use]
    pub fn random_u64(&self) -> u64 {
        lock(&self.rng).next_u64()
    }

    /// Returns a seed for a worker's random number generator.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.random_u64()
    }

    /// Allocates a connection ID.
    #[must_use]
    pub fn next_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed)
    }

    /// Subscribes to changes of the active configuration.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<LiveConfig>> {
        self.live.subscribe()
    }

    /// Returns the active configuration.
    #[must_use]
    pub fn live(&self) -> Arc<LiveConfig> {
        self.live.borrow().clone()
    }

    /// Returns the configuration as received, before DNS resolution.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        lock(&self.configuration).raw.clone()
    }

    /// Returns true if the configuration has at least one listener.
    #[must_use]
    pub fn has_listeners(&self) -> bool {
        !lock(&self.configuration).raw.listeners.is_empty()
    }

    /// Applies an incremental configuration update.
    pub fn publish(&self, update: &Update) {
        let mut configuration = lock(&self.configuration);
        configuration.raw = configuration.raw.with(update);
        self.activate(&mut configuration);
    }

    /// Replaces the entire configuration.
    pub fn replace(&self, snapshot: Snapshot) {
        let mut configuration = lock(&self.configuration);
        configuration.raw = snapshot;
        self.activate(&mut configuration);
    }

    /// Applies the endpoints that a DNS cluster resolved to.
    pub fn resolved(&self, cluster: &Arc<Cluster>, endpoints: Endpoints) {
        let mut configuration = lock(&self.configuration);
        if !configuration.raw.clusters.contains_key(&cluster.name) {
            configuration.resolutions.0.remove(&cluster.name);
            return;
        }
        let endpoints = Arc::new(endpoints);
        let resolutions = &mut configuration.resolutions.0;
        if resolutions.get(&cluster.name) == Some(&endpoints) {
            return;
        }
        resolutions.insert(cluster.name.clone(), endpoints);
        self.activate(&mut configuration);
    }

    fn activate(&self, configuration: &mut Configuration) {
        let Configuration { raw, resolutions } = configuration;
        resolutions.0.retain(|name, _| {
            raw.clusters
                .get(name)
                .is_some_and(|cluster| cluster.uses_dns())
        });
        let mut update = Update::default();
        // Add each DNS cluster's resolved addresses to the configuration as endpoints under the cluster's name, where
        // load balancing looks them up. If a DNS cluster's configuration has changed, it keeps these addresses until
        // its host names are resolved again.
        for (name, endpoints) in &resolutions.0 {
            let endpoints = Some(endpoints.clone());
            update.endpoints.push((name.clone(), endpoints));
        }
        let generation = raw.generation;
        let snapshot = if update.is_empty() {
            raw.clone()
        } else {
            raw.with(&update)
        };
        let now = self.now();
        self.live
            .send_modify(|live| *live = Arc::new(live.update(snapshot, now)));
        tracing::debug!(generation, "applied configuration");
    }

    /// Replaces the secrets.
    pub fn set_secrets(&self, secrets: &Secrets) {
        self.secrets.send_if_modified(|current| {
            let changed = *current.1 != *secrets;
            if changed {
                *current = (current.0 + 1, Arc::new(secrets.clone()));
                self.secrets_generation.store(current.0, Ordering::Release);
            }
            changed
        });
    }

    /// Subscribes to changes of the secrets.
    #[must_use]
    pub fn subscribe_secrets(&self) -> watch::Receiver<(u64, Arc<Secrets>)> {
        self.secrets.subscribe()
    }

    /// Returns a counter that increases whenever the secrets change.
    #[must_use]
    pub fn secrets_generation(&self) -> u64 {
        self.secrets_generation.load(Ordering::Acquire)
    }

    /// Returns the generation of the secrets and the secrets themselves.
    #[must_use]
    pub fn secrets(&self) -> (u64, Arc<Secrets>) {
        self.secrets.borrow().clone()
    }

    /// Creates and registers the metrics of a new worker.
    #[must_use]
    pub fn new_metrics(&self) -> Arc<Metrics> {
        let metrics = Arc::new(Metrics::default());
        lock(&self.metrics).push(metrics.clone());
        metrics
    }

    /// Returns the Istio metrics, merged across all workers.
    #[must_use]
    pub fn istio(&self) -> BTreeMap<Labels, Series> {
        let mut all = BTreeMap::new();
        for metrics in lock(&self.metrics).iter() {
            metrics.merge_into(&mut all);
        }
        all
    }

    /// Returns the status of the xDS connection.
    #[must_use]
    pub fn control_plane(&self) -> ControlPlane {
        lock(&self.control_plane).clone()
    }

    pub(crate) fn xds_connected(&self, server: &str) {
        lock(&self.control_plane).server = Some(server.to_owned());
    }

    pub(crate) fn xds_disconnected(&self, _server: &str, _reason: &str) {
        let mut control_plane = lock(&self.control_plane);
        if control_plane.server.take().is_some() {
            control_plane.disconnects += 1;
        }
    }

    pub(crate) fn xds_received(&self, kind: Option<Kind>, version: &str, errors: &[String]) {
        let mut control_plane = lock(&self.control_plane);
        if errors.is_empty() {
            control_plane.accepted += 1;
            if let Some(kind) = kind {
                control_plane
                    .versions
                    .insert(kind.service(), version.to_owned());
            }
        } else {
            control_plane.rejected += 1;
            control_plane.last_rejection = errors.first().cloned();
        }
    }

    /// Marks the initial configuration as complete.
    pub fn configured(&self) {
        self.configured.store(true, Ordering::Release);
    }

    pub(crate) fn worker_started(&self) {
        self.workers.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn worker_listening(&self) {
        self.workers_listening.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns true if the proxy is ready for traffic. It must have received its initial configuration and must not be
    /// draining. If the configuration has listeners, every worker thread must also have applied them.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let workers = self.workers.load(Ordering::Acquire);
        self.configured.load(Ordering::Acquire)
            && workers > 0
            && (self.workers_listening.load(Ordering::Acquire) >= workers || !self.has_listeners())
            && !self.draining.load(Ordering::Acquire)
    }

    /// Marks the proxy as draining, which makes its readiness probe fail.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    pub(crate) fn connection_opened(&self) {
        self.active.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn connection_closed(&self) {
        self.active.fetch_sub(1, Ordering::AcqRel);
    }

    /// Returns the number of open downstream connections.
    #[must_use]
    pub fn active_connections(&self) -> u64 {
        self.active.load(Ordering::Acquire)
    }
}
