//! Envoy-compatible statistics. Each cluster or connection manager has one set of atomics that all workers share.
//! Contention is low because sidecars have only one or two workers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use trireme_proxy_core::circuit_breaker::Resource;
use trireme_proxy_core::config::Priority;
use trireme_proxy_core::outlier_detection::Detector;
use trireme_proxy_core::rbac::ShadowResult;
use trireme_sync::lock;

use crate::shared::Shared;

macro_rules! statistics {
    ($(#[$meta:meta])* $set:ident, $kind:ident { $($name:ident = $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind { $(#[doc = $text] $name,)* }

        impl $kind {
            /// Every statistic with its Envoy name.
            pub const ALL: &'static [($kind, &'static str)] = &[$(($kind::$name, $text),)*];
        }

        /// One set of counters and gauges, with a value for each statistic.
        #[derive(Debug)]
        pub struct $set { values: Vec<AtomicU64>, codes: Codes }

        impl Default for $set {
            fn default() -> Self {
                Self { values: $kind::ALL.iter().map(|_| AtomicU64::new(0)).collect(), codes: Codes::default() }
            }
        }

        impl $set {
            /// Increments a statistic.
            pub fn add(&self, which: $kind) {
                self.add_many(which, 1);
            }

            /// Adds `count` to a statistic.
            pub fn add_many(&self, which: $kind, count: u64) {
                self.values[which as usize].fetch_add(count, Ordering::Relaxed);
            }

            /// Decrements a gauge.
            pub fn remove(&self, which: $kind) {
                let _ = self.values[which as usize].try_update(
                    Ordering::Relaxed, Ordering::Relaxed, |value| Some(value.saturating_sub(1)));
            }

            /// Sets a gauge.
            pub fn set(&self, which: $kind, value: u64) {
                self.values[which as usize].store(value, Ordering::Relaxed);
            }

            /// Returns the current value of a statistic.
            #[must_use]
            pub fn get(&self, which: $kind) -> u64 {
                self.values[which as usize].load(Ordering::Relaxed)
            }

            /// Returns the counters by response status.
            #[must_use]
            pub fn codes(&self) -> &Codes {
                &self.codes
            }

            /// Writes the statistics in the format of Envoy's `/stats`.
            pub fn write(&self, prefix: &str, out: &mut String) {
                for (which, name) in $kind::ALL {
                    let _ = writeln!(out, "{prefix}.{name}: {}", self.get(*which));
                }
            }
        }
    };
}

/// Counters for the response statuses 100 to 599.
#[derive(Debug)]
pub struct Codes(Mutex<BTreeMap<u16, u64>>);

impl Default for Codes {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl Codes {
    /// Counts one response.
    pub fn add(&self, code: u16) {
        // Ignore invalid statuses from a peer, so that the map has at most 500 entries.
        if (100..600).contains(&code) {
            *lock(&self.0).entry(code).or_insert(0) += 1;
        }
    }

    /// Returns every status seen so far with its count.
    #[must_use]
    pub fn all(&self) -> Vec<(u16, u64)> {
        let codes = lock(&self.0);
        codes.iter().map(|(code, count)| (*code, *count)).collect()
    }

    fn write(&self, prefix: &str, out: &mut String) {
        let mut classes = [0_u64; 6];
        for (code, count) in self.all() {
            let _ = writeln!(out, "{prefix}_{code}: {count}");
            classes[usize::from(code / 100)] += count;
        }
        for (class, count) in classes
            .iter()
            .enumerate()
            .skip(1)
            .filter(|(_, count)| **count > 0)
        {
            let _ = writeln!(out, "{prefix}_{class}xx: {count}");
        }
    }
}

statistics!(
    /// Per-cluster connection statistics that this crate tracks in addition to the counters in `trireme_proxy_core`.
    /// Each name is the part of Envoy's stat name that follows `cluster.NAME.`.
    ClusterStats, ClusterStat {
        ConnectionActive = "upstream_cx_active",
        ConnectionHttp1Total = "upstream_cx_http1_total",
        ConnectionHttp2Total = "upstream_cx_http2_total",
        ConnectionIdleTimeout = "upstream_cx_idle_timeout",
        ConnectionDestroy = "upstream_cx_destroy",
        ConnectionMaxRequests = "upstream_cx_max_requests",
        ReceivedBytes = "upstream_cx_rx_bytes_total",
        SentBytes = "upstream_cx_tx_bytes_total",
    }
);

statistics!(
    /// HTTP connection manager statistics. Each name is the part of Envoy's stat name that follows `http.PREFIX.`.
    HttpStats, HttpStat {
        ConnectionTotal = "downstream_cx_total",
        ConnectionActive = "downstream_cx_active",
        ConnectionHttp1Total = "downstream_cx_http1_total",
        ConnectionHttp2Total = "downstream_cx_http2_total",
        ConnectionSslTotal = "downstream_cx_ssl_total",
        ConnectionProtocolError = "downstream_cx_protocol_error",
        ConnectionIdleTimeout = "downstream_cx_idle_timeout",
        RequestTotal = "downstream_rq_total",
        RequestActive = "downstream_rq_active",
        RequestHttp1Total = "downstream_rq_http1_total",
        RequestHttp2Total = "downstream_rq_http2_total",
        RequestCompleted = "downstream_rq_completed",
        RequestReceivedReset = "downstream_rq_rx_reset",
        RequestTooLarge = "downstream_rq_too_large",
        NoRoute = "no_route",
        NoCluster = "no_cluster",
        RulesAllowed = "rbac.allowed",
        RulesDenied = "rbac.denied",
        TokensAllowed = "jwt_authn.allowed",
        TokensDenied = "jwt_authn.denied",
        AuthorizerOk = "ext_authz.ok",
        AuthorizerDenied = "ext_authz.denied",
        AuthorizerError = "ext_authz.error",
    }
);

statistics!(
    /// TCP proxy statistics. Each name is the part of Envoy's stat name that follows `tcp.PREFIX.`.
    TcpStats, TcpStat {
        ConnectionTotal = "downstream_cx_total",
        NoRoute = "downstream_cx_no_route",
        ReceivedBytes = "downstream_cx_rx_bytes_total",
        SentBytes = "downstream_cx_tx_bytes_total",
        IdleTimeout = "idle_timeout",
    }
);

/// Registry of all statistics, by name.
#[derive(Debug, Default)]
pub struct Registry {
    clusters: Mutex<BTreeMap<Arc<str>, Arc<ClusterStats>>>,
    http: Mutex<BTreeMap<Arc<str>, Arc<HttpStats>>>,
    tcp: Mutex<BTreeMap<Arc<str>, Arc<TcpStats>>>,
    dry_runs: Mutex<BTreeMap<DryRunStat, u64>>,
}

/// Key of an RBAC dry-run (shadow rules) counter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DryRunStat {
    /// The filter type: `http` or `tcp`.
    pub kind: &'static str,
    /// Stat prefix of the connection manager or TCP proxy.
    pub stat_prefix: Arc<str>,
    /// The stat prefix configured for the dry-run (shadow) RBAC rules that produced the result.
    pub prefix: Arc<str>,
    /// The dry run's result: `allowed` or `denied`.
    pub result: &'static str,
}

fn get_or_create<T: Default>(map: &Mutex<BTreeMap<Arc<str>, Arc<T>>>, name: &str) -> Arc<T> {
    let mut map = lock(map);
    if let Some(found) = map.get(name) {
        return found.clone();
    }
    let created = Arc::new(T::default());
    map.insert(Arc::from(name), created.clone());
    created
}

fn sorted_entries<T>(map: &Mutex<BTreeMap<Arc<str>, Arc<T>>>) -> Vec<(Arc<str>, Arc<T>)> {
    let map = lock(map);
    map.iter()
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

impl Registry {
    /// Returns the statistics of a cluster, creating them if needed.
    #[must_use]
    pub fn cluster(&self, name: &str) -> Arc<ClusterStats> {
        get_or_create(&self.clusters, name)
    }

    /// Returns the statistics of an HTTP connection manager, creating them if needed.
    #[must_use]
    pub fn http(&self, prefix: &str) -> Arc<HttpStats> {
        get_or_create(&self.http, prefix)
    }

    /// Returns the statistics of a TCP proxy, creating them if needed.
    #[must_use]
    pub fn tcp(&self, prefix: &str) -> Arc<TcpStats> {
        get_or_create(&self.tcp, prefix)
    }

    /// Counts the result of an RBAC dry run.
    pub fn record_dry_run(
        &self,
        kind: &'static str,
        stat_prefix: &Arc<str>,
        shadow_result: &ShadowResult,
    ) {
        let stat = DryRunStat {
            kind,
            stat_prefix: stat_prefix.clone(),
            prefix: shadow_result.prefix.clone(),
            result: shadow_result.result(),
        };
        *lock(&self.dry_runs).entry(stat).or_default() += 1;
    }

    /// Returns all dry-run counters.
    #[must_use]
    pub fn dry_runs(&self) -> BTreeMap<DryRunStat, u64> {
        lock(&self.dry_runs).clone()
    }

    /// Returns the statistics of all clusters.
    #[must_use]
    pub fn clusters(&self) -> Vec<(Arc<str>, Arc<ClusterStats>)> {
        sorted_entries(&self.clusters)
    }

    /// Removes the statistics of deleted clusters.
    pub fn retain_clusters(&self, keep: impl Fn(&str) -> bool) {
        lock(&self.clusters).retain(|name, _| keep(name));
    }
}

/// Writes all statistics, unsorted, in the format of Envoy's `/stats`.
pub fn write(shared: &Shared, out: &mut String) {
    let live = shared.live();
    for cluster in live.in_use() {
        let name = cluster
            .config
            .alt_stat_name
            .as_ref()
            .unwrap_or(&cluster.config.name);
        let prefix = format!("cluster.{name}");

        // Skip the counters for status classes, such as `upstream_rq_2xx`. They are written a few lines below, together
        // with the counters for individual statuses.
        for (counter, value) in cluster
            .stats
            .iter()
            .filter(|(counter, _)| !counter.ends_with("xx"))
        {
            let _ = writeln!(out, "{prefix}.{counter}: {value}");
        }

        let runtime_stats = shared.registry.cluster(&cluster.config.name);
        runtime_stats.write(&prefix, out);
        runtime_stats
            .codes()
            .write(&format!("{prefix}.upstream_rq"), out);

        let healthy = cluster
            .members
            .iter()
            .filter(|host| host.is_healthy())
            .count();
        let degraded = cluster
            .members
            .iter()
            .filter(|host| host.is_degraded())
            .count();
        let _ = writeln!(out, "{prefix}.membership_total: {}", cluster.members.len());
        let _ = writeln!(out, "{prefix}.membership_healthy: {healthy}");
        let _ = writeln!(out, "{prefix}.membership_degraded: {degraded}");
        for (priority, priority_name) in [(Priority::Default, "default"), (Priority::High, "high")]
        {
            let breaker = &cluster.breaker;
            for (resource, gauge) in [
                (Resource::Connections, "cx_open"),
                (Resource::Pools, "cx_pool_open"),
                (Resource::Pending, "rq_pending_open"),
                (Resource::Requests, "rq_open"),
                (Resource::Retries, "rq_retry_open"),
            ] {
                let open = breaker.is_open(priority, resource);
                let _ = writeln!(
                    out,
                    "{prefix}.circuit_breakers.{priority_name}.{gauge}: {}",
                    u8::from(open)
                );
            }
        }

        let now = |resource| {
            u64::from(cluster.breaker.current(Priority::Default, resource))
                + u64::from(cluster.breaker.current(Priority::High, resource))
        };
        let _ = writeln!(
            out,
            "{prefix}.upstream_rq_active: {}",
            now(Resource::Requests)
        );
        let _ = writeln!(
            out,
            "{prefix}.upstream_rq_pending_active: {}",
            now(Resource::Pending)
        );
        if let Some(detector) = cluster.detector() {
            outlier(&prefix, detector, out);
        }
    }

    for (name, stats) in sorted_entries(&shared.registry.http) {
        let prefix = format!("http.{name}");
        stats.write(&prefix, out);
        stats.codes().write(&format!("{prefix}.downstream_rq"), out);
    }

    for (
        DryRunStat {
            kind,
            stat_prefix,
            prefix,
            result,
        },
        count,
    ) in shared.registry.dry_runs()
    {
        let dot = if prefix.is_empty() { "" } else { "." };
        let _ = writeln!(
            out,
            "{kind}.{stat_prefix}.rbac.{prefix}{dot}shadow_{result}: {count}"
        );
    }

    for (name, stats) in sorted_entries(&shared.registry.tcp) {
        stats.write(&format!("tcp.{name}"), out);
    }
}

fn outlier(prefix: &str, detector: &Detector, out: &mut String) {
    let counters = &detector.counters;
    let _ = writeln!(
        out,
        "{prefix}.outlier_detection.ejections_active: {}",
        detector.ejected()
    );
    for (name, value) in counters.iter() {
        let _ = writeln!(out, "{prefix}.outlier_detection.{name}: {value}");
    }
}
