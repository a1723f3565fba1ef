//! Node failover to servers that joined the cluster after the node. A node can reach such servers only through server
//! discovery, because they were neither on its command line nor in the membership when its agent started.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use e2e::eventually;
use nix::sys::signal::Signal;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::{ActiveFault, has_three_servers, process};
use crate::api::{Client, Server};
use crate::cluster::Machines;
use crate::workload::Verdict;

/// Timeout for a membership change, for a removed server to exit, and for a node agent to start, on a loaded host.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Duration of a node's Lease. A node that does not renew its Lease within this time is considered lost.
const LEASE_DURATION: Duration = Duration::from_secs(10);

/// Shrinks the cluster to its first server, and restarts the node agents so that they know only that server. Then adds
/// the other servers as new members, and kills the first server.
pub fn fail_over(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "late-servers") {
        return Ok(None);
    }
    if machines.nodes.is_empty() {
        println!("late-servers: skipped: the cluster has no nodes");
        return Ok(None);
    }

    let cluster = &machines.cluster;
    let targets = machines.targets()?;
    let first = &machines.servers[0];
    let later = &machines.servers[1..];
    let args = later.iter().map(|name| remove_server(machines, name));
    let args = args.collect::<Result<Vec<_>>>()?;
    for node in &machines.nodes {
        restart_with_one_server(machines, node, &targets[0].address.to_string())?;
        wait_for_renewal(&targets[0], node, STEP_TIMEOUT)?;
    }

    for (name, args) in later.iter().zip(args) {
        let pid = cluster.start_machine(name, &machines.program, &args)?;
        machines.members.wait_until_serving(pid)?;
    }
    eventually("the new servers are voters", STEP_TIMEOUT, || {
        crate::intact::check_members(&machines.servers, &machines.members.status()?)
    })?;

    // A node learns of new members asynchronously. Allow it the time of one more Lease renewal.
    for node in &machines.nodes {
        wait_for_renewal(&targets[0], node, STEP_TIMEOUT)?;
    }
    let mut fault = process::kill_servers(machines, vec![first.clone()])?;
    let survivor = targets[1].clone();
    let nodes = machines.nodes.clone();
    fault.check = Some((
        "failover",
        Box::new(move || match check_nodes(&survivor, &nodes) {
            Ok(()) => Verdict::Valid("every node is ready and renews its Lease".into()),
            Err(error) => Verdict::Invalid(format!("{error:#}")),
        }),
    ));
    Ok(Some(fault))
}

/// Removes a running server from the cluster and wipes its disk. Returns the server's command-line arguments.
pub(super) fn remove_server(machines: &Machines, name: &str) -> Result<Vec<String>> {
    let path = format!("/proc/{}/cmdline", machines.cluster.pid_of(name)?);
    let command_line = std::fs::read_to_string(&path)?;
    eventually("the server is removed and exits", STEP_TIMEOUT, || {
        // The command line of a process that has exited is empty or missing.
        if std::fs::read(&path).unwrap_or_default().is_empty() {
            return Ok(());
        }
        machines.members.remove(name)?;
        Err(anyhow!("{name} is still running"))
    })?;
    machines.disks.wipe(name)?;
    let args = command_line.split_terminator('\0').skip(1);
    Ok(args.map(str::to_owned).collect())
}

/// Restarts a node agent with the flags and the saved server list that it would have after joining a single-server
/// cluster at `address`.
fn restart_with_one_server(machines: &Machines, node: &str, address: &str) -> Result<()> {
    let cluster = &machines.cluster;
    let mut args = cluster.stop_machine(node, Signal::SIGTERM)?;
    let join = args.iter_mut().skip_while(|arg| *arg != "--join").nth(1);
    *join.context("the node agent has no --join argument")? = address.to_owned();
    let path = cluster.data().join(node).join("node.json");
    let mut saved: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    saved["servers"] = json!([address]);
    saved["members"] = json!([address]);
    std::fs::write(&path, saved.to_string())?;
    cluster.start_machine(node, &machines.program, &args)?;
    Ok(())
}

fn get(server: &Server, path: &str) -> Result<Value> {
    let response = super::client_runtime()?.block_on(Client::new(server.clone()).get(path));
    let response = response.map_err(|error| anyhow!("failed to get {path}: {error}"))?;
    let error = response.error_message();
    ensure!(response.is_ok(), "failed to get {path}: {error}");
    Ok(response.body)
}

fn wait_for_renewal(server: &Server, node: &str, timeout: Duration) -> Result<()> {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}");
    let mut first = None;
    eventually(&format!("{node} renews its Lease"), timeout, || {
        let time = get(server, &path)?["spec"]["renewTime"].clone();
        let first = first.get_or_insert_with(|| time.clone());
        ensure!(time != *first, "the last renewal was at {time}");
        Ok(())
    })?;
    Ok(())
}

fn check_nodes(server: &Server, nodes: &[String]) -> Result<()> {
    for node in nodes {
        wait_for_renewal(server, node, LEASE_DURATION)?;
        let object = get(server, &format!("/api/v1/nodes/{node}"))?;
        let conditions = object["status"]["conditions"].as_array();
        let mut conditions = conditions.into_iter().flatten();
        let is_ready = conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        ensure!(is_ready, "{node} is not ready");
    }
    Ok(())
}
