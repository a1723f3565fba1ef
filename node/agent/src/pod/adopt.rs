//! Pod adoption after an agent restart. The pod's containers keep running undisturbed.

use crate::host::container_id::{container_id, public_id};
use crate::pod::backend::{ContainerStates, lost};
use crate::pod::worker::Worker;
use trireme_container::{ContainerError, ContainerState};
use trireme_node_lifecycle::{Instance, Report, SandboxState, StartFailure, containers};

impl Worker {
    /// Reconciles the pod's checkpointed state with the containers and the sandbox that exist in the runtime.
    pub async fn adopt(&mut self, found: &ContainerStates) {
        let uid = self.state.uid.clone();
        self.state
            .runtime
            .adopt(|name, attempt| found.contains_key(&(name.to_owned(), attempt)));
        let any_live = found.values().any(is_live);
        let has_sandbox = self.backend.adopt(&self.state, any_live).await;
        if !has_sandbox && matches!(self.state.runtime.sandbox, SandboxState::Ready { .. }) {
            if any_live {
                tracing::error!(
                    uid,
                    "the pod sandbox is missing although the pod's containers are running"
                );
            }
            self.observe(Report::SandboxLost);
        }

        if !any_live {
            // A reboot or another program may have removed the mounts of the pod's volumes.
            self.observe(Report::VolumesLost);
        }
        let mut current = Vec::new();
        for (name, record) in self.state.runtime.containers.clone() {
            let (attempt, is_starting) = match record.instance {
                Instance::Starting { attempt } => (attempt, true),
                Instance::Running { attempt, .. } => (attempt, false),
                Instance::None => continue,
            };
            let key = (name.clone(), attempt);
            match found.get(&key) {
                Some(ContainerState::Creating) => self.await_start(name, attempt),
                Some(state) => {
                    if is_starting {
                        self.observe(start_report(&uid, &name, attempt, Some(state)));
                    }
                    // This also handles an exit that has already happened, including its termination message.
                    self.watch_exit(&name, attempt);
                }
                None => {
                    let message = "The container could not be located when the agent was started";
                    self.observe(lost(&name, attempt, message.to_owned()));
                }
            }
            current.push(key);
        }

        // Remove containers whose exit is already recorded, and other leftovers of earlier attempts.
        for ((name, attempt), state) in found.iter().filter(|&(key, _)| !current.contains(key)) {
            if is_live(state) {
                let id = container_id(&uid, name, *attempt);
                tracing::warn!(id, "removing an unexpected running container");
            }
            self.backend.remove_container(name, *attempt);
        }

        tracing::info!(
            namespace = self.state.pod.metadata.namespace,
            pod = self.state.pod.metadata.name,
            containers = current.len(),
            "pod adopted"
        );
    }

    /// Adds what the pod's status in the API server knows beyond its checkpoint.
    pub fn restore_from_status(&mut self) {
        let state = &mut self.state;
        state
            .runtime
            .restore_from_status(&state.pod, trireme_client::now());
    }

    /// Ends the containers that started before a power loss, and whose start neither the checkpoint nor the status has.
    pub fn restore_from_start_markers(&mut self) {
        for found in containers(&self.state.pod) {
            let name = &found.container.name;
            if let Some(attempt) = self.backend.start_in_earlier_boot(name) {
                self.state
                    .runtime
                    .restore_lost_run(name, attempt, trireme_client::now());
            }
        }
    }

    fn await_start(&mut self, name: String, attempt: u32) {
        let started = self.backend.wait_for_start(&name, attempt);
        let uid = self.state.uid.clone();
        self.state.spawn(async move {
            let state = started.await;
            let report = start_report(&uid, &name, attempt, state.as_ref());
            // The report of an exit makes the worker remove a container that failed to start.
            let is_leftover = state.is_some() && matches!(report, Report::StartFailed { .. });
            [report]
                .into_iter()
                .chain(is_leftover.then(|| lost(&name, attempt, String::new())))
        });
    }
}

fn is_live(state: &ContainerState) -> bool {
    !matches!(state, ContainerState::Exited(_))
}

/// Returns the result of a start that the previous agent process began.
fn start_report(uid: &str, name: &str, attempt: u32, state: Option<&ContainerState>) -> Report {
    let id = public_id(&container_id(uid, name, attempt));
    let failed = |failure| Report::StartFailed {
        container: name.to_owned(),
        attempt,
        failure,
    };
    let at = match state {
        Some(ContainerState::Running { started_at, .. }) => *started_at,
        Some(ContainerState::Exited(exit)) => match exit.error.clone() {
            Some(ContainerError::Start { message }) => {
                return failed(StartFailure::Run { id, message });
            }
            _ => exit.started_at.unwrap_or(exit.finished_at),
        },
        Some(ContainerState::Creating) | None => {
            return failed(StartFailure::Create(
                "the container start was interrupted".to_owned(),
            ));
        }
    };
    Report::Started {
        container: name.to_owned(),
        attempt,
        id,
        at,
    }
}
