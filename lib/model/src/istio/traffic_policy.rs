//! DestinationRule traffic policies: load balancing, connection pools, outlier detection and TLS.

use std::collections::BTreeMap;

use super::{Duration, PortSelector};

message! {
    pub struct TrafficPolicy {
        pub load_balancer: Option<LoadBalancerSettings>,
        pub connection_pool: Option<ConnectionPoolSettings>,
        pub outlier_detection: Option<OutlierDetection>,
        pub tls: Option<ClientTlsSettings>,
        /// Per-port settings. A port listed here inherits nothing from the destination-level settings.
        pub port_level_settings: Vec<PortTrafficPolicy>,
        pub tunnel: Option<TunnelSettings>,
        pub proxy_protocol: Option<ProxyProtocol>,
        pub retry_budget: Option<RetryBudget>,
    }

    pub struct PortTrafficPolicy {
        pub port: Option<PortSelector>,
        pub load_balancer: Option<LoadBalancerSettings>,
        pub connection_pool: Option<ConnectionPoolSettings>,
        pub outlier_detection: Option<OutlierDetection>,
        pub tls: Option<ClientTlsSettings>,
    }

    pub struct TunnelSettings {
        /// `CONNECT` (the default) or `POST`.
        pub protocol: String,
        pub target_host: String,
        pub target_port: u32,
    }

    pub struct ProxyProtocol {
        pub version: ProxyProtocolVersion,
    }

    pub struct RetryBudget {
        /// The limit on concurrent retries, as a percentage of active requests. Defaults to 20.
        pub percent: Option<f64>,
        /// Concurrent retries that are allowed regardless of `percent`. Zero means 3.
        pub min_retry_concurrency: u32,
        pub budget_interval: Option<Duration>,
    }

    pub struct LoadBalancerSettings {
        pub simple: Option<SimpleLb>,
        pub consistent_hash: Option<ConsistentHash>,
        pub locality_lb_setting: Option<LocalityLbSetting>,
        pub zone_aware_lb_setting: Option<ZoneAwareLbSetting>,
        pub warmup: Option<Warmup>,
    }

    /// Settings for consistent hash load balancing. They specify one hash key: a header, a cookie, the source IP or a
    /// query parameter. At most one algorithm, `ring_hash` or `maglev`, is set. The default is ring hash.
    pub struct ConsistentHash {
        pub http_header_name: Option<String>,
        pub http_cookie: Option<HttpCookie>,
        pub use_source_ip: Option<bool>,
        pub http_query_parameter_name: Option<String>,
        pub ring_hash: Option<RingHash>,
        pub maglev: Option<Maglev>,
    }

    pub struct RingHash {
        /// The minimum number of ring entries. Zero means 1,024.
        #[serde(deserialize_with = "crate::istio::traffic_policy::number")]
        pub minimum_ring_size: u64,
    }

    pub struct Maglev {
        /// The size of the Maglev lookup table. Zero means 65,537.
        #[serde(deserialize_with = "crate::istio::traffic_policy::number")]
        pub table_size: u64,
    }

    pub struct HttpCookie {
        pub name: String,
        pub path: String,
        /// If set, even to zero, the proxy generates the cookie for requests that lack it.
        pub ttl: Option<Duration>,
        pub attributes: Vec<CookieAttribute>,
    }

    pub struct CookieAttribute {
        pub name: String,
        pub value: String,
    }

    /// Slow start: gradually increases a new endpoint's share of traffic.
    pub struct Warmup {
        pub duration: Option<Duration>,
        /// The initial weight, as a percentage of the full weight. Defaults to 10.
        pub minimum_percent: Option<f64>,
        /// The shape of the ramp-up. Defaults to 1, which is linear.
        pub aggression: Option<f64>,
    }

    pub struct LocalityLbSetting {
        pub distribute: Vec<LocalityDistribute>,
        pub failover: Vec<LocalityFailover>,
        pub failover_priority: Vec<String>,
        pub enabled: Option<bool>,
    }

    pub struct ZoneAwareLbSetting {
        pub enabled: Option<bool>,
        pub failover: Vec<LocalityFailover>,
        pub failover_priority: Vec<String>,
        pub min_cluster_size: Option<u64>,
    }

    pub struct LocalityDistribute {
        /// The source locality as `region/zone/subzone`. `*` matches one segment, or all remaining segments if it comes
        /// last.
        pub from: String,
        /// Percentages by destination locality, which sum to 100.
        pub to: BTreeMap<String, u32>,
    }

    pub struct LocalityFailover {
        pub from: String,
        pub to: String,
    }

    pub struct ConnectionPoolSettings {
        pub tcp: Option<TcpSettings>,
        pub http: Option<HttpSettings>,
    }

    /// TCP connection pool settings. A limit of zero means Istio's default, 2^32−1.
    pub struct TcpSettings {
        pub max_connections: i32,
        /// Defaults to 10 s.
        pub connect_timeout: Option<Duration>,
        pub tcp_keepalive: Option<TcpKeepalive>,
        pub max_connection_duration: Option<Duration>,
        pub idle_timeout: Option<Duration>,
    }

    pub struct TcpKeepalive {
        pub probes: u32,
        pub time: Option<Duration>,
        pub interval: Option<Duration>,
    }

    /// HTTP connection pool settings of a DestinationRule. A limit of zero selects Istio's default, which is 2^32−1.
    /// The exception is `max_requests_per_connection`, for which zero means unlimited.
    pub struct HttpSettings {
        pub http1_max_pending_requests: i32,
        pub http2_max_requests: i32,
        pub max_requests_per_connection: i32,
        pub max_retries: i32,
        pub idle_timeout: Option<Duration>,
        pub h2_upgrade_policy: H2UpgradePolicy,
        pub use_client_protocol: bool,
        pub max_concurrent_streams: i32,
        pub http2_keep_alive: Option<ConnectionKeepalive>,
    }

    pub struct ConnectionKeepalive {
        pub interval: Option<Duration>,
        pub timeout: Option<Duration>,
    }

    pub struct OutlierDetection {
        pub split_external_local_origin_errors: bool,
        pub consecutive_local_origin_failures: Option<u32>,
        pub consecutive_gateway_errors: Option<u32>,
        /// Defaults to 5. Zero disables ejection on 5xx errors.
        pub consecutive_5xx_errors: Option<u32>,
        /// The time between ejection sweeps. Defaults to 10 s.
        pub interval: Option<Duration>,
        /// How long an unhealthy endpoint is ejected from load balancing the first time. Defaults to 30 s.
        pub base_ejection_time: Option<Duration>,
        /// Maximum percentage of a service's endpoints that outlier detection can eject. Zero selects the default of 10
        /// %.
        pub max_ejection_percent: i32,
        pub min_health_percent: i32,
        pub outlier_detection_http_error_codes: Vec<u32>,
    }

    pub struct ClientTlsSettings {
        pub mode: ClientTlsMode,
        pub client_certificate: String,
        pub private_key: String,
        pub ca_certificates: String,
        pub credential_name: String,
        pub subject_alt_names: Vec<String>,
        pub sni: String,
        pub insecure_skip_verify: Option<bool>,
        pub ca_crl: String,
    }
}

choice! {
    pub enum ProxyProtocolVersion {
        V1 = "V1",
        V2 = "V2",
    }

    pub enum SimpleLb {
        /// Same as `LeastRequest`.
        Unspecified = "UNSPECIFIED",
        Random = "RANDOM",
        Passthrough = "PASSTHROUGH",
        RoundRobin = "ROUND_ROBIN",
        LeastRequest = "LEAST_REQUEST",
    }

    pub enum H2UpgradePolicy {
        Default = "DEFAULT",
        DoNotUpgrade = "DO_NOT_UPGRADE",
        Upgrade = "UPGRADE",
    }

    pub enum ClientTlsMode {
        Disable = "DISABLE",
        Simple = "SIMPLE",
        Mutual = "MUTUAL",
        IstioMutual = "ISTIO_MUTUAL",
    }
}

/// Deserializes a 64-bit integer, which protobuf JSON may encode as a string.
fn number<'de, D: serde::Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    #[derive(serde::Deserialize)]
    #[serde(untagged)]
    enum Either {
        Number(u64),
        Text(String),
    }
    match <Either as serde::Deserialize>::deserialize(input)? {
        Either::Number(number) => Ok(number),
        Either::Text(text) => text.parse().map_err(serde::de::Error::custom),
    }
}
