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
use node::{Counts, Used, measure};

/// An answer is given again for so long, a node's silence, too: a dashboard that asks every second costs a node no more
/// than this.
const FRESH: Duration = Duration::from_secs(5);
/// A node that takes longer is left out. The others are asked meanwhile.
const DEADLINE: Duration = Duration::from_secs(5);
/// Counts that are older say too little of what is used now.
const BASELINE_MAX: Duration = Duration::from_secs(60);
/// Nodes asked at once: each is a connection.
const CONCURRENT_NODES: usize = 64;

/// What nodes said lately. As large as the cluster, less the nodes that nobody has asked about for a minute.
pub(crate) struct Usage {
    store: Store,
    egress: Egress,
    nodes: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Said>>>>,
}

/// Of one node.
#[derive(Default)]
struct Said {
    /// What the next answer is counted from.
    counts: Option<(Instant, Counts)>,
    /// `None`: nothing, when it was asked.
    answer: Option<(Instant, Option<Arc<Used>>)>,
}

impl Usage {
    pub fn new(store: Store, egress: Egress) -> Usage {
        Usage {
            store,
            egress,
            nodes: Mutex::default(),
        }
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, Arc<tokio::sync::Mutex<Said>>>> {
        // A panic while holding it leaves the map as it was.
        self.nodes
            .lock()
            .unwrap_or_else(|poison| poison.into_inner())
    }

    fn forget_old(&self) {
        let is_recent = |said: &Said| {
            let answer = said.answer.as_ref();
            answer.is_some_and(|(at, _)| at.elapsed() < BASELINE_MAX)
        };
        // One that is being asked is locked.
        self.nodes()
            .retain(|_, said| said.try_lock().map_or(true, |said| is_recent(&said)));
    }
}

/// What a node and its pods use; `None` where it does not say.
async fn of_node(usage: &Usage, node: &str) -> Option<Arc<Used>> {
    let said = usage.nodes().entry(node.to_owned()).or_default().clone();
    // Who asks meanwhile gets the same answer.
    let mut said = said.lock().await;
    if let Some((at, answer)) = &said.answer
        && at.elapsed() < FRESH
    {
        return answer.clone();
    }
    let before = said.counts.take();
    let before = before.filter(|(at, _)| at.elapsed() < BASELINE_MAX);
    let measured = measure(&usage.egress, node, before.map(|(_, counts)| counts));
    let answer = match tokio::time::timeout(DEADLINE, measured).await {
        Ok(Ok((used, counts))) => {
            said.counts = Some((Instant::now(), counts));
            Some(Arc::new(used))
        }
        Ok(Err(status)) => {
            tracing::debug!(node, error = %status, "a node does not say what it uses");
            None
        }
        Err(_) => {
            tracing::debug!(node, "a node does not say in time what it uses");
            None
        }
    };
    said.answer = Some((Instant::now(), answer.clone()));
    answer
}

pub(crate) async fn list(
    usage: &Usage,
    target: &Target,
    selection: &Selection,
) -> Result<Listing, Status> {
    usage.forget_old();
    usage.store.fresh(Freshness::Any).await?;
    let prefix = source(&target.kind).prefix(target.namespace.as_deref());
    let (kvs, revision) = usage.store.read_prefix(&prefix)?;
    let mut asked = Vec::new();
    for kv in &kvs {
        let object = Stored::new(kv).value()?;
        asked.extend(Asked::of(&target.kind, &object));
    }
    asked.retain(|asked| selection.matches(&target.kind, &asked.answer));
    Ok(Listing {
        kind: target.kind.clone(),
        revision,
        continue_token: String::new(),
        remaining: None,
        items: answered(usage, asked).await?,
    })
}

pub(crate) async fn get(usage: &Usage, target: &Target) -> Result<Document, Status> {
    usage.store.fresh(Freshness::Any).await?;
    let key = source(&target.kind).key(target.namespace(), &target.name);
    let object = usage.store.read_value(&key)?;
    let asked = object.and_then(|object| Asked::of(&target.kind, &object));
    let mut answers = answered(usage, asked.into_iter().collect()).await?;
    let missing = || Status::not_found(&target.kind, &target.name);
    answers.pop().ok_or_else(missing)
}

/// The kind whose objects are measured.
fn source(kind: &Kind) -> &'static Kind {
    if kind == NODE_METRICS { NODE } else { POD }
}

/// One object that is asked about.
struct Asked {
    node: String,
    /// Of a pod.
    uid: Option<String>,
    /// Without what was measured.
    answer: Value,
}

impl Asked {
    /// `None` for what does not run: its node would not know of it.
    fn of(kind: &Kind, object: &Value) -> Option<Asked> {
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
            let runs = object["status"]["phase"] == "Running";
            let node = object["spec"]["nodeName"].as_str().filter(|_| runs)?;
            (node, Some(meta::uid(object).to_owned()))
        };
        Some(Asked {
            node: node.to_owned(),
            uid,
            answer: json!({
                "kind": kind.kind(),
                "apiVersion": kind.api_version(),
                "metadata": metadata,
            }),
        })
    }

    /// With what its node says.
    fn answered(self, used: &Used) -> Option<Value> {
        let mut answer = self.answer;
        let (until, window) = match &self.uid {
            None => {
                let own = used.node.as_ref()?;
                answer["usage"] = usage(own.cpu_nano, own.memory_bytes);
                (own.until, own.window)
            }
            Some(uid) => {
                let containers = used.pods.get(uid)?;
                let shown = containers.iter().map(|(name, own)| {
                    json!({"name": name, "usage": usage(own.cpu_nano, own.memory_bytes)})
                });
                answer["containers"] = shown.collect();
                let all = || containers.values();
                (
                    all().map(|own| own.until).min()?,
                    all().map(|own| own.window).max()?,
                )
            }
        };
        answer["timestamp"] = meta::timestamp(until).into();
        answer["window"] = go_duration(window).into();
        Some(answer)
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
async fn answered(usage: &Usage, asked: Vec<Asked>) -> Result<Vec<Document>, Status> {
    let mut nodes = Vec::new();
    for name in asked.iter().map(|it| &it.node).collect::<BTreeSet<_>>() {
        // One that the leader does not hear either is not waited for.
        if is_ready(&usage.store, name)? {
            nodes.push(name.clone());
        }
    }
    let said: BTreeMap<String, Arc<Used>> = stream::iter(nodes)
        .map(|node| async move {
            let used = of_node(usage, &node).await;
            used.map(|used| (node, used))
        })
        .buffer_unordered(CONCURRENT_NODES)
        .filter_map(std::future::ready)
        .collect()
        .await;
    let answer = |asked: Asked| {
        let used = said.get(&asked.node)?;
        asked.answered(used).map(Document::Value)
    };
    Ok(asked.into_iter().filter_map(answer).collect())
}

fn is_ready(store: &Store, node: &str) -> Result<bool, Status> {
    let node = store.read_value(&NODE.key("", node))?;
    let conditions = node
        .as_ref()
        .and_then(|node| node["status"]["conditions"].as_array());
    let mut conditions = conditions.into_iter().flatten();
    Ok(conditions.any(|it| it["type"] == "Ready" && it["status"] == "True"))
}
