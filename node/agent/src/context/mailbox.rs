//! The messages that subsystems send to a pod worker.

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use trireme_container::PodSandbox;
use trireme_network::Addresses;
use trireme_node_lifecycle::Report;

/// A message to a pod worker.
pub(crate) enum PodMessage {
    /// The latest Pod object from the API server.
    Pod(Arc<Pod>),
    /// The pod was deleted from the API server.
    Deleted,
    /// A ConfigMap or Secret that the pod references changed.
    ReferenceChanged,
    /// The pod's mesh configuration changed: either the mesh label of its namespace, or its enrollment state in this
    /// node's mesh proxy.
    MeshChanged,
    /// The health of a DRA device on this node changed.
    ClaimHealthChanged,
    /// The result of an action that was run asynchronously for the pod.
    Report(Box<Report>),
    /// A watch event for the mirror pod of this static pod.
    Mirror(MirrorEvent),
    /// The pod sandbox has been created.
    Sandboxed(Box<Sandboxed>),
    /// The result of refreshing the pod's volume contents.
    Refreshed(Result<(), Vec<String>>),
    /// Another program has unmounted a CSI, NFS or local volume.
    Unmounted,
}

impl PodMessage {
    /// Creates a `Report` message. The report is boxed to keep `PodMessage` small, because the channel of every worker
    /// reserves space for many messages.
    pub fn report(report: Report) -> PodMessage {
        PodMessage::Report(Box::new(report))
    }
}

/// A watch event for a mirror pod.
#[derive(Clone)]
pub(crate) enum MirrorEvent {
    Present(Arc<Value>),
    /// The mirror pod with this UID was deleted.
    Deleted(String),
}

/// A created pod sandbox with its network namespace and IP addresses.
#[derive(Clone, Debug)]
pub struct Sandboxed {
    pub sandbox: Arc<PodSandbox>,
    /// Path of the pod's network namespace, or `None` for a `hostNetwork` pod.
    pub netns: Option<PathBuf>,
    pub addresses: Addresses,
}
