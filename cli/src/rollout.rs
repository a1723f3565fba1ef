//! Starts and follows the maintenance plans that the leader runs for `trireme reboot` and `trireme upgrade`.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use trireme_client::{Client, MaintenanceCall};
use trireme_daemon::decision::maintenance::{Machine, Phase, Plan, State, Statuses};
use trireme_daemon::maintenance::{Change, MaintenanceState};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a plan is followed while no server responds.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay before the reason for a wait is printed. Most waits are shorter.
const REPORT_DELAY: Duration = Duration::from_secs(20);

async fn call<T: DeserializeOwned>(
    client: &Client,
    call: MaintenanceCall,
    request: Bytes,
) -> Result<T> {
    let response = match client.maintenance(call, request).await {
        Err(error) if error.is_unknown_call() => {
            bail!("a server's release does not support this command; upgrade all servers")
        }
        response => response?,
    };
    Ok(serde_json::from_slice(&response)?)
}

pub async fn state(client: &Client) -> Result<MaintenanceState> {
    call(client, MaintenanceCall::Get, Bytes::new()).await
}

/// Returns the process status of each server and witness.
pub async fn server_statuses(client: &Client) -> Result<Statuses> {
    let statuses: Vec<_> = call(client, MaintenanceCall::InspectServers, Bytes::new()).await?;
    Ok(Statuses::from_iter(statuses))
}

pub async fn change(client: &Client, change: &Change) -> Result<MaintenanceState> {
    call(
        client,
        MaintenanceCall::Change,
        serde_json::to_vec(change)?.into(),
    )
    .await
}

/// Cancels the current plan, and waits until its machines are uncordoned.
pub async fn cancel(client: &Client) -> Result<()> {
    let Some(plan) = change(client, &Change::Cancel)
        .await?
        .plan
        .filter(|plan| plan.state == State::Cancelled)
    else {
        println!("There is nothing to cancel.");
        return Ok(());
    };
    println!("{}", follow(client, plan, |_, _, _| ()).await?.summary());
    Ok(())
}

/// Follows a plan until it has finished or stopped, and returns it. `report` receives the index, the previous phase and the
/// new state of each machine that advances.
pub async fn follow(
    client: &Client,
    mut plan: Plan,
    mut report: impl FnMut(usize, Phase, &Machine),
) -> Result<Plan> {
    let mut last_response = Instant::now();
    let mut waiting_since = vec![Some(last_response); plan.machines.len()];
    while !plan.is_finished() && !matches!(plan.state, State::Stopped { .. }) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let next = match state(client).await {
            Ok(state) => state.plan.filter(|next| next.id == plan.id),
            Err(_) if last_response.elapsed() < OUTAGE_TIMEOUT => continue,
            Err(error) => {
                return Err(
                    error.context("failed to follow the progress; the cluster continues by itself")
                );
            }
        };
        let next = next.context("another plan has replaced this one")?;
        last_response = Instant::now();

        for (index, (before, machine)) in plan.machines.iter().zip(&next.machines).enumerate() {
            if before.phase != machine.phase {
                report(index, before.phase, machine);
            }
            if before != machine {
                waiting_since[index] = Some(last_response);
            }
            let is_due = |since: &mut Instant| {
                since.elapsed() >= REPORT_DELAY && !machine.waiting_for.is_empty()
            };
            if waiting_since[index].take_if(is_due).is_some() {
                println!("  {machine} is waiting: {}", machine.waiting_for);
            }
        }
        plan = next;
    }
    Ok(plan)
}
