//! Tests that `trireme status`, `/readyz` and the metrics report the same health for a server.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::rest::{Rest, RestResponse};
use e2e::{Cluster, eventually};
use nix::sys::signal::Signal;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

fn get(cluster: &Cluster, server: &str, path: &str) -> Result<RestResponse> {
    let kubeconfig = cluster.data().join(server).join("kubeconfig");
    let rest = Rest::of_kubeconfig(&kubeconfig, cluster.scratch())?;
    rest.send("GET", path, "application/json", b"")
}

fn metric(cluster: &Cluster, server: &str, series: &str) -> Result<f64> {
    let text = get(cluster, server, "/metrics")?.text;
    let mut samples = text.lines().filter_map(|line| line.rsplit_once(' '));
    let sample = samples.find(|(name, _)| *name == series);
    Ok(sample
        .with_context(|| format!("no series {series}"))?
        .1
        .parse()?)
}

/// Returns the output of `trireme status`. Panics unless it lists every server exactly once.
fn status(cluster: &Cluster) -> Result<Value> {
    let status = cluster.status()?;
    let servers = status["servers"].as_array().context("no servers")?;
    let names: Vec<_> = servers
        .iter()
        .filter_map(|it| it["name"].as_str())
        .collect();
    assert_eq!(names, SERVERS, "{status}");
    Ok(status)
}

/// Checks that all three sources report a server as healthy, or that all report it as unhealthy.
fn check_verdict(cluster: &Cluster, index: usize, is_healthy: bool) -> Result<()> {
    let status = status(cluster)?;
    let server = SERVERS[index];
    ensure!(
        status["servers"][index]["healthy"] == is_healthy,
        "{status}"
    );
    let ready = get(cluster, server, "/readyz")?;
    ensure!((ready.code == 200) == is_healthy, "{ready:?}");
    let value = metric(cluster, server, "trireme_server_healthy")?;
    ensure!((value > 0.0) == is_healthy, "the metric is {value}");
    Ok(())
}

fn wait_until_all_healthy(cluster: &Cluster) -> Result<()> {
    eventually("all servers are healthy", TIMEOUT, || {
        (0..SERVERS.len()).try_for_each(|index| check_verdict(cluster, index, true))?;
        let status = status(cluster)?;
        ensure!(status["failure_tolerance"]["servers"] == 1, "{status}");
        Ok(())
    })?;
    Ok(())
}

#[test]
fn all_sources_agree_through_quorum_loss_and_repair() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "3", "--nodes", "0"])?;
    wait_until_all_healthy(&cluster)?;
    let repairs = || metric(&cluster, "server-3", "trireme_store_repairs_total");
    ensure!(repairs()? == 0.0);

    // While server-2 is down, the damaged server-3 cannot be repaired, and server-1 has no quorum.
    let second = cluster.stop_machine("server-2", Signal::SIGKILL)?;
    let third = cluster.stop_machine("server-3", Signal::SIGKILL)?;
    std::fs::write(cluster.data().join("server-3/store/db/CURRENT"), "garbage")?;
    cluster.start_machine("server-3", &trireme()?, &third)?;
    eventually("each server's problem is reported", TIMEOUT, || {
        check_verdict(&cluster, 0, false)?;
        let status = status(&cluster)?;
        let message = |index: usize| status["servers"][index]["message"].to_string();
        ensure!(message(1).contains("unreachable"), "{status}");
        ensure!(message(2).contains("the store is damaged"), "{status}");
        ensure!(status["failure_tolerance"]["servers"] == 0, "{status}");
        Ok(())
    })?;
    ensure!(get(&cluster, "server-1", "/livez")?.code == 200);

    cluster.start_machine("server-2", &trireme()?, &second)?;
    wait_until_all_healthy(&cluster)?;
    ensure!(repairs()? == 1.0);
    cluster.down()
}

/// Runs `nft` in the network namespace of a machine.
fn nft(cluster: &Cluster, machine: &str, script: &str) -> Result<()> {
    let machine = cluster.machine(machine)?;
    let namespace = machine["namespace"].as_str().context("no namespace")?;
    let mut nsenter = Command::new("nsenter");
    nsenter.args([&format!("--net={namespace}"), "nft", script]);
    ensure!(nsenter.status()?.success(), "nft failed: {script}");
    Ok(())
}

#[test]
fn a_node_that_reaches_only_one_server_removes_the_failure_tolerance() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "3", "--nodes", "1", "--no-sample"])?;
    wait_until_all_healthy(&cluster)?;
    // The agent probes the servers when it starts, so a restart saves the wait for the next probe.
    let args = cluster.stop_machine("node-1", Signal::SIGTERM)?;
    nft(
        &cluster,
        "node-1",
        "add table ip firewall; add chain ip firewall in { type filter hook input priority 0; }",
    )?;
    for (server, packets) in [(SERVERS[1], ""), (SERVERS[2], "ip length > 1200")] {
        let machine = cluster.machine(server)?;
        let address = machine["address"].as_str().context("no address")?;
        nft(
            &cluster,
            "node-1",
            &format!("add rule ip firewall in ip saddr {address} {packets} drop"),
        )?;
    }

    cluster.start_machine("node-1", &trireme()?, &args)?;
    eventually("the node limits the failure tolerance", TIMEOUT, || {
        let tolerance = status(&cluster)?["failure_tolerance"].clone();
        ensure!(
            tolerance["quorum"] == 1 && tolerance["servers"] == 0,
            "{tolerance}"
        );
        ensure!(
            tolerance["nodes_with_few_servers"][0] == "node-1",
            "{tolerance}"
        );
        Ok(())
    })?;
    nft(&cluster, "node-1", "delete table ip firewall")?;
    wait_until_all_healthy(&cluster)?;
    cluster.down()
}

#[test]
fn a_firewall_between_servers_removes_the_tolerance_but_not_the_quorum() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "3", "--nodes", "0"])?;
    let address = |server| anyhow::Ok(cluster.machine(server)?["address"].to_string());
    let from_second = format!("ip saddr {}", address("server-2")?);
    let from_servers = format!("ip saddr {}-{}", address("server-1")?, address("server-3")?);
    let large_packets = format!("{from_second} ip length > 1200");
    let api_port = format!("{from_servers} tcp dport 6443");

    for (servers, packets, message) in [
        (&SERVERS[2..], large_packets, "cannot reach the Raft port"),
        (&SERVERS[..], api_port, "its API port does not"),
    ] {
        wait_until_all_healthy(&cluster)?;
        let firewall = format!(
            "add table ip firewall; add chain ip firewall in {{ type filter hook input priority 0; }}; \
             add rule ip firewall in {} drop",
            packets.replace('"', "")
        );
        for server in servers {
            nft(&cluster, server, &firewall)?;
        }

        eventually("the status reports the firewall", TIMEOUT, || {
            let status = status(&cluster)?;
            ensure!(status["majority"] == true, "{status}");
            ensure!(status["failure_tolerance"]["servers"] == 0, "{status}");
            ensure!(status["servers"].to_string().contains(message), "{status}");
            Ok(())
        })?;
        for server in servers {
            nft(&cluster, server, "delete table ip firewall")?;
        }
    }
    cluster.down()
}
