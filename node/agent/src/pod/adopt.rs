//! Pod adoption after an agent restart. The pod's containers keep running undisturbed.

use crate::context::mailbox::{PodMessage, Sandboxed};
use crate::host::container_id::{self, container_id};
use crate::host::pod_logs;
use crate::network::ipv6;
use crate::pod::dispatcher::{Inventory, is_live};
use crate::pod::worker::Worker;
use crate::pod::{execute, start};
use crate::volumes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trireme_container::{ContainerError, ContainerState, ContainerStatus, Exit};
use trireme_node_lifecycle::{Instance, Report, SandboxState, StartFailure};

/// Interval for polling the state of a container that the previous agent process was still starting. Polling stops
/// after `MAX_POLLS` intervals, which equals the runtime's start timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLLS: u32 = 3000;

impl Worker {
    /// Takes over a pod after an agent restart. Reconciles the pod's checkpointed state with the containers and the
    /// sandbox that actually exist in the runtime.
    pub async fn adopt(&mut self, inventory: &Inventory) {
        let uid = self.uid.clone();
        let found: BTreeMap<(String, u32), ContainerStatus> = inventory
            .containers(&uid)
            .iter()
            .filter_map(|status| {
                let (_, name, attempt) = container_id::parse(&status.id)?;
                Some(((name.to_owned(), attempt), status.clone()))
            })
            .collect();
        self.runtime
            .adopt(|name, attempt| found.contains_key(&(name.to_owned(), attempt)));
        let any_live = found.values().any(is_live);
        self.adopt_sandbox(inventory, any_live).await;
        if !any_live && self.sandbox.is_none() {
            // The pod has no live container and no sandbox, as after a reboot. A reboot also removes the mounts of the
            // pod's volumes, so report them as lost.
            self.observe(Report::VolumesLost);
        }
        volumes::csi::expand::watch_claims(&self.manager.volumes, &self.pod);
        let mut current = Vec::new();
        for (name, record) in self.runtime.containers.clone() {
            let (attempt, starting) = match &record.instance {
                Instance::Starting { attempt } => (*attempt, true),
                Instance::Running { attempt, .. } => (*attempt, false),
                Instance::None => continue,
            };
            current.push((name.clone(), attempt));
            pod_logs::publish(&self.directory, &self.pod, &name, attempt);
            match found
                .get(&(name.clone(), attempt))
                .map(|status| &status.state)
            {
                Some(state) => self.adopt_instance(&name, attempt, starting, state),
                None => {
                    let message = "The container could not be located when the agent was started";
                    self.observe(start::lost(&name, attempt, message.to_owned()));
                }
            }
        }
        // Remove containers whose exit is already recorded, and other leftovers of earlier attempts.
        for (key, status) in &found {
            if !current.contains(key) {
                if is_live(status) {
                    tracing::warn!(id = status.id, "removing an unexpected running container");
                }
                self.remove_instance(&key.0, key.1);
            }
        }
        tracing::info!(
            namespace = self.pod.metadata.namespace,
            pod = self.pod.metadata.name,
            containers = current.len(),
            "pod adopted"
        );
    }

    async fn adopt_sandbox(&mut self, inventory: &Inventory, any_live: bool) {
        let SandboxState::Ready { ip } = self.runtime.sandbox.clone() else {
            return;
        };
        let host_network = self.pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        let netns = self.manager.network.pod_network.path(&self.uid);
        let sandbox = inventory
            .sandbox(&self.uid)
            .filter(|sandbox| sandbox.is_intact());
        let network = self.manager.network.pod_network.clone();
        let attachments = tokio::task::spawn_blocking(move || network.list()).await;
        let connected = host_network
            || attachments.ok().and_then(Result::ok).is_some_and(|list| {
                list.iter()
                    .any(|a| a.pod_uid == self.uid && a.address.is_some())
            });
        let addresses = ipv6::addresses(&ip, self.runtime.second_ip.as_deref());
        match sandbox.zip(addresses) {
            Some((sandbox, addresses)) if connected => {
                self.set_sandbox(Some(Sandboxed {
                    sandbox: Arc::new(sandbox.clone()),
                    netns: (!host_network).then_some(netns),
                    addresses,
                }));
            }
            _ if any_live => {
                tracing::error!(
                    uid = self.uid,
                    "the pod sandbox is missing although the pod's containers are running"
                );
                self.set_sandbox(None);
                self.observe(Report::SandboxLost);
            }
            _ => {
                self.set_sandbox(None);
                self.observe(Report::SandboxLost);
                if let Err(error) = execute::remove_sandbox(&self.manager, &self.uid).await {
                    tracing::warn!(
                        uid = self.uid,
                        error,
                        "failed to clean up a leftover pod sandbox"
                    );
                }
            }
        }
    }

    fn adopt_instance(&mut self, name: &str, attempt: u32, starting: bool, state: &ContainerState) {
        let id = container_id(&self.uid, name, attempt);
        match state {
            ContainerState::Running { started_at, .. } => {
                if starting {
                    self.observe(Report::Started {
                        container: name.to_owned(),
                        attempt,
                        id,
                        at: *started_at,
                    });
                }
                start::watch_exit(self, name, attempt);
            }
            ContainerState::Exited(exit) => {
                if starting {
                    self.observe(start_report_for_exited(name, attempt, &id, exit));
                }
                // Handle this exit like any other container exit, which includes reading the termination message.
                start::watch_exit(self, name, attempt);
            }
            ContainerState::Creating => self.await_start(name, attempt),
        }
    }

    /// Waits for a container start that was in progress when the previous agent stopped. The shim completes the start
    /// without the agent.
    fn await_start(&mut self, name: &str, attempt: u32) {
        let id = container_id(&self.uid, name, attempt);
        let (runtime, sender) = (self.manager.runtime.clone(), self.sender.clone());
        let name = name.to_owned();
        self.tasks.spawn(async move {
            for _ in 0..MAX_POLLS {
                let state = runtime
                    .status(&id)
                    .ok()
                    .flatten()
                    .map(|status| status.state);
                let report = match state {
                    Some(ContainerState::Creating) => {
                        tokio::time::sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    Some(ContainerState::Running { started_at, .. }) => Report::Started {
                        container: name.clone(),
                        attempt,
                        id,
                        at: started_at,
                    },
                    Some(ContainerState::Exited(exit)) => start_report_for_exited(&name, attempt, &id, &exit),
                    None => break,
                };
                let failed = matches!(report, Report::StartFailed { .. });
                let _ = sender.send(PodMessage::report(report)).await;
                if failed {
                    // After the start failure is recorded, also report the container as lost, so that the worker
                    // removes it from the runtime.
                    let lost_report = start::lost(&name, attempt, String::new());
                    let _ = sender.send(PodMessage::report(lost_report)).await;
                }
                return;
            }
            if let Err(error) = runtime.delete(&id).await {
                tracing::warn!(id, %error, "failed to remove a container whose start did not complete");
            }
            let report = Report::StartFailed {
                container: name,
                attempt,
                failure: StartFailure::Create("the container start was interrupted".to_owned()),
            };
            let _ = sender.send(PodMessage::report(report)).await;
        });
    }
}

/// Returns the report about a container's start, for a container that exited before the agent adopted it. The report is
/// `StartFailed` if the container could not be started, and `Started` otherwise.
fn start_report_for_exited(name: &str, attempt: u32, id: &str, exit: &Exit) -> Report {
    match &exit.error {
        Some(ContainerError::Start { message }) => Report::StartFailed {
            container: name.to_owned(),
            attempt,
            failure: StartFailure::Run {
                id: id.to_owned(),
                message: message.clone(),
            },
        },
        _ => Report::Started {
            container: name.to_owned(),
            attempt,
            id: id.to_owned(),
            at: exit.started_at.unwrap_or(exit.finished_at),
        },
    }
}
