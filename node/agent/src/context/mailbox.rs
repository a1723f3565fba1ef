//! The messages that subsystems send to a pod worker.

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use trireme_container::PodSandbox;
use trireme_network::Addresses;
use trireme_node_lifecycle::Report;

/// What a worker is told.
pub(crate) enum PodMessage {
    /// The pod as the API has it now.
    Pod(Arc<Pod>),
    /// The API has it no more.
    Deleted,
    /// A ConfigMap or Secret that it refers to changed.
    ReferenceChanged,
    /// Its namespace's label for the mesh changed, or how far the node's proxy serves it.
    MeshChanged,
    /// Something that was begun came to this.
    Report(Box<Report>),
    /// About the mirror of a static pod.
    Mirror(MirrorEvent),
    /// Its namespaces are ready.
    Sandboxed(Box<Sandboxed>),
    /// The contents of its volumes are up to date, or not.
    Refreshed(Result<(), Vec<String>>),
}

impl PodMessage {
    /// Boxed, as every worker has room for many.
    pub fn report(report: Report) -> PodMessage {
        PodMessage::Report(Box::new(report))
    }
}

/// What was heard of a mirror.
#[derive(Clone)]
pub(crate) enum MirrorEvent {
    Present(Arc<Value>),
    /// The one with this uid is gone.
    Deleted(String),
}

/// A pod's namespaces as they exist.
#[derive(Clone, Debug)]
pub(crate) struct Sandboxed {
    pub sandbox: Arc<PodSandbox>,
    /// None under hostNetwork.
    pub netns: Option<PathBuf>,
    pub addresses: Addresses,
}
