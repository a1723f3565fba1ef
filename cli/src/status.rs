//! `trireme status`: shows the health of servers, nodes and workloads.

mod cluster_version;
mod failure_tolerance;
mod split_brain;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use serde::Serialize;
use serde_json::Value;
use trireme_client::{Client, ListOptions};
use trireme_daemon::decision::maintenance::{State as PlanState, has_condition, is_ready};
use trireme_daemon::decision::status as decision;
use trireme_daemon::decision::zone_tolerance::ZoneTolerance;
use trireme_model::kinds::{self, Kind};
use trireme_model::{meta, pod_network};

use crate::connect::ClusterFlags;
use crate::local_cluster::process::ProcessId;
use crate::local_cluster::state::State;
use crate::output::{Format, format_megabytes, table};
use cluster_version::ClusterVersion;
use failure_tolerance::FailureTolerance;

/// Window over which CPU usage is measured.
const USAGE_WINDOW: Duration = Duration::from_secs(1);

const NO_QUORUM: &str = "Quorum is lost: nothing can be read or written until more servers are reachable. If the network is \
     partitioned, the other side may have a quorum: run `trireme status` there too. If the servers are lost permanently, use \
     `trireme recover` to continue with one server.";

const NO_LEADER: &str = "The cluster has no leader: nothing can be read or written. See the HEALTH column for each server's problem; a \
     server whose disk is completely full cannot vote.";

/// How long to wait for an election before reporting that there is no leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a read before reporting that the quorum is lost. It covers round trips between distant sites.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
    /// Exit with 1 unless all servers and nodes are healthy, and no reboot or upgrade has stopped
    #[arg(long)]
    fail_if_unhealthy: bool,
}

/// The JSON output of `trireme status`. Scripts rely on its field names.
#[derive(Debug, Serialize)]
pub struct Status {
    pub servers: Vec<Server>,
    pub nodes: Vec<Node>,
    pub workloads: Vec<Workload>,
    pub level: ClusterVersion,
    /// True if a quorum of servers is reachable, so that writes are possible.
    pub majority: bool,
    /// True if the cluster has a leader. If there is no leader, the nodes and workloads cannot be listed.
    pub led: bool,
    /// The servers that lead separate clusters, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub split_brain: Vec<String>,
    pub failure_tolerance: FailureTolerance,
    /// `None` if no server has a zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_tolerance: Option<ZoneTolerance>,
    /// Resources that the user may not list in all namespaces. They are missing from `nodes` and `workloads`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forbidden: Vec<String>,
    /// The reason why the nodes and workloads could not be listed although the cluster has a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub list_error: Option<String>,
    /// The rolling reboot or upgrade that is running or has stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
}

#[derive(Debug, Serialize)]
pub struct Maintenance {
    pub stopped: bool,
    pub message: String,
}

impl Status {
    /// Returns the first reason why the cluster is not known to be healthy.
    fn problem(&self) -> Option<String> {
        if let Some(server) = self.servers.iter().find(|server| !server.healthy) {
            return Some(format!(
                "server {} is unhealthy: {}",
                server.name, server.message
            ));
        }
        if !self.led
            || self
                .forbidden
                .iter()
                .any(|resource| resource == kinds::NODE.plural())
        {
            return Some("the health of the nodes is unknown".to_owned());
        }
        let is_unhealthy = |node: &&Node| !node.ready || !node.network_problems.is_empty();
        if let Some(node) = self.nodes.iter().find(is_unhealthy) {
            return Some(format!("node {} is {}", node.name, node.health()));
        }
        let stopped = self
            .maintenance
            .as_ref()
            .filter(|maintenance| maintenance.stopped);
        stopped.map(|maintenance| maintenance.message.clone())
    }
}

#[derive(Debug, Default, Serialize)]
pub struct Server {
    pub name: String,
    pub address: String,
    pub pid: Option<u32>,
    pub role: String,
    pub term: u64,
    pub applied_index: u64,
    /// Number of Raft log entries by which this server trails the most up-to-date server.
    pub lag: u64,
    pub healthy: bool,
    pub message: String,
    /// The server's version and commit; empty if it does not report them.
    pub program: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// CPU usage as a percentage of one core.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<f64>,
}

#[derive(Debug, Default, Serialize)]
pub struct Node {
    pub name: String,
    pub address: String,
    pub pid: Option<u32>,
    pub ready: bool,
    /// The conditions that show that the node's pod network is impaired.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub network_problems: Vec<&'static str>,
    pub pods: usize,
    /// The node's `kubeletVersion`.
    pub version: String,
    /// The number of servers that the node can reach, if they are a minority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachable_servers: Option<usize>,
}

impl Node {
    fn health(&self) -> String {
        match (self.ready, &self.network_problems[..]) {
            (false, _) => "not ready".to_owned(),
            (true, []) => "ready".to_owned(),
            (true, problems) => format!("ready, but has {}", problems.join(" and ")),
        }
    }
}

#[derive(Debug, Serialize)]
pub struct Workload {
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub ready: u64,
    pub desired: u64,
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    let client = connection.client()?;
    let mut status = collect_status(&client, connection.up.as_ref()).await?;
    if status.majority && status.led {
        status.maintenance = unfinished_maintenance(&client).await;
    }
    match options.output {
        Format::Json => println!("{}", serde_json::to_string_pretty(&status)?),
        Format::Text => print!("{}", text(&status)),
    }
    if !status.split_brain.is_empty() {
        bail!(split_brain::advice(&status.split_brain));
    }
    if let Some(error) = &status.list_error {
        bail!("failed to list the nodes and workloads: {error}");
    }
    if let Some(problem) = status.problem().filter(|_| options.fail_if_unhealthy) {
        bail!(problem);
    }
    Ok(())
}

/// Returns `None` also for a server whose release has no rolling maintenance.
async fn unfinished_maintenance(client: &Client) -> Option<Maintenance> {
    let plan = crate::rollout::state(client).await.ok()?.plan?;
    (!plan.is_finished()).then(|| Maintenance {
        stopped: matches!(plan.state, PlanState::Stopped { .. }),
        message: plan.summary(),
    })
}

pub async fn collect_status(client: &Client, state: Option<&State>) -> Result<Status> {
    let mut cluster = split_brain::fetch_settled_status(client).await?;
    let split_brain = split_brain::mark_leaders(&mut cluster);
    let newest = cluster
        .servers
        .iter()
        .map(|server| server.applied_index)
        .max()
        .unwrap_or(0);
    let mut servers: Vec<Server> = cluster
        .servers
        .iter()
        .map(|status| {
            let server = status.server.clone().unwrap_or_default();
            Server {
                name: server.name,
                witness: decision::is_witness(status),
                zone: status.zone.clone(),
                address: server.api_address,
                pid: (status.pid != 0).then_some(status.pid),
                role: status.role.clone(),
                term: status.term,
                applied_index: status.applied_index,
                lag: if status.pid == 0 {
                    0
                } else {
                    newest.saturating_sub(status.applied_index)
                },
                healthy: status.healthy,
                message: status.message.clone(),
                program: status.program.clone(),
                memory_bytes: None,
                cpu_percent: None,
            }
        })
        .collect();
    measure(&mut servers, state).await;

    let quorum_tolerance = decision::failure_tolerance(&cluster.servers);
    let mut status = Status {
        majority: decision::has_quorum(&cluster.servers) || can_read(client).await,
        led: decision::leader(&cluster.servers).is_some(),
        split_brain,
        failure_tolerance: FailureTolerance::of(quorum_tolerance, None),
        zone_tolerance: ZoneTolerance::of(&cluster.servers),
        servers,
        nodes: Vec::new(),
        workloads: Vec::new(),
        level: ClusterVersion::of(&cluster),
        forbidden: Vec::new(),
        list_error: None,
        maintenance: None,
    };
    if !status.majority {
        // Without quorum, no objects can be read.
        return Ok(status);
    }

    let objects = async {
        let mut forbidden = Vec::new();
        let nodes = nodes(client, state, &mut forbidden).await?;
        let workloads = workloads(client, &mut forbidden).await?;
        anyhow::Ok((nodes, workloads, forbidden))
    };
    let read = if status.led {
        match objects.await {
            Ok(read) => Some(read),
            Err(error) => {
                status.list_error = Some(format!("{error:#}"));
                return Ok(status);
            }
        }
    } else {
        let read = tokio::time::timeout(ELECTION_TIMEOUT, objects).await;
        read.ok().and_then(Result::ok)
    };
    status.led = read.is_some();
    (status.nodes, status.workloads, status.forbidden) = read.unwrap_or_default();
    if status.led
        && !status
            .forbidden
            .iter()
            .any(|resource| resource == kinds::NODE.plural())
    {
        status.failure_tolerance = FailureTolerance::of(quorum_tolerance, Some(&status.nodes));
    }
    Ok(status)
}

/// Returns true if a linearizable read succeeds. A server that reaches few others can still have a quorum through the
/// leader.
async fn can_read(client: &Client) -> bool {
    let reading = client.get(kinds::NAMESPACE, "", "default");
    matches!(
        tokio::time::timeout(QUORUM_TIMEOUT, reading).await,
        Ok(Ok(_))
    )
}

/// Lists all objects of a kind. If RBAC denies the request, records the kind in `forbidden` and returns an empty list.
async fn list(client: &Client, kind: &Kind, forbidden: &mut Vec<String>) -> Result<Vec<Value>> {
    match client.list(kind, &ListOptions::default()).await {
        Err(error) if error.is_forbidden() => {
            forbidden.push(kind.plural().to_owned());
            Ok(Vec::new())
        }
        // Treat a kind that the API server does not serve as empty. This happens if the server runs an older release.
        Err(error) if error.is_not_found() => Ok(Vec::new()),
        listed => Ok(listed?.items),
    }
}

async fn nodes(
    client: &Client,
    state: Option<&State>,
    forbidden: &mut Vec<String>,
) -> Result<Vec<Node>> {
    let pods = list(client, kinds::POD, forbidden).await?;
    let mut pods_on: BTreeMap<String, usize> = BTreeMap::new();
    for pod in &pods {
        let finished = matches!(
            pod["status"]["phase"].as_str(),
            Some("Succeeded" | "Failed")
        );
        if let Some(node) = pod["spec"]["nodeName"].as_str()
            && !finished
        {
            *pods_on.entry(node.to_owned()).or_default() += 1;
        }
    }

    let nodes = list(client, kinds::NODE, forbidden).await?;
    let nodes = nodes.iter().map(|node| {
        let name = meta::name(node).to_owned();
        Node {
            address: internal_address(node),
            pid: state.and_then(|state| {
                let machine = state.nodes().find(|machine| machine.name == name)?;
                let process = machine.process.filter(|process| process.is_alive())?;
                u32::try_from(process.pid).ok()
            }),
            ready: is_ready(node),
            network_problems: pod_network::PROBLEMS
                .into_iter()
                .filter(|name| has_condition(node, name))
                .collect(),
            pods: pods_on.get(&name).copied().unwrap_or(0),
            version: node["status"]["nodeInfo"]["kubeletVersion"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            reachable_servers: node["metadata"]["annotations"]
                [trireme_model::daemon::REACHABLE_SERVERS_ANNOTATION]
                .as_str()
                .map(|addresses| addresses.split(',').count()),
            name,
        }
    });
    Ok(nodes.collect())
}

async fn workloads(client: &Client, forbidden: &mut Vec<String>) -> Result<Vec<Workload>> {
    let mut workloads = Vec::new();
    for kind in [
        kinds::DEPLOYMENT,
        kinds::REPLICA_SET,
        kinds::REPLICATION_CONTROLLER,
    ] {
        let listed = list(client, kind, forbidden).await?;
        // Skip objects that have a controller owner reference, such as a Deployment's ReplicaSets. The controller is
        // listed instead.
        let top_level = listed
            .iter()
            .filter(|object| meta::controller_of(object).is_none());
        workloads.extend(top_level.map(|object| workload(kind, object)));
    }
    Ok(workloads)
}

fn workload(kind: &'static Kind, object: &Value) -> Workload {
    Workload {
        kind: kind.kind(),
        namespace: meta::namespace(object).to_owned(),
        name: meta::name(object).to_owned(),
        ready: object["status"]["readyReplicas"].as_u64().unwrap_or(0),
        desired: object["spec"]["replicas"].as_u64().unwrap_or(0),
    }
}

/// Measures the memory and CPU usage of the servers that `trireme up` runs on this machine.
async fn measure(servers: &mut [Server], state: Option<&State>) {
    let Some(state) = state else { return };
    let processes: BTreeMap<String, ProcessId> = state
        .servers()
        .filter_map(|machine| Some((machine.name.clone(), machine.process?)))
        .collect();
    let usage = |server: &Server| {
        processes
            .get(&server.name)
            .and_then(|process| process.usage())
    };
    let before: Vec<_> = servers.iter().map(&usage).collect();
    tokio::time::sleep(USAGE_WINDOW).await;
    for (server, before) in servers.iter_mut().zip(before) {
        let Some((before, after)) = before.zip(usage(server)) else {
            continue;
        };
        let used = after.cpu.saturating_sub(before.cpu);
        server.memory_bytes = Some(after.resident_bytes);
        server.cpu_percent = Some(used.as_secs_f64() / USAGE_WINDOW.as_secs_f64() * 100.0);
    }
}

fn internal_address(node: &Value) -> String {
    node["status"]["addresses"]
        .as_array()
        .and_then(|addresses| {
            addresses
                .iter()
                .find(|address| address["type"] == "InternalIP")
        })
        .and_then(|address| address["address"].as_str())
        .unwrap_or("")
        .to_owned()
}

pub fn text(status: &Status) -> String {
    let pid = |pid: Option<u32>| pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
    let version = |text: &str| if text.is_empty() { "-" } else { text }.to_owned();
    let servers: Vec<Vec<String>> = status
        .servers
        .iter()
        .map(|server| {
            // Show a dash for an unreachable server, because zeros would look like real values.
            let if_reachable = |value: u64| {
                server
                    .pid
                    .map_or_else(|| "-".to_owned(), |_| value.to_string())
            };
            vec![
                server.name.clone(),
                server.address.clone(),
                pid(server.pid),
                server.role.clone(),
                if_reachable(server.term),
                if_reachable(server.applied_index),
                if_reachable(server.lag),
                match (server.healthy, &server.message) {
                    (true, warning) if warning.is_empty() => "healthy".to_owned(),
                    (true, warning) => format!("healthy; {warning}"),
                    (false, problem) => problem.clone(),
                },
                server
                    .memory_bytes
                    .map_or_else(|| "-".to_owned(), format_megabytes),
                server
                    .cpu_percent
                    .map_or_else(|| "-".to_owned(), |percent| format!("{percent:.1}%")),
                version(&server.program),
            ]
        })
        .collect();

    let nodes: Vec<Vec<String>> = status
        .nodes
        .iter()
        .map(|node| {
            vec![
                node.name.clone(),
                node.address.clone(),
                pid(node.pid),
                node.health(),
                node.pods.to_string(),
                version(&node.version),
            ]
        })
        .collect();

    let workloads: Vec<Vec<String>> = status
        .workloads
        .iter()
        .map(|workload| {
            vec![
                format!("{}/{}", workload.kind.to_lowercase(), workload.name),
                workload.namespace.clone(),
                format!("{}/{}", workload.ready, workload.desired),
            ]
        })
        .collect();
    let headings = [
        "SERVER", "ADDRESS", "PID", "ROLE", "TERM", "APPLIED", "LAG", "HEALTH", "MEMORY", "CPU",
        "VERSION",
    ];
    if !status.majority {
        return format!("{}\n{NO_QUORUM}\n", table(&headings, &servers));
    }
    if !status.led {
        return format!("{}\n{NO_LEADER}\n", table(&headings, &servers));
    }
    if status.list_error.is_some() || !status.split_brain.is_empty() {
        return table(&headings, &servers);
    }

    let omitted = match status.forbidden.join(", ") {
        resources if resources.is_empty() => resources,
        resources => {
            format!(
                "These resources are not counted because you are not allowed to list them: {resources}\n"
            )
        }
    };
    let zones = status.zone_tolerance.as_ref();
    let zones = zones.map_or_else(String::new, |zones| format!("{}\n", zones.text()));
    let maintenance = status.maintenance.as_ref();
    let maintenance = maintenance.map_or_else(String::new, |maintenance| {
        format!("{}\n", maintenance.message)
    });
    format!(
        "{}\n{}\n{}\n{omitted}{maintenance}{}\n{zones}{}\n",
        table(&headings, &servers),
        table(
            &["NODE", "ADDRESS", "PID", "HEALTH", "PODS", "VERSION"],
            &nodes
        ),
        table(&["WORKLOAD", "NAMESPACE", "READY"], &workloads),
        status.failure_tolerance.text(),
        status.level.text(),
    )
}
