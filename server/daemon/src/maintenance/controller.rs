//! The leader's task that advances the maintenance plan, and starts one in the maintenance window.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, stream};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_client::PatchType;
use trireme_model::{kinds, meta};
use trireme_raft::ReplicaStatus;

pub use super::observer::Observer;
use super::observer::{CONCURRENCY, CORDON_ANNOTATION, node_state, server_statuses};
use super::{MaintenanceState, Stored};
use crate::cluster::peer_query::{self, Query};
use crate::decision::maintenance::engine::{Action, Engine};
use crate::decision::maintenance::{
    Machine, Operation, Plan, Process, Settings, State, check_quorum,
};
use crate::security::access::records;

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which all machines are asked whether they need a reboot, while the window is open.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

pub struct Controller {
    observer: Observer,
    /// The ID of the Raft cluster.
    cluster: String,
    engine: Engine,
    started: Instant,
    next_survey: Instant,
}

impl Controller {
    pub fn new(observer: Observer, cluster: String) -> Controller {
        Controller {
            observer,
            cluster,
            engine: Engine::default(),
            started: Instant::now(),
            next_survey: Instant::now(),
        }
    }

    /// Runs for as long as the server does, and acts while it is the leader.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(STEP_INTERVAL).await;
            if !self.is_leader() {
                self.engine = Engine::default();
            } else if let Err(error) = self.step().await {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "failed to advance the maintenance plan; retrying"
                );
            }
        }
    }

    fn is_leader(&self) -> bool {
        self.observer.replica.leadership().borrow().is_leader
    }

    async fn step(&mut self) -> Result<()> {
        let stored = Stored::read(&self.observer.replica, &self.cluster)?;
        let mut state = stored.state.clone();
        let schedule = state.schedule.as_ref();
        let window = schedule.and_then(|schedule| schedule.window.opened_at(Timestamp::now()));

        let mut actions = Vec::new();
        match &mut state.plan {
            Some(plan) if !plan.is_finished() => {
                if plan.state != State::Running && !plan.has_active_machines() {
                    return Ok(());
                }
                let mut observed = self.observer.observe(plan).await?;
                observed.is_window_open = window.is_some();
                actions = self.engine.step(plan, &observed, self.started.elapsed());
            }
            _ => match window {
                Some(opened_at) => self.start_in_window(&mut state, opened_at).await?,
                None => return Ok(()),
            },
        }

        self.commit(&stored, &state).await?;
        let performing: Vec<_> = actions
            .into_iter()
            .map(|action| perform(&self.observer, action))
            .collect();
        let mut results = stream::iter(performing).buffer_unordered(CONCURRENCY);
        while let Some(result) = results.next().await {
            if let Err(error) = result {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "a maintenance action failed; retrying"
                );
            }
        }
        Ok(())
    }

    /// Stores the state. Fails if the plan has been cancelled or another server leads, so that no action follows.
    async fn commit(&self, stored: &Stored, state: &MaintenanceState) -> Result<()> {
        let replica = &self.observer.replica;
        if *state != stored.state {
            stored.replace(replica, state).await?;
            log_changes(stored.state.plan.as_ref(), state.plan.as_ref());
        }
        records::catch_up(replica).await?;
        let is_current = Stored::read(replica, &self.cluster)?.state == *state;
        ensure!(
            is_current && self.is_leader(),
            "the plan or the leader has changed"
        );
        Ok(())
    }

    async fn start_in_window(
        &mut self,
        state: &mut MaintenanceState,
        opened_at: Timestamp,
    ) -> Result<()> {
        if state.last_window == opened_at.as_second() || Instant::now() < self.next_survey {
            return Ok(());
        }
        self.next_survey = Instant::now() + SURVEY_INTERVAL;
        let settings: Settings = state
            .schedule
            .as_ref()
            .context("no window is set")?
            .settings;
        let machines = self.machines_that_need_a_reboot().await?;
        if !machines.is_empty() {
            state.last_window = opened_at.as_second();
            state.plan = Some(Plan {
                is_automatic: true,
                ..Plan::new(rand::random(), Operation::Reboot, settings, machines)
            });
        }
        Ok(())
    }

    async fn machines_that_need_a_reboot(&self) -> Result<Vec<Machine>> {
        let observer = &self.observer;
        let nodes = observer
            .scan_nodes(|node| Some((meta::name(node).to_owned(), node_state(node))))
            .await?;
        let ready = nodes.iter().filter(|(_, node)| node.is_ready);
        let ready: Vec<String> = ready.map(|(name, _)| name.clone()).collect();
        let mut statuses = observer.node_statuses(ready).await;
        statuses.extend(server_statuses(&observer.replica).await);
        let servers = observer.servers().await?;

        let nodes = nodes
            .into_iter()
            .map(|(name, node)| (Process::Node(name), node.boot));
        let leader = servers
            .iter()
            .find(|server| server.is_leader)
            .context("there is no leader")?;
        let mut machines = Machine::group(&statuses, nodes, &leader.name);
        machines.retain(|machine| {
            if !machine.requires_reboot(&statuses) {
                return false;
            }
            let possible = machine.reboot_status(&statuses).and_then(|_| check_quorum(Operation::Reboot, machine, &servers));
            possible.inspect_err(|reason| tracing::warn!(%machine, reason, "not rebooting a machine that requires it")).is_ok()
        });
        Ok(machines)
    }
}

fn log_changes(before: Option<&Plan>, after: Option<&Plan>) {
    let Some(after) = after else { return };
    let before = before.filter(|before| before.id == after.id);
    for (old, machine) in before
        .into_iter()
        .flat_map(|before| before.machines.iter().zip(&after.machines))
    {
        if old.phase != machine.phase {
            tracing::info!(%machine, phase = machine.phase.name(), "advanced the maintenance of a machine");
        }
    }
    match &after.state {
        state if before.is_some_and(|before| before.state == *state) => {}
        State::Stopped { .. } => tracing::error!("{}", after.summary()),
        _ => tracing::info!("{}", after.summary()),
    }
}

/// Returns the most up-to-date voter with an API that is not among the servers `leaving`.
fn successor(status: &ReplicaStatus, leaving: &[String]) -> Option<u64> {
    let others = status
        .api_voters()
        .filter(|(_, member)| !leaving.contains(&member.name));
    others
        .map(|(id, _)| *id)
        .max_by_key(|id| status.matched.get(id).copied())
}

async fn perform(observer: &Observer, action: Action) -> Result<()> {
    let client = &observer.client;
    let replica = &observer.replica;
    match action {
        Action::Cordon(name) => {
            let node = client.get(kinds::NODE, "", &name).await?;
            // The precondition keeps an operator's concurrent cordon from being taken for this one.
            let patch = json!({
                "metadata": {"resourceVersion": meta::resource_version(&node), "annotations": {CORDON_ANNOTATION: "true"}},
                "spec": {"unschedulable": true},
            });
            if !node_state(&node).is_cordoned {
                client
                    .patch(kinds::NODE, "", &name, "", PatchType::Merge, &patch)
                    .await?;
            }
        }
        Action::Uncordon(name) => {
            let patch = json!({"metadata": {"annotations": {CORDON_ANNOTATION: null}}, "spec": {"unschedulable": null}});
            client
                .patch(kinds::NODE, "", &name, "", PatchType::Merge, &patch)
                .await?;
        }
        Action::Evict {
            namespace,
            name,
            uid,
        } => {
            let eviction = json!({
                "apiVersion": "policy/v1",
                "kind": "Eviction",
                "metadata": {"namespace": namespace, "name": name},
                "deleteOptions": {"preconditions": {"uid": uid}},
            });
            client
                .create_subresource(kinds::POD, &namespace, &name, "eviction", &eviction)
                .await?;
        }
        Action::TransferLeadership(leaving) => {
            let successor =
                successor(&replica.status(), &leaving).context("no other server can lead")?;
            replica.transfer_leader(successor).await?;
        }
        Action::Send(Process::Node(name), request) => {
            drop(observer.send_to_node(&name, &request).await?)
        }
        Action::Send(Process::Server(name), request) => {
            let mut members = replica.status().members.into_iter();
            let (id, _) = members
                .find(|(_, member)| member.name == name)
                .context("the server was removed")?;
            peer_query::send::<Value>(replica, id, &Query::Process(request)).await?;
        }
    }
    Ok(())
}
