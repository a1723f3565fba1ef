//! The index of this node's pods. For each pod, it holds the latest state and the channel for sending messages to the
//! pod's worker task.

use super::mailbox::PodMessage;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, watch};
use trireme_node_lifecycle::PodRuntime;
use trireme_sync::lock;

/// Shared handle to a pod worker.
#[derive(Clone)]
pub(crate) struct PodHandle {
    pub mailbox: mpsc::Sender<PodMessage>,
    pub snapshot: watch::Receiver<PodSnapshot>,
}

/// A pod and its state, as last published by its worker.
#[derive(Clone)]
pub(crate) struct PodSnapshot {
    pub pod: Arc<Pod>,
    /// A copy of the pod in which the requested resources are replaced by the resources that the node has allocated.
    pub allocated: Arc<Pod>,
    pub runtime: Arc<PodRuntime>,
    pub status: Arc<PodStatus>,
}

/// Pod workers by pod UID.
#[derive(Default)]
pub(crate) struct PodIndex {
    handles: Mutex<BTreeMap<String, PodHandle>>,
}

impl PodIndex {
    pub fn get(&self, uid: &str) -> Option<PodHandle> {
        lock(&self.handles).get(uid).cloned()
    }

    pub async fn send(&self, uid: &str, message: PodMessage) {
        if let Some(handle) = self.get(uid) {
            // Sending fails only if the worker has just exited.
            let _ = handle.mailbox.send(message).await;
        }
    }

    pub fn all(&self) -> Vec<PodHandle> {
        lock(&self.handles).values().cloned().collect()
    }

    /// Returns the pods that were admitted and have not terminated.
    pub fn admitted(&self) -> Vec<PodSnapshot> {
        let all = self.all().into_iter();
        all.map(|handle| handle.snapshot.borrow().clone())
            .filter(|snapshot| {
                !is_terminal(Some(&snapshot.status)) && snapshot.runtime.outcome.is_none()
            })
            .collect()
    }

    /// Returns the pod with this name. If several pods have the name, prefers a pod that is not terminating.
    pub fn find(&self, namespace: &str, name: &str) -> Option<PodSnapshot> {
        let mut found: Option<PodSnapshot> = None;
        for handle in self.all() {
            let snapshot = handle.snapshot.borrow().clone();
            let metadata = &snapshot.pod.metadata;
            if metadata.namespace.as_deref() != Some(namespace)
                || metadata.name.as_deref() != Some(name)
            {
                continue;
            }
            let is_terminating = |snapshot: &PodSnapshot| {
                snapshot.pod.metadata.deletion_timestamp.is_some() || snapshot.runtime.gone
            };
            if found.as_ref().is_none_or(is_terminating) {
                found = Some(snapshot);
            }
        }
        found
    }
}

/// Write access to the index of this node's pods ([`PodIndex`]). Only the pod dispatcher holds this handle. Other
/// subsystems can only read the index.
#[derive(Default)]
pub(crate) struct PodIndexWriter(Arc<PodIndex>);

impl PodIndexWriter {
    /// Returns the read-only view for other subsystems.
    pub fn index(&self) -> Arc<PodIndex> {
        self.0.clone()
    }

    pub fn insert(&self, uid: &str, handle: PodHandle) {
        lock(&self.0.handles).insert(uid.to_owned(), handle);
    }

    pub fn remove(&self, uid: &str) {
        lock(&self.0.handles).remove(uid);
    }
}

pub(crate) fn is_terminal(status: Option<&PodStatus>) -> bool {
    matches!(
        status.and_then(|s| s.phase.as_deref()),
        Some("Failed" | "Succeeded")
    )
}
