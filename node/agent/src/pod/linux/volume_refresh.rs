//! Keeps the contents of a pod's ConfigMap, Secret, downward API and projected volumes current.

use super::{LinuxPod, execute};
use crate::context::mailbox::PodMessage;
use crate::context::object_cache::Reference;
use crate::pod::PodManager;
use crate::pod::backend::{PodState, later};
use crate::volumes;
use jiff::{SignedDuration, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use trireme_node_lifecycle::VolumeState;

const RETRY_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// Interval between checks for tokens that were issued while a clock was wrong. It also limits the rate of renewals
/// while the clock is still wrong.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct VolumeRefresh {
    is_running: bool,
    /// A source changed during the running refresh.
    again: bool,
    pub due_at: Option<Timestamp>,
}

/// Notifies the pods that reference a changed ConfigMap or Secret.
pub(crate) async fn forward_changes(
    manager: Arc<PodManager>,
    mut changes: mpsc::Receiver<Reference>,
) {
    while let Some(reference) = changes.recv().await {
        for uid in manager.references.referencing_pods(&reference) {
            manager.pods.send(&uid, PodMessage::ReferenceChanged).await;
        }
    }
}

/// Renews the service account tokens that were issued while a clock was wrong, or with a previous key. Never returns.
pub(crate) async fn renew_stale_tokens(manager: Arc<PodManager>) {
    loop {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
        for uid in manager.tokens.expire_stale(Timestamp::now()) {
            manager.pods.send(&uid, PodMessage::ReferenceChanged).await;
        }
    }
}

impl LinuxPod {
    fn next_refresh(&self, state: &PodState) -> Option<Timestamp> {
        if state.runtime.volumes != VolumeState::Ready || self.refresh.is_running {
            return None;
        }
        self.refresh
            .due_at
            .or_else(|| self.manager.tokens.next_renewal(&state.uid))
    }

    /// Starts a retry or a token renewal if one is due. Returns the time of the next one.
    pub fn refresh_volumes_if_due(&mut self, state: &mut PodState) -> Option<Timestamp> {
        if self.next_refresh(state)? <= trireme_client::now() {
            self.refresh.due_at = None;
            self.refresh_volumes(state);
        }
        self.next_refresh(state)
    }

    /// Refreshes the ConfigMap, Secret, downward API and projected volumes in a separate task.
    pub fn refresh_volumes(&mut self, state: &mut PodState) {
        let has_api_volumes = volumes::volumes(&state.pod).any(volumes::payload::is_api_volume);
        if !has_api_volumes || state.runtime.volumes != VolumeState::Ready {
            return;
        }
        if self.refresh.is_running {
            self.refresh.again = true;
            return;
        }
        self.refresh.is_running = true;
        let manager = self.manager.clone();
        let pod = state.allocated_pod.clone();
        let directory = self.directory.clone();
        let sender = state.sender.clone();
        let downward_values = execute::downward_values(&manager, state);
        state.tasks.spawn(async move {
            let sources = volumes::payload::Sources {
                pod: &pod,
                references: &manager.references,
                tokens: &manager.tokens,
                downward_values: &downward_values,
            };
            let result = volumes::refresh(&directory, &sources).await;
            let _ = sender.send(PodMessage::Refreshed(result)).await;
        });
    }

    pub fn finish_refresh(&mut self, state: &mut PodState, result: Result<(), Vec<String>>) {
        let finished = std::mem::take(&mut self.refresh);
        if let Err(problems) = result {
            for problem in problems {
                tracing::debug!(uid = state.uid, problem, "failed to refresh a volume");
            }
            self.refresh.due_at = Some(later(trireme_client::now(), RETRY_INTERVAL));
        }
        if finished.again {
            self.refresh_volumes(state);
        }
    }
}
