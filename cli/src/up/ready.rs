//! Readiness checks of `trireme up`: waits for conditions, and reports the reason on timeout.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::Value;
use trireme_client::{Client, ListOptions};
use trireme_daemon::decision::maintenance::is_ready;
use trireme_model::kinds;

use super::pending;
use crate::balance::health;
use crate::local_cluster::kubeconfig;
use crate::local_cluster::process::tail;
use crate::local_cluster::state::{Machine, State};

/// Interval at which `trireme up` checks a readiness condition that it is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `trireme up` waits for each readiness condition. A healthy start takes a few seconds. The timeout is much
/// longer to allow for a slow or busy disk.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Connect timeout. An address in a local network namespace responds immediately or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between checks of why pods are not ready.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(1);
/// How long `trireme up` waits for a Deployment before it starts to report why the Deployment's pods are not ready.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Number of log lines that the error message shows when a server or node process exits during startup.
const TAIL_LINES: usize = 15;

/// Polls `check` until it returns `None`. A `Some` result describes the condition that is not met yet. Fails early if a
/// machine's process exits.
pub async fn poll_until(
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
                    "{} has exited; these are the last lines of its log {}:\n{}",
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

/// Waits until the first server has written the join token and its identity file, `server.json`.
pub async fn token(first: &Machine, state: &State) -> Result<()> {
    let path = first.data.join("server.json");
    poll_until(state, async || {
        Ok((!path.exists()).then(|| format!("{} does not exist yet", path.display())))
    })
    .await
}

/// Writes the administrator's kubeconfig, pointing to the local load balancer.
pub async fn kubeconfig(data: &Path, first: &Machine, state: &State) -> Result<()> {
    let source = first.data.join("kubeconfig");
    poll_until(state, async || {
        Ok((!source.exists()).then(|| format!("{} does not exist yet", source.display())))
    })
    .await?;
    kubeconfig::ensure(&data.join("kubeconfig"), &source, state.api_port)
}

/// Waits until every server is a voter and is ready. A degraded server is ready.
pub async fn servers(client: &Client, state: &State, report: &impl Fn(String)) -> Result<()> {
    let expected = state.servers().count();
    let mut reported = 0;
    poll_until(state, async || {
        let Ok(status) = client.cluster_status().await else {
            return Ok(Some("no server is reachable yet".to_owned()));
        };
        let mut count = 0;
        for entry in status.servers {
            // The PID of a server that is unreachable or being repaired is 0.
            let is_running_voter = entry.pid != 0 && matches!(&*entry.role, "leader" | "follower");
            let address = entry.server.unwrap_or_default().api_address;
            if is_running_voter && (entry.healthy || health::is_ready(&address).await) {
                count += 1;
            }
        }
        Ok(progress(count, expected, "servers", &mut reported, report))
    })
    .await
}

/// Waits until every node is Ready. Nodes in `started` must also have sent a heartbeat since `begin`, because a
/// restarted node's previous status remains visible for a while.
pub async fn nodes(
    client: &Client,
    state: &State,
    started: &BTreeSet<String>,
    begin: Timestamp,
    report: &impl Fn(String),
) -> Result<()> {
    let expected = state.nodes().count();
    let mut reported = 0;
    poll_until(state, async || {
        let Ok(list) = client.list(kinds::NODE, &ListOptions::default()).await else {
            return Ok(Some("failed to list nodes".to_owned()));
        };
        let has_fresh_heartbeat = |node: &Value| {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            !started.contains(name) || heartbeat(node).is_some_and(|at| at >= begin)
        };
        let ready = |node: &&Value| is_ready(node) && has_fresh_heartbeat(node);
        let count = list.items.iter().filter(ready).count();
        Ok(progress(count, expected, "nodes", &mut reported, report))
    })
    .await
}

/// Waits until `address` accepts TCP connections. Checking the status of the Deployment behind the address is not
/// enough, because its count of available replicas may date from before the cluster was restarted.
pub async fn wait_until_accepting(state: &State, address: SocketAddr) -> Result<()> {
    poll_until(state, async || {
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

/// Returns the time of the node's last heartbeat, in whole seconds.
fn heartbeat(node: &Value) -> Option<Timestamp> {
    let conditions = node["status"]["conditions"].as_array()?;
    let ready = conditions.iter().find(|one| one["type"] == "Ready")?;
    ready["lastHeartbeatTime"].as_str()?.parse().ok()
}

/// Waits until all replicas of a Deployment are available. After a delay, reports why its pods are not ready.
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
    poll_until(state, async || {
        let Ok(deployment) = client.get(kinds::DEPLOYMENT, namespace, name).await else {
            return Ok(Some(format!("{namespace}/{name} does not exist yet")));
        };
        let status = &deployment["status"];
        let spec = &deployment["spec"];
        let available = status["availableReplicas"].as_u64().unwrap_or(0);
        let expected = spec["replicas"].as_u64().unwrap_or(1);
        let is_observed = status["observedGeneration"] == deployment["metadata"]["generation"];
        if is_observed && available >= expected {
            return Ok(None);
        }
        if last_check.is_none_or(|at: Instant| at.elapsed() > DIAGNOSIS_INTERVAL) {
            last_check = Some(Instant::now());
            reasons = unready_reasons(client, state, &deployment).await;
            if begin.elapsed() > REPORT_DELAY {
                for reason in reasons.iter().filter(|reason| !reported.contains(*reason)) {
                    report(format!("waiting for {namespace}/{name}: {reason}"));
                }
                reported.clone_from(&reasons);
            }
        }
        let cause: String = reasons
            .iter()
            .map(|reason| format!("\n  {reason}"))
            .collect();
        Ok(Some(format!(
            "{available} of {expected} replicas of {namespace}/{name} are available{cause}"
        )))
    })
    .await
}

/// Returns the reasons why a Deployment's pods are not ready, or an empty list if the API is unavailable.
async fn unready_reasons(client: &Client, state: &State, deployment: &Value) -> Vec<String> {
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

    let node_options = ListOptions::default();
    let Ok(pods) = client.list(kinds::POD, &pod_options).await else {
        return Vec::new();
    };
    let Ok(nodes) = client.list(kinds::NODE, &node_options).await else {
        return Vec::new();
    };

    let data = state
        .nodes()
        .next()
        .map(|node| node.data.display().to_string())
        .unwrap_or_default();
    let mut all = pending::reasons(&pods.items, &nodes.items, &data);

    // If admission rejected the pods, there are no pods to inspect. The Deployment's `ReplicaFailure` condition has the
    // reason in that case.
    if let Some(failure) = deployment["status"]["conditions"]
        .as_array()
        .and_then(|all| all.iter().find(|one| one["type"] == "ReplicaFailure"))
        && failure["status"] == "True"
    {
        let message = failure["message"].as_str().unwrap_or_default();
        all.insert(
            0,
            format!("failed to create the Deployment's pods: {message}"),
        );
    }
    all
}

/// Reports progress each time `count` exceeds the last reported value. Returns a description of what is still missing,
/// or `None` once `count` has reached `expected`.
fn progress(
    count: usize,
    expected: usize,
    noun: &str,
    reported: &mut usize,
    report: &impl Fn(String),
) -> Option<String> {
    if count > *reported {
        *reported = count;
        report(format!("{noun}: {count} of {expected} ready"));
    }
    (count < expected).then(|| format!("{count} of {expected} {noun} are ready"))
}
