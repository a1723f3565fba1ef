//! Waiting for conditions, with the reason when one does not come.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::Value;
use trireme_client::{Client, ListOptions};
use trireme_model::kinds;

use super::pending;
use super::process::tail;
use super::state::{Machine, State};
use crate::status::is_ready;

/// Between looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A healthy start takes a few seconds; a slow or loaded disk gets this long.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// What is in the next namespace answers at once or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Between looks at what keeps pods.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(1);
/// What keeps pods for so long is told while it is waited for.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Lines of a log shown when a process has ended.
const TAIL_LINES: usize = 15;

/// Looks until `look` answers `None`; what it answers otherwise is what is waited for. Ends early when
/// one of the machines' processes has ended.
pub async fn until(
    state: &State,
    mut check: impl AsyncFnMut() -> Result<Option<String>>,
) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let Some(missing) = check().await? else {
            return Ok(());
        };
        for machine in &state.machines {
            if machine.process.is_some_and(|process| !process.is_alive()) {
                bail!(
                    "{} has exited; the last lines of {}:\n{}",
                    machine.name,
                    machine.log.display(),
                    tail(&machine.log, TAIL_LINES)
                );
            }
        }
        if Instant::now() > deadline {
            bail!("timed out after {} s: {missing}", READY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The first server's token and identity exist.
pub async fn token(first: &Machine, state: &State) -> Result<()> {
    let path = first.data.join("server.json");
    until(state, async || {
        Ok((!path.exists()).then(|| format!("{} does not exist yet", path.display())))
    })
    .await
}

/// Writes the administrator's kubeconfig for this machine's own local address.
pub async fn kubeconfig(data: &Path, first: &Machine, state: &State) -> Result<()> {
    let source = first.data.join("kubeconfig");
    until(state, async || {
        Ok((!source.exists()).then(|| format!("{} does not exist yet", source.display())))
    })
    .await?;
    super::kubeconfig::ensure(&data.join("kubeconfig"), &source, state.api_port)
}

/// Every server is a healthy voter.
pub async fn servers(client: &Client, state: &State, report: &impl Fn(String)) -> Result<()> {
    let wanted = state.servers().count();
    let mut reported = 0;
    until(state, async || {
        let Ok(status) = client.cluster_status().await else {
            return Ok(Some("no server is reachable yet".to_owned()));
        };
        let count = status
            .servers
            .iter()
            .filter(|server| server.healthy && matches!(&*server.role, "leader" | "follower"))
            .count();
        Ok(progress(count, wanted, "servers", &mut reported, report))
    })
    .await
}

/// Every node is Ready and has said so since `begin`: of a machine that was started again, the cluster shows for
/// a while what was true before.
pub async fn nodes(
    client: &Client,
    state: &State,
    started: &BTreeSet<String>,
    begin: Timestamp,
    report: &impl Fn(String),
) -> Result<()> {
    let wanted = state.nodes().count();
    let mut reported = 0;
    until(state, async || {
        let Ok(list) = client.list(kinds::NODE, &ListOptions::default()).await else {
            return Ok(Some("failed to list nodes".to_owned()));
        };
        let has_fresh_heartbeat = |node: &Value| {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            !started.contains(name) || heartbeat(node).is_some_and(|at| at >= begin)
        };
        let ready = |node: &&Value| is_ready(node) && has_fresh_heartbeat(node);
        let count = list.items.iter().filter(ready).count();
        Ok(progress(count, wanted, "nodes", &mut reported, report))
    })
    .await
}

/// Something takes connections there: replicas that are available by name may be those of before a restart.
pub async fn accepts(state: &State, address: SocketAddr) -> Result<()> {
    until(state, async || {
        let connecting = tokio::net::TcpStream::connect(address);
        let cause = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(_)) => return Ok(None),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "connection timed out".to_owned(),
        };
        Ok(Some(format!("failed to connect to {address}: {cause}")))
    })
    .await
}

/// When the node last told of its own state; the API keeps whole seconds.
fn heartbeat(node: &Value) -> Option<Timestamp> {
    let conditions = node["status"]["conditions"].as_array()?;
    let ready = conditions.iter().find(|one| one["type"] == "Ready")?;
    ready["lastHeartbeatTime"].as_str()?.parse().ok()
}

/// Every replica of a deployment is available. What keeps its pods is told when it has done so for a while.
pub async fn deployment(
    client: &Client,
    state: &State,
    (namespace, name): (&str, &str),
    report: &impl Fn(String),
) -> Result<()> {
    let begin = Instant::now();
    let mut last_check = None;
    let mut reasons = Vec::new();
    let mut reported = Vec::new();
    until(state, async || {
        let Ok(deployment) = client.get(kinds::DEPLOYMENT, namespace, name).await else {
            return Ok(Some(format!("{namespace}/{name} does not exist yet")));
        };
        let (status, spec) = (&deployment["status"], &deployment["spec"]);
        let available = status["availableReplicas"].as_u64().unwrap_or(0);
        let wanted = spec["replicas"].as_u64().unwrap_or(1);
        let is_observed = status["observedGeneration"] == deployment["metadata"]["generation"];
        if is_observed && available >= wanted {
            return Ok(None);
        }
        if last_check.is_none_or(|at: Instant| at.elapsed() > DIAGNOSIS_INTERVAL) {
            last_check = Some(Instant::now());
            reasons = pods_reasons(client, state, &deployment).await;
            if begin.elapsed() > REPORT_DELAY {
                for reason in reasons.iter().filter(|reason| !reported.contains(*reason)) {
                    report(format!("waiting for {namespace}/{name}: {reason}"));
                }
                reported.clone_from(&reasons);
            }
        }
        let cause: String = reasons.iter().map(|it| format!("\n  {it}")).collect();
        Ok(Some(format!(
            "{available} of {wanted} replicas of {namespace}/{name} are available{cause}"
        )))
    })
    .await
}

/// What keeps a deployment's pods; nothing when that cannot be read now.
async fn pods_reasons(client: &Client, state: &State, deployment: &Value) -> Vec<String> {
    let labels = deployment["spec"]["selector"]["matchLabels"].as_object();
    let selector: Vec<String> = labels
        .into_iter()
        .flatten()
        .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()))
        .collect();
    let pod_options = ListOptions {
        namespace: deployment["metadata"]["namespace"]
            .as_str()
            .map(str::to_owned),
        label_selector: selector.join(","),
        ..ListOptions::default()
    };
    let everywhere = ListOptions::default();
    let (Ok(pods), Ok(nodes)) = (
        client.list(kinds::POD, &pod_options).await,
        client.list(kinds::NODE, &everywhere).await,
    ) else {
        return Vec::new();
    };
    let data = state
        .nodes()
        .next()
        .map(|node| node.data.display().to_string())
        .unwrap_or_default();
    let mut all = pending::reasons(&pods.items, &nodes.items, &data);
    // The pods themselves may be refused.
    if let Some(failure) = deployment["status"]["conditions"]
        .as_array()
        .and_then(|all| all.iter().find(|one| one["type"] == "ReplicaFailure"))
        && failure["status"] == "True"
    {
        let message = failure["message"].as_str().unwrap_or_default();
        all.insert(0, format!("failed to create its pods: {message}"));
    }
    all
}

/// Tells of each step once; answers what is missing.
fn progress(
    count: usize,
    wanted: usize,
    what: &str,
    reported: &mut usize,
    report: &impl Fn(String),
) -> Option<String> {
    if count > *reported {
        *reported = count;
        report(format!("{what}: {count} of {wanted} ready"));
    }
    (count < wanted).then(|| format!("{count} of {wanted} {what} are ready"))
}
