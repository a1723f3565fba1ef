//! A worker thread of the proxy, with its own listeners, connections and connection pools. All workers share the
//! configuration, the statistics and the runtime state of upstream clusters. Circuit breakers and outlier ejections
//! therefore apply to the whole process.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::BuildHasherDefault;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;
use trireme_http_codec::{Drain, FastHashBuilder};
use trireme_proxy_core::Nanos;
use trireme_proxy_core::circuit_breaker::{Permit, Resource};
use trireme_proxy_core::config::{Cluster, DownstreamTls, Priority, UpstreamBind, UpstreamTls};
use trireme_proxy_core::flags::Flags;
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_core::upstream::{self, ClusterState, Host, LiveConfig};
use trireme_proxy_xds::metadata::IDENTITY;

use crate::inspect::Inspection;
use crate::listener_table::{ActiveListener, Listeners};
use crate::net::Net;
use crate::pool::{Dialer, HostPool};
use crate::proxy_protocol::{self, ConnectionAddresses};
use crate::shared::Shared;
use crate::telemetry::access_log::Writer;
use crate::telemetry::istio::{Metrics, Peer, Service};
use crate::telemetry::spans::SpanQueue;
use crate::telemetry::stats::ClusterStats;
use crate::tls::{self, TlsError};

/// Maximum number of cached TLS configurations, for listeners and for clusters. An evicted configuration is rebuilt on
/// demand.
const MAX_TLS_CONFIGS: usize = 1024;

/// Minimum interval between two log messages on the same topic. The limit applies to messages that clients can trigger
/// as often as they like.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A hash map with a deterministic hasher. Its keys come from the configuration.
type Map<K, V> = HashMap<K, V, BuildHasherDefault<DefaultHasher>>;

#[derive(Clone, PartialEq, Eq)]
struct PoolKey {
    host: usize,
    address: SocketAddr,
    high: bool,
    http2: Option<bool>,
    source: Option<SocketAddr>,
    server_name: Option<Arc<str>>,
}

/// Leaves out the host's pointer. Otherwise the memory layout would decide the order in which pools close, and a
/// simulation could not be replayed.
impl std::hash::Hash for PoolKey {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (self.address, self.source, &self.server_name).hash(state);
    }
}

struct PoolEntry {
    pool: Rc<HostPool>,
    config: Arc<Cluster>,
    /// The version counter of the TLS secrets at the time when this pool's TLS settings were built. A newer version
    /// means that the settings must be rebuilt.
    secrets: Cell<u64>,
    _permit: Permit,
}

/// The reason why a connection pool cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum CreatePoolError {
    /// The cluster has reached `max_connection_pools`.
    #[error("overflow")]
    Overflow,
    /// The TLS configuration cannot be built.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Tracks the number of open downstream connections.
#[derive(Clone)]
pub struct Connections(Arc<Shared>);

/// Guard that counts one open connection.
pub struct OpenConnectionGuard(Arc<Shared>);

impl Connections {
    /// Counts a connection until the returned guard is dropped.
    #[must_use]
    pub fn count(&self) -> OpenConnectionGuard {
        self.0.connection_opened();
        OpenConnectionGuard(self.0.clone())
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.connection_closed();
    }
}

struct CachedTls<T, C> {
    context: Arc<T>,
    protocol: Option<bool>,
    verify_sni: bool,
    secrets: u64,
    config: Arc<C>,
}

/// Cached per-cluster data for telemetry.
#[derive(Clone)]
pub struct ClusterTelemetry {
    /// The cluster's connection statistics, which are kept in addition to the counters in `trireme_proxy_core`.
    pub stats: Arc<ClusterStats>,
    /// The service that the cluster represents.
    pub service: Option<Arc<Service>>,
    key: Arc<upstream::ClusterStats>,
}

/// State of one worker thread.
pub struct Worker {
    /// State shared by all workers.
    pub shared: Arc<Shared>,
    /// Network implementation.
    pub net: Rc<dyn Net>,
    /// The worker's listeners.
    pub listeners: Listeners,
    /// Drain signal for all of the worker's connections.
    pub drain: Drain,
    /// Drain signal for the connections of inbound listeners.
    pub inbound_drain: Drain,
    /// Counter of open downstream connections.
    pub connections: Connections,
    /// Istio's metrics.
    pub metrics: Arc<Metrics>,
    /// Access logs.
    pub access_log: Rc<Writer>,
    /// Trace spans that wait for export.
    pub spans: SpanQueue,
    logged: RefCell<Map<&'static str, Instant>>,
    live: RefCell<Arc<LiveConfig>>,
    rng: RefCell<ChaCha8Rng>,
    pools: RefCell<HashMap<PoolKey, PoolEntry, FastHashBuilder>>,
    cluster_telemetry: RefCell<HashMap<usize, ClusterTelemetry, FastHashBuilder>>,
    peers: RefCell<Map<Arc<str>, Arc<Peer>>>,
    extra_services: RefCell<Vec<Arc<Service>>>,
    server_tls_cache: RefCell<Vec<CachedTls<DownstreamTls, tls::ServerTls>>>,
    client_tls_cache: RefCell<Vec<CachedTls<UpstreamTls, rustls::ClientConfig>>>,
    listening: Cell<bool>,
    /// Addresses that failed to bind and are being retried.
    failed_binds: RefCell<Vec<SocketAddr>>,
}

/// Maximum number of cached peer metadata entries. The cache has one entry per peer workload, not per request.
const MAX_PEERS: usize = 4096;
/// Maximum number of destination services that are reported in metric labels although no upstream cluster exists for
/// them. An example is an external host that is known only from a request's authority. Another is the target of a route
/// with a direct response. The limit is low, because these services are searched linearly and each one creates its own
/// metric series.
const MAX_EXTRA_SERVICES: usize = 64;

impl Worker {
    /// Creates a worker. It has no listeners until [`Worker::run`] applies a configuration.
    #[must_use]
    pub fn new(shared: Arc<Shared>, net: Rc<dyn Net>, drain: Drain) -> Rc<Self> {
        shared.worker_started();
        Rc::new(Self {
            connections: Connections(shared.clone()),
            metrics: shared.new_metrics(),
            rng: RefCell::new(ChaCha8Rng::seed_from_u64(shared.seed())),
            live: RefCell::new(shared.live()),
            net,
            listeners: Listeners::default(),
            inbound_drain: drain.child(),
            drain,
            access_log: Rc::new(Writer::default()),
            spans: SpanQueue::default(),
            logged: RefCell::default(),
            pools: RefCell::default(),
            cluster_telemetry: RefCell::default(),
            peers: RefCell::default(),
            extra_services: RefCell::default(),
            server_tls_cache: RefCell::default(),
            client_tls_cache: RefCell::default(),
            listening: Cell::new(false),
            failed_binds: RefCell::default(),
            shared,
        })
    }

    /// Makes `live` the active configuration, and drains the pools that it replaces.
    pub(crate) fn activate(&self, live: &Arc<LiveConfig>) {
        *self.live.borrow_mut() = live.clone();
        self.retire_pools(live);
    }

    /// Reports, once, that the worker has applied a configuration with listeners.
    pub(crate) fn report_listening(&self) {
        if !self.listening.replace(true) {
            self.shared.worker_listening();
        }
    }

    /// Drains the pools of removed hosts, and the pools of clusters whose connection settings have changed.
    fn retire_pools(&self, live: &LiveConfig) {
        let clusters = &live.snapshot().clusters;
        let mut retired = Vec::new();
        self.pools.borrow_mut().retain(|_, entry| {
            let same = clusters.get(&entry.config.name).is_some_and(|now| {
                Arc::ptr_eq(now, &entry.config)
                    || (now.connection == entry.config.connection
                        && now.http == entry.config.http
                        && now.tls == entry.config.tls
                        && now.tls_matches == entry.config.tls_matches)
            });
            let keep = same && !entry.pool.host.is_removed();
            if !keep {
                retired.push(entry.pool.clone());
            }
            keep
        });
        for pool in retired {
            pool.retire();
        }
        let known: Vec<usize> = live
            .in_use()
            .map(|cluster| Arc::as_ptr(&cluster.stats) as usize)
            .collect();
        self.cluster_telemetry
            .borrow_mut()
            .retain(|key, _| known.contains(key));
    }

    /// Removes the empty connection pools.
    pub(crate) fn prune(&self) {
        self.pools.borrow_mut().retain(|_, entry| {
            let keep = !entry.pool.is_empty();
            if !keep {
                entry.pool.retire();
            }
            keep
        });
    }

    /// Returns the active configuration.
    #[must_use]
    pub fn live(&self) -> Arc<LiveConfig> {
        self.live.borrow().clone()
    }

    /// Returns the monotonic time since the proxy started.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.shared.now()
    }

    /// Returns a random `u64`.
    #[must_use]
    pub fn random_u64(&self) -> u64 {
        self.rng.borrow_mut().next_u64()
    }

    /// Calls `operation` with the worker's random number generator.
    pub fn with_rng<T>(&self, operation: impl FnOnce(&mut ChaCha8Rng) -> T) -> T {
        operation(&mut self.rng.borrow_mut())
    }

    /// Allocates a connection ID.
    #[must_use]
    pub fn next_connection(&self) -> u64 {
        self.shared.next_connection()
    }

    /// Rate-limits logging. Returns true if another message on `topic` may be logged.
    pub(crate) fn may_log(&self, topic: &'static str) -> bool {
        let mut logged = self.logged.borrow_mut();
        let now = Instant::now();
        let due = logged
            .get(topic)
            .is_none_or(|last| now >= *last + MIN_LOG_INTERVAL);
        if due {
            logged.insert(topic, now);
        }
        due
    }

    pub(crate) fn listening(&self, address: SocketAddr, bound: bool) {
        tracing::debug!(%address, bound, "listener bind finished");
        let mut failed = self.failed_binds.borrow_mut();
        failed.retain(|failed_address| {
            *failed_address != address && self.listeners.binds(*failed_address)
        });
        failed.extend((!bound).then_some(address));
    }

    /// Returns a configured listener address that the worker failed to bind, if any.
    pub(crate) fn failed_binds(&self) -> Option<SocketAddr> {
        let failed = self.failed_binds.borrow();
        failed
            .iter()
            .copied()
            .find(|address| self.listeners.binds(*address))
    }

    /// Returns the cached telemetry data of a cluster.
    #[must_use]
    pub fn cluster_telemetry(&self, cluster: &ClusterState) -> ClusterTelemetry {
        let key = Arc::as_ptr(&cluster.stats) as usize;
        let mut cache = self.cluster_telemetry.borrow_mut();
        let entry = cache.entry(key).or_insert_with(|| ClusterTelemetry {
            stats: self.shared.registry.cluster(&cluster.config.name),
            service: cluster
                .config
                .services
                .first()
                .map(|(host, name, namespace)| {
                    let text = |part: &Arc<str>| part.to_string();
                    Arc::new(Service {
                        host: text(host),
                        name: text(name),
                        namespace: text(namespace),
                    })
                }),
            key: cluster.stats.clone(),
        });
        debug_assert!(Arc::ptr_eq(&entry.key, &cluster.stats));
        entry.clone()
    }

    /// Returns the destination service labels for metrics of a request that has no upstream cluster. Returns `None` if
    /// both `host` and `name` are empty, or if `MAX_EXTRA_SERVICES` such services are already tracked.
    #[must_use]
    pub fn service(&self, host: &str, name: &str, namespace: &str) -> Option<Arc<Service>> {
        if host.is_empty() && name.is_empty() {
            return None;
        }
        let mut services = self.extra_services.borrow_mut();
        let known = services.iter().find(|service| {
            service.host == host && service.name == name && service.namespace == namespace
        });
        if let Some(service) = known {
            return Some(service.clone());
        }
        if services.len() >= MAX_EXTRA_SERVICES {
            return None;
        }
        let service = Arc::new(Service {
            host: host.to_owned(),
            name: name.to_owned(),
            namespace: namespace.to_owned(),
        });
        services.push(service.clone());
        Some(service)
    }

    /// Returns the parsed workload for a peer metadata string, using a cache.
    #[must_use]
    pub fn peer(&self, text: &str) -> Arc<Peer> {
        let mut peers = self.peers.borrow_mut();
        if let Some(existing) = peers.get(text) {
            return existing.clone();
        }
        let created = Arc::new(Peer::parse(text));
        if peers.len() < MAX_PEERS {
            peers.insert(Arc::from(text), created.clone());
        }
        created
    }

    /// Returns the connection pool for a host and request type, creating it if needed.
    ///
    /// # Errors
    /// Fails if the TLS configuration cannot be built, or if the circuit breaker allows no further pool.
    pub fn pool(
        &self,
        cluster: &Arc<ClusterState>,
        host: &Arc<Host>,
        priority: Priority,
        http2: Option<bool>,
        client: Option<ConnectionAddresses>,
        authority: Option<&str>,
    ) -> Result<Rc<HostPool>, CreatePoolError> {
        let config = &cluster.config;
        let source = client.and_then(|client| match config.connection.bind {
            // With the PROXY protocol, each client connection needs its own upstream connections, because the PROXY
            // header identifies one client connection.
            _ if config.connection.proxy_protocol.is_some() => Some(client.peer),
            UpstreamBind::Downstream => Some(SocketAddr::new(client.peer.ip(), 0)),
            UpstreamBind::Any | UpstreamBind::Address(_) => None,
        });
        let server_name = match tls_context(config, host) {
            Some(tls) if tls.auto_sni || config.http.auto_sni => {
                authority.map(|name| Arc::from(hostname(name)))
            }
            _ => None,
        };

        let key = PoolKey {
            host: Arc::as_ptr(host) as usize,
            address: host.address,
            high: priority == Priority::High,
            http2,
            source,
            server_name: server_name.clone(),
        };
        let secrets = self.shared.secrets_generation();
        let protocols: &[&str] = match http2 {
            Some(true) => &["h2"],
            Some(false) => &["http/1.1"],
            None => &["h2", "http/1.1"],
        };
        let server_name = server_name.as_deref();
        let dialer = || self.dialer(cluster, host, client, http2, protocols, server_name);
        if let Some(entry) = self.pools.borrow().get(&key) {
            // If the TLS secrets have changed, rebuild the pool's TLS settings, so that new connections use the rotated
            // certificate.
            if entry.secrets.get() != secrets && entry.pool.dialer().tls.is_some() {
                entry.pool.set_dialer(dialer()?);
                entry.secrets.set(secrets);
            }
            return Ok(entry.pool.clone());
        }

        let dialer = dialer()?;
        let permit = self.acquire_pool_permit(cluster, priority)?;
        let stats = self.cluster_telemetry(cluster).stats;
        let pool = HostPool::new(
            cluster.clone(),
            host.clone(),
            priority,
            dialer,
            stats,
            http2,
        );
        self.pools.borrow_mut().insert(
            key,
            PoolEntry {
                pool: pool.clone(),
                config: config.clone(),
                secrets: Cell::new(secrets),
                _permit: permit,
            },
        );
        Ok(pool)
    }

    /// Counts a new pool against `max_connection_pools`. At the limit, closes idle pools of this worker to make room.
    fn acquire_pool_permit(
        &self,
        cluster: &ClusterState,
        priority: Priority,
    ) -> Result<Permit, CreatePoolError> {
        let is_replaceable = |key: &PoolKey, entry: &PoolEntry| {
            key.high == (priority == Priority::High)
                && entry.config.name == cluster.config.name
                && entry.pool.is_idle()
        };
        loop {
            if let Some(permit) = cluster.breaker.try_acquire(priority, Resource::Pools) {
                return Ok(permit);
            }
            // Choose by address, because the order of the map differs between runs.
            let mut pools = self.pools.borrow_mut();
            let idle = pools
                .iter()
                .filter(|(key, entry)| is_replaceable(key, entry));
            let first = idle.min_by_key(|(_, entry)| entry.pool.dialer().address);
            let key = first.map(|(key, _)| key.clone());
            let Some(entry) = key.and_then(|key| pools.remove(&key)) else {
                upstream::ClusterStats::inc(&cluster.stats.upstream_cx_pool_overflow);
                return Err(CreatePoolError::Overflow);
            };
            entry.pool.retire();
        }
    }

    /// Builds the connection settings for a host.
    ///
    /// # Errors
    /// Fails if the TLS configuration cannot be built.
    pub fn dialer(
        &self,
        cluster: &ClusterState,
        host: &Host,
        client: Option<ConnectionAddresses>,
        http2: Option<bool>,
        protocols: &[&str],
        server_name: Option<&str>,
    ) -> Result<Dialer, TlsError> {
        let config = &cluster.config;
        let tls = match tls_context(config, host) {
            None => None,
            Some(tls) => {
                // If the SNI was taken from the request, the server's certificate must be valid for that name.
                let verify_sni = config.http.auto_san_validation && server_name.is_some();
                let session = self.client_tls(tls, http2, protocols, verify_sni)?;
                let name = tls::server_name(server_name.or(tls.sni.as_deref()), host.address.ip())?;
                Some((tokio_rustls::TlsConnector::from(session), name))
            }
        };
        Ok(Dialer {
            net: self.net.clone(),
            address: host.address,
            source: match config.connection.bind {
                UpstreamBind::Any => None,
                UpstreamBind::Address(address) => Some(SocketAddr::new(address, 0)),
                UpstreamBind::Downstream => {
                    client.map(|client| SocketAddr::new(client.peer.ip(), 0))
                }
            },
            is_mesh: tls_context(config, host).is_some_and(|context| tls::is_mesh(context)),
            identity: tls.as_ref().and_then(|_| expected_identity(config, host)),
            tls,
            timeout: config.connection.connect_timeout,
            keepalive: config.connection.keepalive,
            proxy_header: config
                .connection
                .proxy_protocol
                .map(|version| proxy_protocol::header(version, client)),
        })
    }

    fn client_tls(
        &self,
        tls: &Arc<UpstreamTls>,
        protocol: Option<bool>,
        protocols: &[&str],
        verify_sni: bool,
    ) -> Result<Arc<rustls::ClientConfig>, TlsError> {
        let (generation, secrets) = self.shared.secrets();
        let mut cache = self.client_tls_cache.borrow_mut();
        cache.retain(|one| one.secrets == generation);
        if let Some(one) = cache.iter().find(|one| {
            Arc::ptr_eq(&one.context, tls)
                && one.protocol == protocol
                && one.verify_sni == verify_sni
        }) {
            return Ok(one.config.clone());
        }
        let created = tls::client(tls, &secrets, protocols, verify_sni)?;
        if cache.len() >= MAX_TLS_CONFIGS {
            cache.remove(0);
        }
        cache.push(CachedTls {
            context: tls.clone(),
            protocol,
            verify_sni,
            secrets: generation,
            config: created.clone(),
        });
        Ok(created)
    }

    /// Returns the cached TLS configuration of a filter chain, building it if needed.
    ///
    /// # Errors
    /// Fails if a secret is missing or invalid.
    pub fn server_tls(&self, tls: &Arc<DownstreamTls>) -> Result<Arc<tls::ServerTls>, TlsError> {
        let (generation, secrets) = self.shared.secrets();
        let mut cache = self.server_tls_cache.borrow_mut();
        cache.retain(|one| one.secrets == generation);
        if let Some(one) = cache.iter().find(|one| Arc::ptr_eq(&one.context, tls)) {
            return Ok(one.config.clone());
        }
        let created = tls::server(tls, &secrets)?;
        if cache.len() >= MAX_TLS_CONFIGS {
            cache.remove(0);
        }
        cache.push(CachedTls {
            context: tls.clone(),
            protocol: None,
            verify_sni: false,
            secrets: generation,
            config: created.clone(),
        });
        Ok(created)
    }

    /// Logs a connection that matches no filter chain.
    pub(crate) fn no_filter_chain(
        &self,
        active: &ActiveListener,
        peer: SocketAddr,
        destination: SocketAddr,
        inspection: &Inspection,
    ) {
        self.access_log.log(
            &active.listener.access_logs,
            &StreamInfo {
                flags: Flags::NO_ROUTE_FOUND,
                response_code: Some(0),
                response_code_details: Some("filter_chain_not_found"),
                start_unix_nanos: self.shared.unix_nanos(Instant::now()),
                downstream_remote_address: Some(peer),
                downstream_direct_remote_address: Some(peer),
                downstream_local_address: Some(destination),
                requested_server_name: inspection.server_name.as_deref(),
                ..StreamInfo::default()
            },
        );
    }
}

/// Returns the TLS settings for connecting to `host`, or `None` for plaintext. The settings come from the first of the
/// cluster's `transport_socket_matches` whose labels the host has. If none matches, the cluster's default TLS settings
/// apply.
fn tls_context<'a>(config: &'a Cluster, host: &Host) -> Option<&'a Arc<UpstreamTls>> {
    for one in &config.tls_matches {
        let present = &host.labels.transport;
        if one.labels.iter().all(|label| present.contains(label)) {
            return one.tls.as_ref();
        }
    }
    config.tls.as_ref()
}

/// Returns the SPIFFE ID that an upstream host's certificate must contain, taken from the host's endpoint metadata.
/// Returns `None` if the metadata has no identity, or if the cluster does not choose TLS per endpoint
/// (`transport_socket_matches`).
pub(crate) fn expected_identity(config: &Cluster, host: &Host) -> Option<Arc<str>> {
    let metadata = &host.labels.transport;
    let metadata = metadata.iter().find(|(key, _)| **key == *IDENTITY)?;
    (!config.tls_matches.is_empty()).then(|| metadata.1.clone())
}

/// Strips the port from an authority.
fn hostname(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    }
}
