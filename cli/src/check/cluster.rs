//! Checks of a running cluster's servers and nodes.

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp};
use tokio_util::sync::CancellationToken;
use trireme_model::{kinds, meta, pod_network};

use super::Report;
use crate::connect::Connection;
use crate::machines::{CONCURRENCY, Machine};
use crate::status::collect_status;

/// A synchronized clock is far more accurate than this.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(2);

pub(super) async fn check(
    connection: &Connection,
    report: &mut Report,
    interrupted: &CancellationToken,
) -> Result<()> {
    let client = connection.client()?;
    let status = collect_status(&client, None).await?;
    for server in status.servers.iter().filter(|it| !it.healthy) {
        report.require(
            &format!("server/{}", server.name),
            Err(anyhow!(
                "{}; see `journalctl -u trireme-server` there",
                server.message
            )),
        );
    }

    let mut clocks = stream::iter(Machine::all(&status))
        .map(async |it| (clock(connection, &it).await, it))
        .buffered(CONCURRENCY);
    while let Some((result, machine)) = clocks.next().await {
        report.require(&machine.to_string(), result);
    }
    if !status.led {
        return Ok(());
    }

    for node in client.list(kinds::NODE, &Default::default()).await?.items {
        for condition in node["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
        {
            let [name, value, message] =
                ["type", "status", "message"].map(|it| condition[it].as_str().unwrap_or_default());
            let is_problem = match name {
                "Ready" => value != "True",
                pod_network::DEGRADED | pod_network::UNAVAILABLE => value == "True",
                _ => false,
            };
            if is_problem {
                report.require(
                    &format!("node/{}", meta::name(&node)),
                    Err(anyhow!("{name} is {value}: {message}")),
                );
            }
        }
    }

    let nodes = status
        .nodes
        .into_iter()
        .filter(|it| it.ready)
        .map(|it| it.name)
        .collect();
    super::pod_network::check(connection, &client, nodes, report, interrupted).await
}

async fn clock(connection: &Connection, machine: &Machine) -> Result<String> {
    let before = Timestamp::now();
    let status = machine
        .status(connection)
        .await
        .context("no status (check that it runs, and that TCP ports 6443 and 10250 are open)")?;
    let time: Timestamp = status["time"].as_str().unwrap_or_default().parse()?;
    let skew = before
        .duration_since(time)
        .max(time.duration_since(Timestamp::now()));
    ensure!(
        skew <= MAX_CLOCK_SKEW,
        "its clock differs from this machine's by {} s; enable time synchronization on both",
        skew.as_secs()
    );
    Ok("reachable, and its clock agrees with this machine's".to_owned())
}
