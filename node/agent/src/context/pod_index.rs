//! The index of this node's pods: each pod's latest state and the mailbox of its worker.

use super::mailbox::Mail;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use trireme_node_lifecycle::PodRuntime;

/// What everybody may know of a pod's worker.
#[derive(Clone)]
pub(crate) struct PodHandle {
    pub mail: mpsc::Sender<Mail>,
    pub seen: watch::Receiver<PodSeen>,
}

/// A pod with its state, as its worker last saw both.
#[derive(Clone)]
pub(crate) struct PodSeen {
    pub pod: Arc<Pod>,
    /// With what the node has granted in the place of what it asks for.
    pub given: Arc<Pod>,
    pub runtime: Arc<PodRuntime>,
    pub status: Arc<PodStatus>,
}

/// Workers by pod uid.
#[derive(Default)]
pub(crate) struct PodIndex {
    handles: Mutex<BTreeMap<String, PodHandle>>,
}

impl PodIndex {
    fn handles(&self) -> MutexGuard<'_, BTreeMap<String, PodHandle>> {
        // A panic while holding it leaves the map as it was.
        self.handles
            .lock()
            .unwrap_or_else(|poison| poison.into_inner())
    }

    pub fn get(&self, uid: &str) -> Option<PodHandle> {
        self.handles().get(uid).cloned()
    }

    pub fn all(&self) -> Vec<PodHandle> {
        self.handles().values().cloned().collect()
    }

    /// Those that the node has taken and that have not ended.
    pub fn admitted(&self) -> Vec<PodSeen> {
        let all = self.all().into_iter();
        all.map(|handle| handle.seen.borrow().clone())
            .filter(|seen| !is_terminal(Some(&seen.status)) && seen.runtime.outcome.is_none())
            .collect()
    }

    /// The pod of that name; of several the one that is not ending.
    pub fn find(&self, namespace: &str, name: &str) -> Option<PodSeen> {
        let mut found: Option<PodSeen> = None;
        for handle in self.all() {
            let seen = handle.seen.borrow().clone();
            let metadata = &seen.pod.metadata;
            if metadata.namespace.as_deref() != Some(namespace)
                || metadata.name.as_deref() != Some(name)
            {
                continue;
            }
            let ending = |seen: &PodSeen| {
                seen.pod.metadata.deletion_timestamp.is_some() || seen.runtime.gone
            };
            if found.as_ref().is_none_or(ending) {
                found = Some(seen);
            }
        }
        found
    }
}

/// Write access to a [`PodIndex`]. Only the pod dispatcher has it.
#[derive(Default)]
pub(crate) struct PodIndexWriter(Arc<PodIndex>);

impl PodIndexWriter {
    /// Returns the read-only view for other subsystems.
    pub fn index(&self) -> Arc<PodIndex> {
        self.0.clone()
    }

    pub fn insert(&self, uid: &str, handle: PodHandle) {
        self.0.handles().insert(uid.to_owned(), handle);
    }

    pub fn remove(&self, uid: &str) {
        self.0.handles().remove(uid);
    }
}

pub(crate) fn is_terminal(status: Option<&PodStatus>) -> bool {
    matches!(
        status.and_then(|s| s.phase.as_deref()),
        Some("Failed" | "Succeeded")
    )
}
