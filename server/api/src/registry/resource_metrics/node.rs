//! Computes the CPU and memory usage of a node and its pods from two samples of the node's `/stats/summary`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Uri};
use http_body_util::{BodyExt, Full, Limited};
use jiff::{SignedDuration, Timestamp};
use trireme_model::Value;
use trireme_model::status::Status;

use crate::egress::Egress;
use crate::egress::node_client::{self, NodeClient};

/// Time between the two samples that are taken when there is no recent sample to use as a baseline. A shorter window
/// would be dominated by bursts of CPU usage.
const FIRST_WINDOW: Duration = Duration::from_secs(2);
/// Minimum window for computing a CPU rate.
const MIN_WINDOW: SignedDuration = SignedDuration::from_secs(1);
/// Maximum size of a node's `/stats/summary` response. For a node with 110 pods of ten containers each, the response is
/// about half a megabyte.
const MAX_SUMMARY_BYTES: usize = 8 << 20;

/// One reading of the cumulative CPU time and the memory usage of a node or container.
#[derive(Clone, Debug, PartialEq)]
struct Sample {
    at: Timestamp,
    /// The start time. A restarted container's counters begin at zero again.
    start_time: Option<Timestamp>,
    cpu_nanoseconds: u64,
    memory_bytes: u64,
}

/// A map keyed by pod UID and container name.
type ByPod<T> = BTreeMap<String, BTreeMap<String, T>>;

/// One sample of a node and all its containers.
#[derive(Debug, Default)]
pub(super) struct NodeSample {
    node: Option<Sample>,
    pods: ByPod<Sample>,
}

/// The current usage of a node or container.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Usage {
    pub until: Timestamp,
    pub window: SignedDuration,
    pub cpu_nano: u64,
    pub memory_bytes: u64,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct NodeUsage {
    pub node: Option<Usage>,
    /// The usage of each container, by pod UID and container name. A pod is included only if all its containers could
    /// be measured.
    pub pods: ByPod<Usage>,
}

/// Samples a node's usage counters, and computes the usage since the earlier sample `before`. If `before` is `None`,
/// takes two samples `FIRST_WINDOW` apart. Returns the usage and the new sample.
pub(super) async fn measure(
    egress: &Egress,
    node: &str,
    before: Option<NodeSample>,
) -> Result<(NodeUsage, NodeSample), Status> {
    let before = match before {
        Some(before) => before,
        None => {
            let first = read(egress, node).await?;
            tokio::time::sleep(FIRST_WINDOW).await;
            first
        }
    };
    let counts = read(egress, node).await?;
    Ok((between(&before, &counts), counts))
}

async fn read(egress: &Egress, node: &str) -> Result<NodeSample, Status> {
    let mut agent = NodeClient::connect(egress, node).await?;
    let mut request = Request::new(Full::<Bytes>::default());
    *request.uri_mut() = Uri::from_static("/stats/summary");
    let response = agent.send(request).await?;
    if !response.status().is_success() {
        return Err(node_client::error_status(response).await);
    }
    let unreadable = |error: &dyn std::fmt::Display| {
        Status::internal(format!(
            "failed to read the stats summary of node {node}: {error}"
        ))
    };
    let body = Limited::new(response.into_body(), MAX_SUMMARY_BYTES);
    let body = body.collect().await.map_err(|error| unreadable(&error))?;
    let summary = serde_json::from_slice(&body.to_bytes()).map_err(|error| unreadable(&error))?;
    Ok(NodeSample::of(&summary))
}

impl NodeSample {
    fn of(summary: &Value) -> NodeSample {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let mut counts = NodeSample {
            node: parse_sample(&summary["node"]),
            ..NodeSample::default()
        };
        for pod in list(&summary["pods"]) {
            let uid = pod["podRef"]["uid"].as_str().unwrap_or_default();
            let containers = list(&pod["containers"])
                .into_iter()
                .filter_map(|container| {
                    Some((
                        container["name"].as_str()?.to_owned(),
                        parse_sample(&container)?,
                    ))
                });
            counts.pods.insert(uid.to_owned(), containers.collect());
        }
        counts
    }
}

fn parse_sample(stats: &Value) -> Option<Sample> {
    let time = |text: &Value| text.as_str()?.parse().ok();
    Some(Sample {
        at: time(&stats["cpu"]["time"])?,
        start_time: time(&stats["startTime"]),
        cpu_nanoseconds: stats["cpu"]["usageCoreNanoSeconds"].as_u64()?,
        memory_bytes: stats["memory"]["workingSetBytes"].as_u64()?,
    })
}

fn between(before: &NodeSample, after: &NodeSample) -> NodeUsage {
    let pods = after.pods.iter().filter_map(|(uid, containers)| {
        let baseline = before.pods.get(uid);
        let amounts: Option<BTreeMap<String, Usage>> = containers
            .iter()
            .map(|(name, count)| {
                let baseline = baseline.and_then(|baseline| baseline.get(name));
                Some((name.clone(), usage_between(baseline, count)?))
            })
            .collect();
        Some((uid.clone(), amounts.filter(|amounts| !amounts.is_empty())?))
    });
    NodeUsage {
        node: after
            .node
            .as_ref()
            .and_then(|node| usage_between(before.node.as_ref(), node)),
        pods: pods.collect(),
    }
}

fn usage_between(before: Option<&Sample>, after: &Sample) -> Option<Usage> {
    let same = before.filter(|before| before.start_time == after.start_time);
    // If a container started after the previous sample, measure its CPU usage from its start time, when its counter was
    // zero.
    let (since, baseline_nanoseconds) = match same {
        Some(before) => (before.at, before.cpu_nanoseconds),
        None => (after.start_time?, 0),
    };
    let window = after.at.duration_since(since);
    if window < MIN_WINDOW {
        return None;
    }
    let used = u128::from(after.cpu_nanoseconds.saturating_sub(baseline_nanoseconds));
    let rate = used * 1_000_000_000 / window.as_nanos().unsigned_abs();
    Some(Usage {
        until: after.at,
        window,
        cpu_nano: u64::try_from(rate).unwrap_or(u64::MAX),
        memory_bytes: after.memory_bytes,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summary(time: &str, cpu: u64, containers: &[(&str, &str, u64)]) -> NodeSample {
        let usage = |cpu: u64| json!({"time": time, "usageCoreNanoSeconds": cpu});
        let containers: Vec<Value> = containers
            .iter()
            .map(|(name, started, cpu)| {
                json!({"name": name, "startTime": started, "cpu": usage(*cpu), "memory": {"workingSetBytes": 7}})
            })
            .collect();
        NodeSample::of(&json!({
            "node": {"startTime": "2026-01-01T00:00:00Z", "cpu": usage(cpu), "memory": {"workingSetBytes": 9}},
            "pods": [{"podRef": {"uid": "u"}, "containers": containers}],
        }))
    }

    #[test]
    fn rate_is_computed_between_two_samples() {
        let old = "2026-01-01T01:00:00Z";
        let before = summary(
            "2026-01-01T02:00:00Z",
            5_000_000_000,
            &[("a", old, 1_000_000_000)],
        );
        let again = "2026-01-01T02:00:06Z";
        let after = summary(
            "2026-01-01T02:00:10Z",
            15_000_000_000,
            &[("a", old, 2_000_000_000), ("b", again, 2_000_000_000)],
        );
        let used = between(&before, &after);
        let node = used.node.unwrap();
        assert_eq!((node.cpu_nano, node.memory_bytes), (1_000_000_000, 9));
        let pod = &used.pods["u"];
        assert_eq!(pod["a"].cpu_nano, 100_000_000);
        assert_eq!(
            pod["b"].cpu_nano, 500_000_000,
            "measured since the container started"
        );
        assert_eq!(pod["b"].window, SignedDuration::from_secs(4));
    }

    #[test]
    fn pod_is_omitted_until_all_containers_are_measured() {
        let now = "2026-01-01T02:00:10Z";
        let after = summary(now, 1, &[("a", "2026-01-01T02:00:00Z", 1), ("b", now, 1)]);
        assert!(between(&NodeSample::default(), &after).pods.is_empty());
    }
}
