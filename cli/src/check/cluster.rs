//! Checks of a running cluster's servers and nodes.

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use trireme_model::{kinds, meta, pod_network};

use super::Report;
use crate::connect::Connection;
use crate::machines::{CONCURRENCY, Machine};
use crate::rest::items;
use crate::status::{Status, collect_status};

/// A synchronized clock is far more accurate than this.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(2);

pub(super) async fn check(
    connection: &Connection,
    report: &mut Report,
    interrupted: &CancellationToken,
) -> Result<()> {
    let client = connection.client()?;
    let status = collect_status(&client, None).await?;
    report_unhealthy_servers(&status, report);
    if let Some(zones) = &status.zone_tolerance {
        let result = match zones.tolerates_any_zone() {
            true => Ok(zones.text()),
            false => Err(anyhow!(zones.text())),
        };
        report.require("zones", result);
    }
    check_clocks(connection, &status, report).await;

    // Without a leader, objects can be neither read nor written.
    if !status.led {
        return Ok(());
    }
    for node in client.list(kinds::NODE, &Default::default()).await?.items {
        report_node_conditions(&node, report);
    }

    let ready_nodes = status
        .nodes
        .into_iter()
        .filter(|node| node.ready)
        .map(|node| node.name)
        .collect();
    super::pod_network::check(connection, &client, ready_nodes, report, interrupted).await
}

fn report_unhealthy_servers(status: &Status, report: &mut Report) {
    for server in status.servers.iter().filter(|server| !server.healthy) {
        let error = anyhow!(
            "{}; see `journalctl -u trireme-server` there",
            server.message
        );
        report.require(&format!("server/{}", server.name), Err(error));
    }
}

/// Reports the conditions that show that a node is not ready, or that its pod network is impaired.
fn report_node_conditions(node: &Value, report: &mut Report) {
    for condition in items(&node["status"]["conditions"]) {
        let name = condition["type"].as_str().unwrap_or_default();
        let value = condition["status"].as_str().unwrap_or_default();
        let is_problem = match name {
            "Ready" => value != "True",
            _ => pod_network::PROBLEMS.contains(&name) && value == "True",
        };

        if is_problem {
            let message = condition["message"].as_str().unwrap_or_default();
            let error = anyhow!("{name} is {value}: {message}");
            report.require(&format!("node/{}", meta::name(node)), Err(error));
        }
    }
}

async fn check_clocks(connection: &Connection, status: &Status, report: &mut Report) {
    let mut results = stream::iter(Machine::all(status))
        .map(async |machine| (check_clock(connection, &machine).await, machine))
        .buffered(CONCURRENCY);
    while let Some((result, machine)) = results.next().await {
        report.require(&machine.to_string(), result);
    }
}

async fn check_clock(connection: &Connection, machine: &Machine) -> Result<String> {
    let request_time = Timestamp::now();
    let status = machine
        .status(connection)
        .await
        .context("no status (check that it runs, and that TCP ports 6443 and 10250 are open)")?;
    let response_time = Timestamp::now();

    // A correct clock shows a time between the request and the response.
    let machine_time: Timestamp = status.time.parse()?;
    let behind = request_time.duration_since(machine_time);
    let ahead = machine_time.duration_since(response_time);
    let skew = behind.max(ahead);
    ensure!(
        skew <= MAX_CLOCK_SKEW,
        "its clock differs from this machine's by {} s; enable time synchronization on both",
        skew.as_secs()
    );
    Ok("reachable, and its clock agrees with this machine's".to_owned())
}
