//! What nodes and pods use: the kinds of metrics.k8s.io, made whenever somebody asks, of what the nodes' agents count.

mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use jiff::SignedDuration;
use serde_json::json;
use tokio::time::Instant;
use trireme_model::kinds::{Kind, NODE, NODE_METRICS, POD};
use trireme_model::quantity::{Format, Quantity};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::egress::Egress;
use crate::registry::verb::Selection;
use crate::registry::verb::list::Listing;
use crate::request::clock;
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::store::{Freshness, Store, Stored};
use node::{NodeSample, NodeUsage, measure};

/// An answer is given again for so long, a node's silence, too: a dashboard that asks every second costs a node no more
/// than this.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// A node that takes longer is left out. The others are asked meanwhile.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Counts that are older say too little of what is used now.
const MAX_BASELINE_AGE: Duration = Duration::from_secs(60);
/// Nodes asked at once: each is a connection.
const MAX_CONCURRENT_NODES: usize = 64;

/// What nodes said lately. As large as the cluster, less the nodes that nobody has asked about for a minute.
pub(crate) struct ResourceMetrics {
    store: Store,
    egress: Egress,
    nodes: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<NodeCache>>>>,
}

/// Of one node.
#[derive(Default)]
struct NodeCache {
    /// What the next answer is counted from.
    counts: Option<(Instant, NodeSample)>,
    /// `None`: nothing, when it was asked.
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

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, Arc<tokio::sync::Mutex<NodeCache>>>> {
        // A panic while holding it leaves the map as it was.
        self.nodes
            .lock()
            .unwrap_or_else(|poison| poison.into_inner())
    }

    fn evict_stale(&self) {
        let is_recent = |cached: &NodeCache| {
            let result = cached.result.as_ref();
            result.is_some_and(|(at, _)| at.elapsed() < MAX_BASELINE_AGE)
        };
        // One that is being asked is locked.
        self.nodes()
            .retain(|_, cached| cached.try_lock().map_or(true, |cached| is_recent(&cached)));
    }
}

/// What a node and its pods use; `None` where it does not say.
async fn node_usage(usage: &ResourceMetrics, node: &str) -> Option<Arc<NodeUsage>> {
    let cached = usage.nodes().entry(node.to_owned()).or_default().clone();
    // Who asks meanwhile gets the same answer.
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
    let (kvs, revision) = usage.store.read_prefix(&prefix)?;
    let mut queries = Vec::new();
    for kv in &kvs {
        let object = Stored::new(kv).value()?;
        queries.extend(MetricsQuery::of(&target.kind, &object));
    }
    queries.retain(|queries| selection.matches(&target.kind, &queries.object));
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
    let queries = object.and_then(|object| MetricsQuery::of(&target.kind, &object));
    let mut results = collect_metrics(usage, queries.into_iter().collect()).await?;
    let missing = || Status::not_found(&target.kind, &target.name);
    results.pop().ok_or_else(missing)
}

/// The kind whose objects are measured.
fn source(kind: &Kind) -> &'static Kind {
    if kind == NODE_METRICS { NODE } else { POD }
}

/// One object that is asked about.
struct MetricsQuery {
    node: String,
    /// Of a pod.
    uid: Option<String>,
    /// Without what was measured.
    object: Value,
}

impl MetricsQuery {
    /// `None` for what does not run: its node would not know of it.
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

    /// With what its node says.
    fn with_usage(self, used: &NodeUsage) -> Option<Value> {
        let mut result = self.object;
        let (until, window) = match &self.uid {
            None => {
                let own = used.node.as_ref()?;
                result["usage"] = usage(own.cpu_nano, own.memory_bytes);
                (own.until, own.window)
            }
            Some(uid) => {
                let containers = used.pods.get(uid)?;
                let entries = containers.iter().map(|(name, own)| {
                    json!({"name": name, "usage": usage(own.cpu_nano, own.memory_bytes)})
                });
                result["containers"] = entries.collect();
                let all = || containers.values();
                (
                    all().map(|own| own.until).min()?,
                    all().map(|own| own.window).max()?,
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

/// As Go writes a duration of a second to a minute.
fn go_duration(duration: SignedDuration) -> String {
    format!("{}s", duration.as_millis() as f64 / 1000.0)
}

/// Asks the nodes that run these, each once.
async fn collect_metrics(
    usage: &ResourceMetrics,
    queries: Vec<MetricsQuery>,
) -> Result<Vec<Document>, Status> {
    let mut nodes = Vec::new();
    for name in queries.iter().map(|it| &it.node).collect::<BTreeSet<_>>() {
        // One that the leader does not hear either is not waited for.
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
    let result = |queries: MetricsQuery| {
        let used = cached.get(&queries.node)?;
        queries.with_usage(used).map(Document::Value)
    };
    Ok(queries.into_iter().filter_map(result).collect())
}

fn is_ready(store: &Store, node: &str) -> Result<bool, Status> {
    let node = store.read_value(&NODE.key("", node))?;
    let conditions = node
        .as_ref()
        .and_then(|node| node["status"]["conditions"].as_array());
    let mut conditions = conditions.into_iter().flatten();
    Ok(conditions.any(|it| it["type"] == "Ready" && it["status"] == "True"))
}
