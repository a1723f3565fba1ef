//! The violations that the logic simulation and its workloads can find.

use std::collections::BTreeMap;
use std::error::Error;

use jiff::Timestamp;
use serde_json::Value;
use trireme_check::daemonset::NodePods;
use trireme_check::dra::Allocation;

use super::action::{ActionError, UserAction};

/// A violated invariant, or an unexpected final state. Its message is part of the trace.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    /// A checker or the code under test has returned this error.
    #[error(transparent)]
    Reported(Box<dyn Error + Send + Sync>),
    #[error(transparent)]
    Action(#[from] ActionError),

    // The checks that apply to every workload.
    #[error("no workload exercises {controllers:?}")]
    UncoveredControllers { controllers: Vec<&'static str> },
    #[error("controllers {controllers:?} wrote nothing")]
    IdleControllers { controllers: Vec<&'static str> },
    #[error("got {with_crash}, expected {without_crash}")]
    CrashChangedFinalState {
        with_crash: String,
        without_crash: String,
    },
    #[error("objects of kinds {kinds:?} remain, and actions {pending:?} are pending")]
    IncompleteCleanup {
        kinds: Vec<&'static str>,
        pending: Vec<UserAction>,
    },
    #[error("a {kind} remains after the cleanup")]
    RemainingObject { kind: String },
    #[error("{found}; expected {expected}")]
    UnexpectedState { found: String, expected: String },

    // The state machine.
    #[error("the stores differ")]
    StoresDiffer,

    // Deployments, DaemonSets and scheduling.
    #[error("{updated} of {expected} pods are updated and {ready} are ready")]
    IncompleteRollout {
        updated: i64,
        ready: i64,
        expected: i64,
    },
    #[error("{nodes:?}: {pods}")]
    IncompleteDaemonSetRollout {
        nodes: BTreeMap<String, NodePods>,
        pods: String,
    },
    #[error("{ready} of {pods} pods of {app} are ready, expected {expected}")]
    WrongPodCount {
        app: &'static str,
        pods: i64,
        ready: i64,
        expected: i64,
    },
    #[error("ready: {ready:?}")]
    WrongPodsPreempted { ready: [i64; 3] },
    #[error("scaled down after reaching only {highest} of {max_replicas} replicas")]
    EarlyScaleDown { highest: i64, max_replicas: i64 },
    #[error("{ready} pods are ready, and the PodGroup condition is {condition:?}")]
    GangNotScheduled {
        ready: i64,
        condition: Option<Value>,
    },

    // Jobs and CronJobs.
    #[error("the Job does not exist")]
    MissingJob,
    #[error("the Job has not finished: {status}")]
    UnfinishedJob { status: Value },
    #[error("the Job is not complete: {status}")]
    IncompleteJob { status: Value },
    #[error("{succeeded} pods succeeded, but the Job counts {counted}")]
    MiscountedPods { succeeded: i64, counted: i64 },
    #[error("{ended} pods ran to the end, but the failed Job counts {counted}")]
    UncountedPods { ended: i64, counted: i64 },
    #[error("{finished} of {jobs} Jobs have finished; expected {expected}")]
    WrongJobHistory {
        finished: usize,
        jobs: usize,
        expected: usize,
    },

    // Storage and devices.
    #[error("{ready} pods are ready, and the volume is attached to {nodes:?}")]
    WrongAttachment { ready: i64, nodes: Vec<String> },
    #[error("{phases}")]
    WrongVolumePhases { phases: String },
    #[error(
        "unexpected counts of pods, paired pods and allocations ({pods}, {paired_pods}, {}): {allocations:?}",
        .allocations.len()
    )]
    WrongDeviceAllocations {
        pods: i64,
        paired_pods: i64,
        allocations: Vec<Allocation>,
    },

    // Services and Ingresses.
    #[error("{served} Services have a load balancer IP, expected {expected}")]
    WrongLoadBalancerCount { served: usize, expected: usize },
    #[error("the IPAddress objects belong to {owners:?}, and there are {cidr_count} ServiceCIDRs")]
    WrongClusterIps {
        owners: Vec<Value>,
        cidr_count: usize,
    },
    #[error("a Service with a pod still has conditions {conditions:?}")]
    StaleServiceConditions { conditions: Option<Value> },
    #[error("Ingress {name} has addresses {actual:?}, expected {expected:?}")]
    WrongIngressAddresses {
        name: String,
        actual: Vec<String>,
        expected: Vec<String>,
    },
    #[error("the gateway has no address")]
    GatewayWithoutAddress,
    #[error("the Ingress status did not converge; pending writes: {writes}")]
    IngressNotConverged { writes: String },

    // The other controllers.
    #[error("{}", .mismatches.join(", "))]
    WrongObjectCounts { mismatches: Vec<String> },
    #[error("the Event was deleted too early, at {at}")]
    EventDeletedEarly { at: Timestamp },
    #[error("{counts:?} objects remain")]
    UnexpiredObjects { counts: [usize; 3] },
}

impl Violation {
    /// Wraps the error of a checker, or of the code under test.
    pub fn reported(error: impl Into<Box<dyn Error + Send + Sync>>) -> Violation {
        Violation::Reported(error.into())
    }
}

/// Returns the description of a final state if it is the expected one.
pub fn expect_state(found: String, expected: &str) -> Result<String, Violation> {
    if found == expected {
        return Ok(found);
    }
    Err(Violation::UnexpectedState {
        found,
        expected: expected.into(),
    })
}
