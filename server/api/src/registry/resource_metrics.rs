//! Resource metrics API (metrics.k8s.io): node and pod CPU and memory usage, fetched from the node agents on demand.

mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use jiff::SignedDuration;
use serde_json::json;
use tokio::time::Instant;
use trireme_model::kinds::{Kind, NODE, NODE_METRICS, POD};
use trireme_model::quantity::{Format, Quantity};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_sync::lock;

use crate::egress::Egress;
use crate::registry::verb::Selection;
use crate::registry::verb::list::Listing;
use crate::request::route::Target;
use crate::request::{clock, offload};
use crate::storage::document::Document;
use crate::storage::store::{Freshness, Store, Stored, prefix_range};
use node::{NodeSample, NodeUsage, measure};

/// How long the result of querying a node is cached, even if the query failed. Caching limits the load that clients
/// polling every second put on nodes.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// Timeout for querying one node. A node that times out is omitted from the result. Nodes are queried concurrently.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum age of a previous sample that can still serve as the baseline for computing the current CPU usage rate.
const MAX_BASELINE_AGE: Duration = Duration::from_secs(60);
/// Maximum number of nodes queried concurrently. Each needs a connection.
const MAX_CONCURRENT_NODES: usize = 64;

/// A cache of recent usage, by node. A node's entry is removed after a minute without requests.
pub(crate) struct ResourceMetrics {
    store: Store,
    egress: Egress,
    nodes: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<NodeCache>>>>,
}

/// The cached resource usage data of one node.
#[derive(Default)]
struct NodeCache {
    /// The node's previous sample of usage counters and the time it was taken. It is the baseline for the next CPU
    /// usage rate.
    counts: Option<(Instant, NodeSample)>,
    /// The time and result of the last usage query to the node. The inner `None` means that the node did not respond.
    result: Option<(Instant, Option<Arc<NodeUsage>>)>,
}

impl ResourceMetrics {
    pub fn new(store: Store, egress: Egress) -> ResourceMetrics {
        ResourceMetrics {
            store,
            egress,
            nodes: Mutex::default(),
        }
    }

    fn evict_stale(&self) {
        let is_recent = |cached: &NodeCache| {
            let result = cached.result.as_ref();
            result.is_some_and(|(at, _)| at.elapsed() < MAX_BASELINE_AGE)
        };
        // Keep recently used cache entries. Also keep locked entries, because an entry is locked while its node is
        // being queried.
        lock(&self.nodes)
            .retain(|_, cached| cached.try_lock().map_or(true, |cached| is_recent(&cached)));
    }
}

/// Returns the usage of a node and its pods, or `None` if the node does not respond.
async fn node_usage(usage: &ResourceMetrics, node: &str) -> Option<Arc<NodeUsage>> {
    let cached = lock(&usage.nodes)
        .entry(node.to_owned())
        .or_default()
        .clone();
    // Concurrent requests for the same node wait on this lock, and then reuse the usage that the first request fetched.
    let mut cached = cached.lock().await;
    if let Some((at, result)) = &cached.result
        && at.elapsed() < CACHE_TTL
    {
        return result.clone();
    }
    let before = cached.counts.take();
    let before = before.filter(|(at, _)| at.elapsed() < MAX_BASELINE_AGE);
    let measured = measure(&usage.egress, node, before.map(|(_, counts)| counts));
    let result = match tokio::time::timeout(NODE_TIMEOUT, measured).await {
        Ok(Ok((used, counts))) => {
            cached.counts = Some((Instant::now(), counts));
            Some(Arc::new(used))
        }
        Ok(Err(status)) => {
            tracing::debug!(node, error = %status, "failed to fetch resource usage from a node");
            None
        }
        Err(_) => {
            tracing::debug!(node, "timed out fetching resource usage from a node");
            None
        }
    };
    cached.result = Some((Instant::now(), result.clone()));
    result
}

pub(crate) async fn list(
    usage: &ResourceMetrics,
    target: &Target,
    selection: &Selection,
) -> Result<Listing, Status> {
    usage.evict_stale();
    usage.store.ensure_fresh(Freshness::Any).await?;
    let prefix = source(&target.kind).prefix(target.namespace.as_deref());
    // The scan decodes every pod or node in the collection.
    offload::leave_runtime().await;
    let mut queries = Vec::new();
    let revision = usage.store.scan(prefix_range(&prefix), |kv| {
        let query = MetricsQuery::of(&target.kind, &Stored::new(kv).value()?);
        queries.extend(query.filter(|query| selection.matches(&target.kind, &query.object)));
        Ok(())
    })?;
    Ok(Listing {
        kind: target.kind.clone(),
        revision,
        continue_token: String::new(),
        remaining: None,
        items: collect_metrics(usage, queries).await?,
    })
}

pub(crate) async fn get(usage: &ResourceMetrics, target: &Target) -> Result<Document, Status> {
    usage.store.ensure_fresh(Freshness::Any).await?;
    let key = source(&target.kind).key(target.namespace(), &target.name);
    let object = usage.store.read_value(&key)?;
    let query = object.and_then(|object| MetricsQuery::of(&target.kind, &object));
    let mut results = collect_metrics(usage, query.into_iter().collect()).await?;
    let missing = || Status::not_found(&target.kind, &target.name);
    results.pop().ok_or_else(missing)
}

/// Returns the kind that a metrics kind measures: Node or Pod.
fn source(kind: &Kind) -> &'static Kind {
    if kind == NODE_METRICS { NODE } else { POD }
}

/// A node or pod whose metrics are requested.
struct MetricsQuery {
    node: String,
    /// The pod's UID. `None` for a node.
    uid: Option<String>,
    /// The NodeMetrics or PodMetrics object to return, before its usage fields are filled in.
    object: Value,
}

impl MetricsQuery {
    /// Builds the metrics query for a Node or Pod object. Returns `None` for a pod that is not running, because its
    /// node has no metrics for it.
    fn of(kind: &Kind, object: &Value) -> Option<MetricsQuery> {
        let mut metadata = json!({
            "name": meta::name(object),
            "creationTimestamp": meta::timestamp(clock::now()),
        });
        if let Some(labels) = object["metadata"].get("labels") {
            metadata["labels"] = labels.clone();
        }
        let (node, uid) = if kind == NODE_METRICS {
            (meta::name(object), None)
        } else {
            metadata["namespace"] = meta::namespace(object).into();
            let is_running = object["status"]["phase"] == "Running";
            let node = object["spec"]["nodeName"].as_str().filter(|_| is_running)?;
            (node, Some(meta::uid(object).to_owned()))
        };
        Some(MetricsQuery {
            node: node.to_owned(),
            uid,
            object: json!({
                "kind": kind.kind(),
                "apiVersion": kind.api_version(),
                "metadata": metadata,
            }),
        })
    }

    /// Completes the metrics object with the usage that its node reported.
    fn with_usage(self, used: &NodeUsage) -> Option<Value> {
        let mut result = self.object;
        let (until, window) = match &self.uid {
            None => {
                let sample = used.node.as_ref()?;
                result["usage"] = usage(sample.cpu_nano, sample.memory_bytes);
                (sample.until, sample.window)
            }
            Some(uid) => {
                let containers = used.pods.get(uid)?;
                let entries = containers.iter().map(|(name, sample)| {
                    json!({"name": name, "usage": usage(sample.cpu_nano, sample.memory_bytes)})
                });
                result["containers"] = entries.collect();
                let all = || containers.values();
                (
                    all().map(|sample| sample.until).min()?,
                    all().map(|sample| sample.window).max()?,
                )
            }
        };
        result["timestamp"] = meta::timestamp(until).into();
        result["window"] = go_duration(window).into();
        Some(result)
    }
}

fn usage(cpu_nano: u64, memory_bytes: u64) -> Value {
    let memory = i64::try_from(memory_bytes).unwrap_or(i64::MAX);
    json!({
        "cpu": Quantity::from_nanos(cpu_nano).to_string(),
        "memory": Quantity::from_value(memory, Format::BinarySi).to_string(),
    })
}

/// Formats a duration between a second and a minute as Go does.
fn go_duration(duration: SignedDuration) -> String {
    format!("{}s", duration.as_millis() as f64 / 1000.0)
}

/// Fetches the resource usage for `queries` and returns the resulting NodeMetrics or PodMetrics objects. Each node is
/// queried only once, even if several queries need it.
async fn collect_metrics(
    usage: &ResourceMetrics,
    queries: Vec<MetricsQuery>,
) -> Result<Vec<Document>, Status> {
    let mut nodes = Vec::new();
    for name in queries
        .iter()
        .map(|query| &query.node)
        .collect::<BTreeSet<_>>()
    {
        // Skip nodes that are not Ready instead of waiting for the timeout.
        if is_ready(&usage.store, name)? {
            nodes.push(name.clone());
        }
    }
    let cached: BTreeMap<String, Arc<NodeUsage>> = stream::iter(nodes)
        .map(|node| async move {
            let used = node_usage(usage, &node).await;
            used.map(|used| (node, used))
        })
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .filter_map(std::future::ready)
        .collect()
        .await;
    let to_document = |queries: MetricsQuery| {
        let used = cached.get(&queries.node)?;
        queries.with_usage(used).map(Document::Value)
    };
    Ok(queries.into_iter().filter_map(to_document).collect())
}

fn is_ready(store: &Store, node: &str) -> Result<bool, Status> {
    let node = store.read_value(&NODE.key("", node))?;
    let conditions = node
        .as_ref()
        .and_then(|node| node["status"]["conditions"].as_array());
    let mut conditions = conditions.into_iter().flatten();
    Ok(conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True"))
}
