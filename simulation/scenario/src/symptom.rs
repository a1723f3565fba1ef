//! Symptoms: the observations of a run from which the diagnosis finds a cause.

use serde::{Deserialize, Serialize};

/// An observation about one workload or entry point.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Symptom {
    /// The ID of the workload, or the URL of the entry point.
    pub subject: String,
    /// The type of the observation.
    pub kind: SymptomKind,
    /// The details of the latest occurrence, such as the message of an Event.
    pub message: String,
}

/// A connection that a NetworkPolicy has dropped.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Connection {
    /// The ID of a workload, or a description such as `the API server`.
    pub client: String,
    /// The ID of a workload.
    pub server: String,
    /// The port of the server's pods.
    pub port: u16,
}

/// Baseline files store this text, so it must not change.
impl std::fmt::Display for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} to connect to port {} of {}",
            self.client, self.port, self.server
        )
    }
}

/// The type of a [`Symptom`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SymptomKind {
    /// The workload lacks ready pods before any fault.
    NotStarted,
    /// The workload lacks ready pods after the faults have ended.
    NotRecovered,
    /// A rollout makes no progress.
    StuckRollout,
    /// A pod cannot be evicted.
    StuckDrain,
    /// Admission rejects new pods.
    CreateRejected,
    /// A volume is attached to another node.
    AttachFailed,
    /// A probe timed out or got an error status.
    ProbeFailed(ProbeName),
    /// A container was killed because its probe failed.
    ProbeRestart(ProbeName),
    /// The named container was killed for its memory.
    OomKilled(String),
    /// The main container waited for its CPU quota.
    Throttled,
    /// The scheduler deleted a pod to make room for another.
    Preempted,
    /// A pod rejected a request because it had no quorum.
    NoQuorum,
    /// A member stopped while too few others were listening.
    QuorumLost,
    /// Requests to the Service or entry point failed for as long as the lost nodes stayed away.
    NeedsLostNode,
    /// The NetworkPolicies of the workload dropped an incoming connection.
    IngressDenied(Connection),
    /// The NetworkPolicies of the workload dropped an outgoing connection.
    EgressDenied(Connection),
    /// The NetworkPolicies of the workload dropped its DNS queries.
    DnsDenied,
    /// The workload cannot reach the Service with this ID.
    Unreachable(String),
    /// The workload's dependency with this ID denies its requests.
    Forbidden(String),
    /// The autoscaler cannot compute the utilization of the pods.
    AutoscalerFailed,
    /// The autoscaler wants more pods than its maximum.
    AutoscalerAtMaximum,
    /// Several Jobs of the CronJob are active.
    JobsPileUp,
    /// A condition of the entry point's HTTPRoute is false, with this reason.
    RouteRejected(String),
}

impl SymptomKind {
    /// Returns true if a container was killed by a probe or for its memory.
    pub(crate) fn is_kill(&self) -> bool {
        matches!(self, Self::ProbeRestart(_) | Self::OomKilled(_))
    }
}

/// Identifies a probe within a pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProbeName {
    /// The name of the container.
    pub container: String,
    /// The container's field, such as `livenessProbe`.
    pub field: String,
}
