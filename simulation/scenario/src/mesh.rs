//! The Envoy cluster statistics of a run. Their names are the Prometheus names without the prefix `envoy_cluster_`.

use std::collections::BTreeMap;

use crate::{Manifests, Second};

const ATTEMPTS: &str = "upstream_rq_total";
const RETRIES: &str = "upstream_rq_retry";
pub(crate) const TIMEOUTS: &str = "upstream_rq_timeout";

const SERVER_ERRORS: &str = "upstream_rq_5xx";
const CONNECT_FAILURES: &str = "upstream_cx_connect_fail";
const CONNECT_TIMEOUTS: &str = "upstream_cx_connect_timeout";
/// The errors that outlier detection counts against a host.
pub(crate) const HOST_ERRORS: [&str; 3] = [SERVER_ERRORS, CONNECT_FAILURES, CONNECT_TIMEOUTS];

pub(crate) const PENDING_OVERFLOWS: &str = "upstream_rq_pending_overflow";
pub(crate) const ACTIVE_OVERFLOWS: &str = "upstream_rq_active_overflow";
pub(crate) const RETRY_OVERFLOWS: &str = "upstream_rq_retry_overflow";
/// The attempts that a circuit breaker rejected.
pub(crate) const OVERFLOWS: [&str; 3] = [PENDING_OVERFLOWS, ACTIVE_OVERFLOWS, RETRY_OVERFLOWS];

/// The name of the gauge of currently ejected hosts. All other recorded statistics are counters.
pub const EJECTED_HOSTS: &str = "outlier_detection_ejections_active";

/// Adds up the named statistics of the requests to a Service.
pub(crate) fn total(seconds: &[Second], service: &str, names: &[&str]) -> u64 {
    seconds
        .iter()
        .filter_map(|second| second.mesh.get(service))
        .flat_map(|statistics| names.iter().filter_map(|name| statistics.get(*name)))
        .sum()
}

/// Returns the number of attempts per request to a Service, or `None` if there were no requests.
pub(crate) fn retry_amplification(seconds: &[Second], service: &str) -> Option<f64> {
    // `ATTEMPTS` omits the attempts that get no connection.
    let attempts = total(seconds, service, &[ATTEMPTS, CONNECT_FAILURES]);
    let retries = total(seconds, service, &[RETRIES]);
    (attempts > retries).then(|| attempts as f64 / (attempts - retries) as f64)
}

/// The current value of one statistic of an Envoy cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterStatistic<'a> {
    /// The name of the cluster, such as `outbound|80||web.shop.svc.cluster.local`.
    pub cluster: &'a str,
    /// The name of the statistic, such as `upstream_rq_retry`.
    pub name: &'a str,
    /// The value. That of a counter is cumulative since the start of the proxy.
    pub value: u64,
}

/// Converts the cumulative counters of proxies into counts per second.
#[derive(Default)]
pub struct MeshSampler {
    previous_values: BTreeMap<SeriesKey, u64>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SeriesKey {
    proxy: String,
    cluster: String,
    name: &'static str,
}

impl MeshSampler {
    /// Adds a statistic of `proxy` to the current `second`. Ignores inbound clusters, values of zero, and statistics
    /// that reports do not use.
    pub fn record(
        &mut self,
        second: &mut Second,
        manifests: &Manifests,
        proxy: &str,
        statistic: ClusterStatistic<'_>,
    ) {
        let Some(name) = recorded_name(statistic.name) else {
            return;
        };
        let Some(host) = outbound_host(statistic.cluster) else {
            return;
        };
        let value = statistic.value;
        if value == 0 {
            return;
        }

        let key = SeriesKey {
            proxy: proxy.into(),
            cluster: statistic.cluster.into(),
            name,
        };
        let previous = self.previous_values.insert(key, value).unwrap_or(0);

        let service = manifests.id_of_host(host, "");
        let statistics = second.mesh.entry(service).or_default();
        let recorded = statistics.entry(name.into()).or_default();
        if name == EJECTED_HOSTS {
            *recorded = value.max(*recorded);
        } else {
            // A restarted proxy counts from zero.
            *recorded += value.checked_sub(previous).unwrap_or(value);
        }
    }
}

fn recorded_name(name: &str) -> Option<&'static str> {
    [ATTEMPTS, RETRIES, TIMEOUTS, EJECTED_HOSTS]
        .into_iter()
        .chain(HOST_ERRORS)
        .chain(OVERFLOWS)
        .find(|recorded| *recorded == name)
}

/// Returns the host of a cluster named `outbound|PORT|SUBSET|HOST`.
fn outbound_host(cluster: &str) -> Option<&str> {
    cluster.strip_prefix("outbound|")?.rsplit('|').next()
}
