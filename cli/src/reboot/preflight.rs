//! Chooses the machines to reboot, and finds out what would go wrong before anything is touched.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use futures_util::{StreamExt, stream};
use serde_json::Value;
use trireme_client::{Client, ListOptions};
use trireme_controllers::{Change, View, scheduler};
use trireme_daemon::decision::maintenance::drain::{self, Budget, Fate, Pod, Service, Workloads};
use trireme_daemon::decision::maintenance::is_ready;
use trireme_daemon::decision::maintenance::{
    Machine, Operation, Process, ServerState, Statuses, check_quorum,
};
use trireme_model::daemon::REACHABLE_SERVERS_ANNOTATION;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;

use crate::connect::Connection;
use crate::machines::{self, CONCURRENCY};
use crate::status::{Status, collect_status};
use crate::{explain, rollout};

#[derive(Clone, Copy)]
pub enum Selection<'a> {
    All,
    /// The machines that have `/run/reboot-required`.
    Required,
    Named(&'a [String]),
}

#[derive(Default)]
pub struct Report {
    /// The selected machines, in their order.
    pub machines: Vec<Machine>,
    /// The reasons why a machine cannot be rebooted, or why its drain would never finish.
    pub obstacles: Vec<String>,
    pub warnings: Vec<String>,
}

async fn list(client: &Client, kind: &Kind) -> Result<Vec<Value>> {
    Ok(client.list(kind, &ListOptions::default()).await?.items)
}

pub async fn check(
    connection: &Connection,
    client: &Client,
    selection: Selection<'_>,
    force: bool,
) -> Result<Report> {
    let mut statuses = rollout::server_statuses(client).await?;
    let status = collect_status(client, None).await?;
    if let Some(server) = status.servers.iter().find(|server| !server.healthy) {
        bail!(
            "nothing was changed: server {} is unhealthy: {}",
            server.name,
            server.message
        );
    }
    let nodes = list(client, kinds::NODE).await?;
    let nodes: BTreeMap<&str, &Value> = nodes.iter().map(|node| (meta::name(node), node)).collect();

    let mut report = Report {
        machines: select(&status, &statuses, &nodes, selection)?,
        ..Report::default()
    };
    statuses.extend(node_statuses(connection, &report.machines, &nodes).await);
    if matches!(selection, Selection::Required) {
        for machine in &report.machines {
            let unknown = machine.statuses(&statuses).err();
            report
                .warnings
                .extend(unknown.map(|reason| format!("leaving out {machine}: {reason}")));
        }
        report
            .machines
            .retain(|machine| machine.requires_reboot(&statuses));
    }

    check_machines(&mut report, &status, &statuses, &nodes);
    check_drains(&mut report, client, &nodes, force).await?;
    Ok(report)
}

fn select(
    status: &Status,
    servers: &Statuses,
    nodes: &BTreeMap<&str, &Value>,
    selection: Selection<'_>,
) -> Result<Vec<Machine>> {
    let boots = nodes.iter().map(|(name, node)| {
        let boot = node["status"]["nodeInfo"]["bootID"]
            .as_str()
            .unwrap_or_default();
        (Process::Node((*name).to_owned()), boot.to_owned())
    });
    let leader = status.servers.iter().find(|server| server.role == "leader");
    let mut machines = Machine::group(servers, boots, leader.map_or("", |server| &server.name));

    if let Selection::Named(names) = selection {
        let is_named = |machine: &Machine, name: &String| {
            let mut processes = machine.processes.iter();
            processes.any(|process| process.name() == name || process.to_string() == *name)
        };
        for name in names {
            let exists = machines.iter().any(|machine| is_named(machine, name));
            ensure!(exists, "the cluster has no server or node named {name}");
        }
        machines.retain(|machine| names.iter().any(|name| is_named(machine, name)));
    }
    Ok(machines)
}

async fn node_statuses(
    connection: &Connection,
    selected: &[Machine],
    nodes: &BTreeMap<&str, &Value>,
) -> Statuses {
    let status_of = async |name: &str| {
        let node = machines::Machine::Node {
            name: name.to_owned(),
        };
        let status = match is_ready(nodes[name]) {
            true => node
                .status(connection)
                .await
                .map_err(|error| format!("{error:#}")),
            false => Err("it is not ready".to_owned()),
        };
        (Process::Node(name.to_owned()), status)
    };
    let names = selected.iter().flat_map(Machine::nodes);
    stream::iter(names)
        .map(status_of)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await
}

/// Reports the machines that cannot reboot, and those that the cluster cannot spare.
fn check_machines(
    report: &mut Report,
    status: &Status,
    statuses: &Statuses,
    nodes: &BTreeMap<&str, &Value>,
) {
    let state = |server: &crate::status::Server| ServerState {
        name: server.name.clone(),
        is_voter: server.role != "learner",
        is_witness: server.witness,
        ..ServerState::default()
    };
    let servers: Vec<ServerState> = status.servers.iter().map(state).collect();

    for machine in &report.machines {
        let mut obstacles = Vec::from_iter(machine.reboot_status(statuses).err());
        obstacles.extend(check_quorum(Operation::Reboot, machine, &servers).err());
        for server in status
            .servers
            .iter()
            .filter(|server| machine.servers().any(|name| name == server.name))
        {
            let dependent = nodes.iter().find(|(name, node)| {
                meta::annotation(node, REACHABLE_SERVERS_ANNOTATION) == Some(&server.address)
                    && is_ready(node)
                    && machine.nodes().all(|own| own != **name)
            });
            obstacles.extend(
                dependent
                    .map(|(name, _)| format!("node {name} reaches no server but {}", server.name)),
            );
        }
        let obstacles = obstacles
            .iter()
            .map(|obstacle| format!("{machine} cannot be rebooted: {obstacle}"));
        report.obstacles.extend(obstacles);
    }
}

/// Reports the drains that would never finish, and the Services that would lose all their endpoints.
async fn check_drains(
    report: &mut Report,
    client: &Client,
    nodes: &BTreeMap<&str, &Value>,
    force: bool,
) -> Result<()> {
    let view = explain::cluster::read(client, &scheduler::required_kinds(), "")
        .await?
        .view;
    let objects = list(client, kinds::POD).await?;
    let objects: BTreeMap<&str, &Value> = objects.iter().map(|pod| (meta::uid(pod), pod)).collect();
    let mut workloads = Workloads::default();
    objects
        .values()
        .filter_map(|pod| Pod::read(pod))
        .for_each(|pod| workloads.add_pod(pod));
    for object in list(client, kinds::POD_DISRUPTION_BUDGET).await? {
        let namespace = workloads
            .namespaces
            .entry(meta::namespace(&object).to_owned())
            .or_default();
        namespace.budgets.extend(Budget::read(&object));
    }
    for object in list(client, kinds::SERVICE).await? {
        let namespace = workloads
            .namespaces
            .entry(meta::namespace(&object).to_owned())
            .or_default();
        namespace.services.extend(Service::read(&object));
    }

    let pinned_owners = pinned_owners(client).await?;
    let owner =
        |pod: &Pod, field: &str| meta::controller_of(objects[pod.uid.as_str()])?[field].as_str();

    let by_node = workloads.by_node();
    for machine in &report.machines {
        let pods: Vec<&Pod> = machine
            .nodes()
            .filter_map(|name| by_node.get(name))
            .flatten()
            .copied()
            .collect();
        // Few drains depend on the scheduler, so it runs only on demand.
        let mut movable = None;
        let forecast = drain::forecast(&workloads, &pods, force, |pod| {
            let simulate = || {
                let is_pinned =
                    |pod: &Pod| owner(pod, "uid").is_some_and(|uid| pinned_owners.contains(uid));
                let replaced = pods
                    .iter()
                    .filter(|pod| pod.fate == Fate::Replaced && !is_pinned(pod));
                let replaced = replaced.map(|pod| objects[pod.uid.as_str()]);
                movable_pods(
                    view.clone(),
                    &Vec::from_iter(machine.nodes().map(|name| nodes[name])),
                    replaced,
                )
            };
            movable
                .get_or_insert_with(simulate)
                .as_ref()
                .is_ok_and(|keys| keys.contains(&pod.key()))
        });
        movable.transpose()?;

        for pod in pods.iter().filter(|pod| !pod.is_terminating) {
            let consequence = match pod.fate {
                Fate::Lost if force => "has no controller, and would be deleted",
                _ if owner(pod, "kind") == Some("Job") => {
                    "would be evicted, which its Job counts as a failure"
                }
                _ => continue,
            };
            report
                .warnings
                .push(format!("pod {} on {machine} {consequence}", pod.key()));
        }
        for obstacle in forecast.obstacles {
            report.obstacles.push(format!(
                "the drain of {machine} would never finish: {obstacle}"
            ));
        }
        for service in forecast.outages {
            report.warnings.push(format!(
                "Service {service} would lose all its endpoints with {machine}"
            ));
        }
    }
    Ok(())
}

/// Returns the UIDs of the controllers whose pod templates name a node, and thereby bypass the scheduler.
async fn pinned_owners(client: &Client) -> Result<BTreeSet<String>> {
    let mut uids = BTreeSet::new();
    for kind in [
        kinds::REPLICA_SET,
        kinds::REPLICATION_CONTROLLER,
        kinds::STATEFUL_SET,
        kinds::JOB,
    ] {
        for owner in list(client, kind).await? {
            let node = owner["spec"]["template"]["spec"]["nodeName"].as_str();
            if node.is_some_and(|node| !node.is_empty()) {
                uids.insert(meta::uid(&owner).to_owned());
            }
        }
    }
    Ok(uids)
}

/// Cordons `nodes` in the scheduler's what-if simulation, and returns those of `pods` that it places elsewhere.
fn movable_pods<'a>(
    mut view: View,
    nodes: &[&Value],
    pods: impl Iterator<Item = &'a Value>,
) -> Result<BTreeSet<String>> {
    for node in nodes {
        let mut cordoned = (*node).clone();
        cordoned["spec"]["unschedulable"] = true.into();
        view.update(kinds::NODE, Change::Upsert(cordoned))?;
    }
    let replacements = pods.map(|pod| {
        let mut replacement = pod.clone();
        if let Some(spec) = replacement["spec"].as_object_mut() {
            spec.remove("nodeName");
        }
        (kinds::POD.clone(), replacement)
    });

    let outcomes = scheduler::simulate(
        view,
        replacements.collect(),
        &|_| (),
        trireme_rules::OBJECT_RULES,
    )?;
    let pods = outcomes.into_iter().flat_map(|outcome| outcome.pods);
    let is_elsewhere = |name: &String| nodes.iter().all(|node| meta::name(node) != name);
    Ok(pods
        .filter(|pod| pod.node.as_ref().is_some_and(is_elsewhere))
        .map(|pod| pod.pod)
        .collect())
}
