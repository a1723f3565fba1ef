//! `GetContainerEvents`: tells a client when containers appear, start, stop and disappear.

use super::inventory::Run;
use super::wire::nanoseconds;
use super::{containers, sandboxes};
use crate::pod::PodManager;
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trireme_proto_cri::ContainerEventType::{
    self, ContainerCreatedEvent, ContainerDeletedEvent, ContainerStartedEvent,
    ContainerStoppedEvent,
};
use trireme_proto_cri::{ContainerEventResponse, ContainerState};

/// The pods are polled, so that the workers do no extra work on a node without such a client.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

type RunsById = BTreeMap<String, Run>;

/// Returns the encoded events from now on.
pub(super) fn watch(manager: Arc<PodManager>) -> LocalBoxStream<'static, Vec<u8>> {
    let batches = stream::unfold(current_runs(&manager), move |before| {
        let manager = manager.clone();
        async move {
            tokio::time::sleep(POLL_INTERVAL).await;
            let after = current_runs(&manager);
            Some((stream::iter(changes(&manager, &before, &after)), after))
        }
    });
    batches.flatten().boxed_local()
}

fn current_runs(manager: &PodManager) -> RunsById {
    Run::all(manager)
        .into_iter()
        .map(|run| (run.id.clone(), run))
        .collect()
}

/// Returns the events that a container has had so far. Clients inspect it at the first one, which therefore waits until
/// its settings are complete.
fn history(run: Option<&Run>) -> &'static [ContainerEventType] {
    match run.map(containers::state) {
        None | Some(ContainerState::ContainerCreated) => &[],
        Some(ContainerState::ContainerRunning) => &[ContainerCreatedEvent, ContainerStartedEvent],
        Some(ContainerState::ContainerExited) => &[
            ContainerCreatedEvent,
            ContainerStartedEvent,
            ContainerStoppedEvent,
        ],
    }
}

fn changes(manager: &PodManager, before: &RunsById, after: &RunsById) -> Vec<Vec<u8>> {
    let mut events = Vec::new();
    for (id, run) in after {
        let new = history(Some(run))
            .iter()
            .skip(history(before.get(id)).len());
        events.extend(new.map(|event_type| encode(manager, run, *event_type)));
    }
    for run in before
        .values()
        .filter(|run| !after.contains_key(&run.id) && !history(Some(run)).is_empty())
    {
        if run.exit.is_none() {
            events.push(encode(manager, run, ContainerStoppedEvent));
        }
        events.push(encode(manager, run, ContainerDeletedEvent));
    }
    events
}

fn encode(manager: &PodManager, run: &Run, event_type: ContainerEventType) -> Vec<u8> {
    let event = ContainerEventResponse {
        container_id: run.id.clone(),
        container_event_type: event_type.into(),
        created_at: nanoseconds(trireme_client::now()),
        pod_sandbox_status: Some(sandboxes::status(manager, &run.sandbox)),
        containers_statuses: run
            .sandbox
            .runs()
            .iter()
            .map(|run| containers::status(manager, run))
            .collect(),
    };
    event.encode_to_vec()
}
