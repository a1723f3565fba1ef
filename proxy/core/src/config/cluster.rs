//! Cluster configuration: service discovery, load balancing, circuit breakers, outlier detection and upstream protocol
//! options.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use trireme_http_types::Http2Options;

use super::endpoint::Endpoints;
use super::origin::Origin;
use super::tls::UpstreamTls;

/// The service discovery type of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKind {
    /// The hosts are listed in the configuration.
    Static,
    /// The hosts come from the endpoint discovery service (EDS).
    Eds,
    /// Every resolved address of each DNS name is a host.
    StrictDns,
    /// The DNS name is treated as one logical host. New connections use the first address from the most recent DNS
    /// lookup.
    LogicalDns,
    /// The host is the original destination of the downstream connection.
    OriginalDst,
}

/// The IP families that DNS lookups request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DnsFamily {
    /// IPv6, falling back to IPv4 (Envoy's default).
    #[default]
    Auto,
    /// IPv4 only.
    V4Only,
    /// IPv6 only.
    V6Only,
    /// IPv4, falling back to IPv6.
    V4Preferred,
    /// Both IPv4 and IPv6.
    All,
}

/// DNS resolution options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsOptions {
    /// Interval between lookups. Envoy's default is 5 s.
    pub refresh_rate: Duration,
    /// Whether record TTLs are used instead of `refresh_rate`.
    pub respect_ttl: bool,
    /// The IP families to look up.
    pub family: DnsFamily,
    /// Envoy's `wait_for_warm_on_init`: whether initialization waits for the first DNS resolution of this cluster.
    pub wait_for_warm_on_init: bool,
}

impl Default for DnsOptions {
    fn default() -> DnsOptions {
        DnsOptions {
            refresh_rate: Duration::from_secs(5),
            respect_ttl: false,
            family: DnsFamily::Auto,
            wait_for_warm_on_init: true,
        }
    }
}

/// Slow start settings, which ramp up the traffic to new hosts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SlowStart {
    /// Duration of the ramp-up after a host is added.
    pub window: Duration,
    /// Shape of the ramp-up curve. 1 is linear.
    pub aggression: f64,
    /// Lower bound for a host's weight during slow start, as a percentage of its full weight. Envoy's default is 10.
    pub min_weight_percent: f64,
}

/// The hash function of a hash ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HashFunction {
    /// xxHash64 with seed 0.
    #[default]
    XxHash,
    /// MurmurHash2 as in libstdc++.
    MurmurHash2,
}

/// Settings of the least request load balancer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LeastRequest {
    /// Number of random hosts to compare. Envoy's default is 2.
    pub choice_count: u32,
    /// The exponent in the least request weight formula, `weight / (active requests + 1)^bias`. Larger values penalize
    /// busy hosts more. Envoy's default is 1.
    pub active_request_bias: f64,
    /// Slow start settings, if enabled.
    pub slow_start: Option<SlowStart>,
    /// Whether all hosts are compared instead of `choice_count` random ones.
    pub full_scan: bool,
}

impl Default for LeastRequest {
    fn default() -> LeastRequest {
        LeastRequest {
            choice_count: 2,
            active_request_bias: 1.0,
            slow_start: None,
            full_scan: false,
        }
    }
}

/// Settings of the ring hash load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingHash {
    /// Minimum number of ring entries. Envoy's default is 1,024.
    pub minimum_ring_size: u64,
    /// Maximum number of ring entries. Envoy's default is 8 Mi.
    pub maximum_ring_size: u64,
    /// The hash function that places hosts on the ring.
    pub hash_function: HashFunction,
}

impl Default for RingHash {
    fn default() -> RingHash {
        RingHash {
            minimum_ring_size: 1024,
            maximum_ring_size: 8 * 1024 * 1024,
            hash_function: HashFunction::XxHash,
        }
    }
}

/// Settings of the Maglev load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Maglev {
    /// Number of table entries, which must be prime. Envoy's default is 65,537.
    pub table_size: u64,
}

impl Default for Maglev {
    fn default() -> Maglev {
        Maglev { table_size: 65_537 }
    }
}

/// The load balancing policy of a cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LbPolicy {
    /// Weighted round robin.
    RoundRobin {
        /// Slow start settings, if enabled.
        slow_start: Option<SlowStart>,
    },
    /// Selects the host with the fewest active requests among a few randomly chosen hosts.
    LeastRequest(LeastRequest),
    /// Selects a random host.
    Random,
    /// Consistent hashing with a hash ring.
    RingHash(RingHash),
    /// Consistent hashing with a Maglev table.
    Maglev(Maglev),
    /// There is no separate load balancing policy, because the cluster type itself determines the host. For example, an
    /// original destination cluster uses the connection's original destination.
    ClusterProvided,
}

/// The panic threshold. If the percentage of healthy hosts falls below it, the load balancer uses all hosts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PanicThreshold {
    /// The threshold in percent. As in Envoy, it is truncated to an integer for comparison. Zero disables panic mode.
    pub percent: f64,
}

impl Default for PanicThreshold {
    fn default() -> PanicThreshold {
        PanicThreshold { percent: 50.0 }
    }
}

/// The way in which the localities of hosts affect load balancing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalityLb {
    /// Localities are ignored: the hosts of a priority form one list.
    #[default]
    None,
    /// Traffic is distributed by locality weight.
    Weighted,
    /// Envoy's zone-aware routing. This proxy accepts the setting but ignores localities, as with `LocalityLb::None`.
    /// The control plane expresses locality preferences through priority levels instead.
    ZoneAware,
}

/// The load balancer settings that apply to every load balancing policy, corresponding to Envoy's `CommonLbConfig`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CommonLb {
    /// The percentage of healthy hosts below which the load balancer enters panic mode and uses unhealthy hosts too.
    pub panic_threshold: PanicThreshold,
    /// Whether requests fail in panic mode instead of being sent to all hosts.
    pub fail_traffic_on_panic: bool,
    /// How localities affect load balancing.
    pub locality: LocalityLb,
    /// Whether the connections to a host are closed when the host's health changes.
    pub close_connections_on_host_set_change: bool,
    /// Whether the ring hash and Maglev load balancers use a host's hostname as its hash key, instead of its address.
    pub use_hostname_for_hashing: bool,
}

/// Settings of Envoy's subset load balancer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SubsetLb {
    /// The sets of label keys that define subsets.
    pub selectors: Vec<SubsetSelector>,
    /// The policy for requests whose labels are missing or match no subset.
    pub fallback: SubsetFallback,
    /// The labels of the hosts that receive a request when no subset matches and the fallback policy is
    /// `DefaultSubset`. They are sorted by key.
    pub default_subset: Vec<(Arc<str>, Arc<str>)>,
    /// Whether to select any host of the cluster if the fallback policy yields no host.
    pub panic_mode_any: bool,
}

/// A set of endpoint label keys for subset load balancing. The hosts that have the same values for these keys form one
/// subset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubsetSelector {
    /// The label keys, sorted.
    pub keys: Vec<Arc<str>>,
    /// The fallback policy for a request that has this selector's label keys but matches no subset. `None` uses the
    /// cluster-wide fallback policy.
    pub fallback: Option<SubsetFallback>,
}

/// The fallback policy for requests that match no subset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SubsetFallback {
    /// No host is selected, so the request fails.
    #[default]
    NoFallback,
    /// Any host of the cluster is selected.
    AnyEndpoint,
    /// A host of the default subset is selected.
    DefaultSubset,
}

/// The circuit breaker thresholds of one routing priority. A new connection, request or retry is admitted while the
/// corresponding count is below its maximum.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// Maximum number of connections. Envoy's default is 1,024.
    pub max_connections: u32,
    /// Maximum number of requests waiting for a connection. Envoy's default is 1,024.
    pub max_pending_requests: u32,
    /// Maximum number of active requests. Envoy's default is 1,024.
    pub max_requests: u32,
    /// Maximum number of concurrent retries. Envoy's default is 3. Ignored if there is a retry budget.
    pub max_retries: u32,
    /// Maximum number of connection pools. Envoy's default is unlimited.
    pub max_connection_pools: u32,
    /// Limits retries to a percentage of the requests, instead of `max_retries`.
    pub retry_budget: Option<RetryBudget>,
    /// Whether statistics report the remaining capacity of each limit.
    pub track_remaining: bool,
}

impl Default for Threshold {
    fn default() -> Threshold {
        Threshold {
            max_connections: 1024,
            max_pending_requests: 1024,
            max_requests: 1024,
            max_retries: 3,
            max_connection_pools: u32::MAX,
            retry_budget: None,
            track_remaining: false,
        }
    }
}

/// Limits concurrent retries to a percentage of the requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryBudget {
    /// The maximum number of concurrent retries, as a percentage of the active and pending requests. Envoy's default
    /// is 20.
    pub percent: f64,
    /// Number of concurrent retries that are always allowed. Envoy's default is 3.
    pub min_retry_concurrency: u32,
}

impl Default for RetryBudget {
    fn default() -> RetryBudget {
        RetryBudget {
            percent: 20.0,
            min_retry_concurrency: 3,
        }
    }
}

/// An upstream cluster's circuit breaker limits. There is one set for the default routing priority and one for the high
/// priority, plus a per-host connection limit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Thresholds {
    /// Thresholds of the default priority.
    pub default: Threshold,
    /// Thresholds of the high priority.
    pub high: Threshold,
    /// Maximum number of connections per host (`per_host_thresholds`). `None` is unlimited.
    pub max_connections_per_host: Option<u32>,
}

/// Outlier detection settings, with Envoy's fields and defaults.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OutlierDetection {
    /// Number of consecutive 5xx responses that trigger an ejection. Zero disables this check.
    pub consecutive_5xx: u32,
    /// Probability, in percent, that a host is ejected when it reaches the `consecutive_5xx` threshold.
    pub enforcing_consecutive_5xx: u32,
    /// Number of consecutive 502, 503 or 504 responses that trigger an ejection. Zero disables this check.
    pub consecutive_gateway_failure: u32,
    /// Probability, in percent, that a host is ejected when it reaches the `consecutive_gateway_failure` threshold.
    /// Envoy's default is 0.
    pub enforcing_consecutive_gateway_failure: u32,
    /// Whether local origin failures, such as connect errors, are counted separately from error responses.
    pub split_external_local_origin_errors: bool,
    /// Number of consecutive local origin failures that trigger an ejection. Applies only if
    /// `split_external_local_origin_errors` is set.
    pub consecutive_local_origin_failure: u32,
    /// Probability, in percent, that a host is ejected when it reaches the `consecutive_local_origin_failure`
    /// threshold.
    pub enforcing_consecutive_local_origin_failure: u32,
    /// Interval at which outlier detection analyzes the hosts' recent results and checks whether ejections have
    /// expired.
    pub interval: Duration,
    /// Duration of a host's first ejection.
    pub base_ejection_time: Duration,
    /// Maximum duration of an ejection. It is at least `base_ejection_time`.
    pub max_ejection_time: Duration,
    /// Upper bound of the random jitter that is added to the ejection time.
    pub max_ejection_time_jitter: Duration,
    /// Maximum percentage of hosts that may be ejected.
    pub max_ejection_percent: u32,
    /// Whether one host may be ejected regardless of `max_ejection_percent`.
    pub always_eject_one_host: bool,
    /// Success rate detection runs only if at least this many hosts each have `success_rate_request_volume` or more
    /// requests in the interval.
    pub success_rate_minimum_hosts: u32,
    /// Minimum number of requests per interval for a host to be included in success rate detection.
    pub success_rate_request_volume: u32,
    /// A host is an outlier if its success rate is more than this many standard deviations below the mean. The value is
    /// in thousandths, so 1,900 means 1.9 standard deviations.
    pub success_rate_stdev_factor: u32,
    /// Probability, in percent, that a host is ejected when success rate detection finds the host to be an outlier.
    pub enforcing_success_rate: u32,
    /// Probability, in percent, that a host is ejected when its success rate, computed from local origin errors, makes
    /// it an outlier. Applies only if `split_external_local_origin_errors` is set.
    pub enforcing_local_origin_success_rate: u32,
    /// Failure percentage at which a host is detected as an outlier.
    pub failure_percentage_threshold: u32,
    /// Probability, in percent, that a host is ejected when its failure percentage reaches the threshold. Envoy's
    /// default is 0.
    pub enforcing_failure_percentage: u32,
    /// Probability, in percent, that a host is ejected when its percentage of local origin failures reaches the
    /// threshold. Applies only if `split_external_local_origin_errors` is set. Envoy's default is 0.
    pub enforcing_failure_percentage_local_origin: u32,
    /// Failure percentage detection runs only if at least this many hosts each have `failure_percentage_request_volume`
    /// or more requests in the interval.
    pub failure_percentage_minimum_hosts: u32,
    /// Minimum number of requests per interval for a host to be included in failure percentage detection.
    pub failure_percentage_request_volume: u32,
    /// Whether a successful active health check ends an ejection.
    pub successful_active_health_check_uneject_host: bool,
}

impl Default for OutlierDetection {
    fn default() -> OutlierDetection {
        OutlierDetection {
            consecutive_5xx: 5,
            enforcing_consecutive_5xx: 100,
            consecutive_gateway_failure: 5,
            enforcing_consecutive_gateway_failure: 0,
            split_external_local_origin_errors: false,
            consecutive_local_origin_failure: 5,
            enforcing_consecutive_local_origin_failure: 100,
            interval: Duration::from_secs(10),
            base_ejection_time: Duration::from_secs(30),
            max_ejection_time: Duration::from_secs(300),
            max_ejection_time_jitter: Duration::ZERO,
            max_ejection_percent: 10,
            always_eject_one_host: false,
            success_rate_minimum_hosts: 5,
            success_rate_request_volume: 100,
            success_rate_stdev_factor: 1900,
            enforcing_success_rate: 100,
            enforcing_local_origin_success_rate: 100,
            failure_percentage_threshold: 85,
            enforcing_failure_percentage: 0,
            enforcing_failure_percentage_local_origin: 0,
            failure_percentage_minimum_hosts: 5,
            failure_percentage_request_volume: 50,
            successful_active_health_check_uneject_host: true,
        }
    }
}

/// The HTTP version used for connections to a cluster's endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HttpProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2, with prior knowledge on plaintext connections.
    Http2,
    /// Upstream connections use the same HTTP version as the client's connection to the proxy (Envoy's
    /// `use_downstream_protocol_config`).
    Downstream,
    /// gRPC requests use the same HTTP version as the client's connection to the proxy. All other requests use
    /// HTTP/1.1.
    DownstreamForGrpc,
    /// The protocol negotiated by ALPN (`auto_config`).
    Alpn,
}

/// HTTP options for upstream connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HttpProtocolOptions {
    /// The HTTP version.
    pub protocol: HttpProtocol,
    /// HTTP/2 options.
    pub http2: Http2Options,
    /// Time after which an idle connection is closed. `None` is Envoy's default (1 h), and zero disables the timeout.
    pub idle_timeout: Option<Duration>,
    /// Maximum number of requests per connection. `None` or zero is unlimited.
    pub max_requests_per_connection: Option<u32>,
    /// Maximum lifetime of a connection.
    pub max_connection_duration: Option<Duration>,
    /// Maximum duration of a stream.
    pub max_stream_duration: Option<Duration>,
    /// Whether the case of header names is preserved.
    pub preserve_header_case: bool,
    /// Whether the SNI is set from the request's `:authority`.
    pub auto_sni: bool,
    /// Whether the server certificate must have a SAN that matches the request's `:authority`.
    pub auto_san_validation: bool,
    /// Maximum number of response headers. `None` is Envoy's default (100).
    pub max_response_headers_count: Option<u32>,
}

/// TCP keepalive settings for upstream connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpKeepalive {
    /// Number of unacknowledged probes after which a connection is considered dead.
    pub probes: Option<u32>,
    /// Idle time in seconds before the first probe.
    pub time_secs: Option<u32>,
    /// Interval between probes in seconds.
    pub interval_secs: Option<u32>,
}

/// The source address of upstream connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamBind {
    /// The operating system selects the address.
    Any,
    /// A fixed address, such as `127.0.0.6` for connections to the local workload.
    Address(IpAddr),
    /// The downstream client's address, for transparent proxying.
    Downstream,
}

/// Socket options for upstream connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpstreamConnection {
    /// Connect timeout. Envoy's default is 5 s.
    pub connect_timeout: Duration,
    /// TCP keepalive settings. `None` disables keepalive.
    pub keepalive: Option<TcpKeepalive>,
    /// The source address.
    pub bind: UpstreamBind,
    /// Soft limit on the size of connection buffers in bytes. Envoy's default is 1 MiB.
    pub buffer_limit_bytes: u32,
    /// Version of the PROXY protocol header to send. `None` sends no header.
    pub proxy_protocol: Option<u8>,
}

impl Default for UpstreamConnection {
    fn default() -> UpstreamConnection {
        UpstreamConnection {
            connect_timeout: Duration::from_secs(5),
            keepalive: None,
            bind: UpstreamBind::Any,
            buffer_limit_bytes: 1 << 20,
            proxy_protocol: None,
        }
    }
}

/// TLS settings for endpoints with specific labels (`transport_socket_matches`).
#[derive(Clone, Debug, PartialEq)]
pub struct TransportMatch {
    /// The name of this entry in the cluster's `transport_socket_matches` list.
    pub name: Arc<str>,
    /// The labels that an endpoint must have in its `envoy.transport_socket_match` metadata, sorted by key.
    pub labels: Vec<(Arc<str>, Arc<str>)>,
    /// TLS settings. `None` is plaintext.
    pub tls: Option<Arc<UpstreamTls>>,
}

/// An upstream cluster, corresponding to Envoy's `Cluster`.
#[derive(Clone, Debug, PartialEq)]
pub struct Cluster {
    /// The cluster name.
    pub name: Arc<str>,
    /// The name used in statistics. `None` uses `name`.
    pub alt_stat_name: Option<Arc<str>>,
    /// The service discovery type.
    pub kind: ClusterKind,
    /// The resource name to request from EDS. `None` uses `name`.
    pub eds_service_name: Option<Arc<str>>,
    /// Inline endpoints: addresses for static clusters, and hostnames for DNS clusters.
    pub endpoints: Option<Arc<Endpoints>>,
    /// DNS resolution options.
    pub dns: DnsOptions,
    /// The load balancing policy.
    pub lb: LbPolicy,
    /// Settings common to all load balancing policies.
    pub common_lb: CommonLb,
    /// Subset load balancing settings. `None` disables subsets.
    pub subsets: Option<Arc<SubsetLb>>,
    /// Circuit breaker thresholds.
    pub thresholds: Thresholds,
    /// Outlier detection settings. `None` disables outlier detection.
    pub outlier: Option<OutlierDetection>,
    /// The response statuses that outlier detection counts as errors. If the list is empty, it counts all 5xx statuses.
    pub error_statuses: Vec<u16>,
    /// Upstream HTTP options.
    pub http: HttpProtocolOptions,
    /// Upstream socket options.
    pub connection: UpstreamConnection,
    /// Upstream TLS settings. `None` is plaintext.
    pub tls: Option<Arc<UpstreamTls>>,
    /// TLS settings for endpoints with specific labels. The first matching entry applies. If no entry matches, `tls`
    /// applies.
    pub tls_matches: Vec<TransportMatch>,
    /// Envoy's `per_upstream_preconnect_ratio`, which controls how many upstream connections are opened ahead of
    /// demand. A ratio of 1 opens none in advance. This proxy ignores the ratio and always opens connections on demand.
    pub per_upstream_preconnect_ratio: f64,
    /// For original destination clusters: a request header that can override the destination.
    pub original_dst_header: Option<Arc<str>>,
    /// For original destination clusters: a port that overrides the destination port.
    pub original_dst_port: Option<u16>,
    /// The services whose traffic this upstream cluster receives, each as a tuple of hostname, name and namespace. They
    /// come from the `istio.services` metadata and are used for telemetry.
    pub services: Vec<(Arc<str>, Arc<str>, Arc<str>)>,
    /// True if the cluster is outside the mesh (`istio.external` metadata). The proxy sends no metadata about the
    /// calling workload to such a cluster.
    pub external: bool,
    /// The DestinationRule or ServiceEntry from which the cluster was generated.
    pub origin: Option<Origin>,
}

impl Cluster {
    /// Returns true if the cluster's endpoints are resolved through DNS.
    #[must_use]
    pub fn uses_dns(&self) -> bool {
        matches!(self.kind, ClusterKind::StrictDns | ClusterKind::LogicalDns)
    }

    /// Creates a cluster with Envoy's defaults: round robin, default thresholds and no outlier detection.
    #[must_use]
    pub fn new(name: &str, kind: ClusterKind) -> Cluster {
        Cluster {
            name: Arc::from(name),
            alt_stat_name: None,
            kind,
            eds_service_name: None,
            endpoints: None,
            dns: DnsOptions::default(),
            lb: LbPolicy::RoundRobin { slow_start: None },
            common_lb: CommonLb::default(),
            subsets: None,
            thresholds: Thresholds::default(),
            outlier: None,
            error_statuses: Vec::new(),
            http: HttpProtocolOptions::default(),
            connection: UpstreamConnection::default(),
            tls: None,
            tls_matches: Vec::new(),
            per_upstream_preconnect_ratio: 1.0,
            original_dst_header: None,
            original_dst_port: None,
            services: Vec::new(),
            external: false,
            origin: None,
        }
    }

    /// Returns the EDS resource name of the cluster's endpoints.
    #[must_use]
    pub fn endpoints_name(&self) -> &Arc<str> {
        self.eds_service_name.as_ref().unwrap_or(&self.name)
    }
}
