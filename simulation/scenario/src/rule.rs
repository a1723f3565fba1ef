//! The rules that produce findings, and their severities. `docs/testing/simulation-rules.md` describes each rule.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The certainty and the harm of a finding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// True only under an assumption about the application.
    #[default]
    Note,
    /// A real risk that may be a choice.
    Warning,
    /// Certain from the input.
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Error => "error",
        })
    }
}

macro_rules! rules {
    ($($name:ident, $id:literal, $severity:ident, $predicate:literal;)*) => {
        /// A class of findings. Baseline files store its ID, which must not change.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Rule {
            $(#[doc = concat!("Objects that ", $predicate, ".")] #[serde(rename = $id)] $name,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: &[Rule] = &[$(Rule::$name,)*];

            /// Returns the severity of the rule's findings, unless their circumstances change it.
            pub fn severity(self) -> Severity {
                match self { $(Rule::$name => Severity::$severity,)* }
            }

            /// Returns the end of a sentence about several objects, such as "12 Deployments *have one replica*".
            pub(crate) fn predicate(self) -> &'static str {
                match self { $(Rule::$name => $predicate,)* }
            }
        }

        impl fmt::Display for Rule {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Rule::$name => $id,)* })
            }
        }
    };
}

rules! {
    RemovedApi, "removed-api", Error, "use a removed API version";
    MissingObject, "missing-object", Error, "refer to a missing object or key";
    ContainerSettings, "container-settings", Error, "have a container that cannot work";
    ProbePort, "probe-port", Error, "probe a port on which nothing listens";
    StartOrder, "start-order", Error, "wait for something that comes after them";
    JobSidecar, "job-sidecar", Error, "have a sidecar that never exits";
    Admission, "admission", Error, "make admission reject pods";
    SlowStart, "slow-start", Error, "are killed by a probe before they have started";
    OomKill, "oom-kill", Error, "exceed their memory limit";
    AccessMode, "access-mode", Error, "have an access mode that their pods cannot use";
    VolumeBinding, "volume-binding", Error, "cannot bind the volume that they name";
    UnmountedVolume, "unmounted-volume", Error, "do not mount their data volume";
    NoReplicas, "no-replicas", Error, "have no replicas";
    ServiceSelector, "service-selector", Error, "select the wrong pods";
    ServicePort, "service-port", Error, "have a wrong port or protocol";
    UnreadyEndpoints, "unready-endpoints", Error, "send requests to pods that are not ready";
    Unreachable, "unreachable", Error, "cannot be reached, or cannot reach a dependency";
    Route, "route", Error, "do not route requests to their backends";
    NetworkPolicy, "network-policy", Error, "drop required connections";
    MeshPolicy, "mesh-policy", Error, "deny required requests";
    Autoscaler, "autoscaler", Error, "keep an autoscaler from working";
    BudgetSelector, "budget-selector", Error, "protect the wrong pods";
    WebhookDeadlock, "webhook-deadlock", Error, "intercept their own pods";
    StuckRollout, "stuck-rollout", Error, "keep a rollout from finishing";
    StuckDrain, "stuck-drain", Error, "keep a drain from finishing";
    RolloutOutage, "rollout-outage", Error, "stop all pods in a rollout";
    GracePeriod, "grace-period", Error, "are killed before they have shut down";
    QuorumLost, "quorum-lost", Error, "lose a quorum";
    SingleReplica, "single-replica", Warning, "have one replica";
    TooFewReplicas, "too-few-replicas", Warning, "have too few replicas";
    DisruptionBudget, "disruption-budget", Warning, "let a drain take too many pods";
    Spreading, "spreading", Warning, "keep too many pods on one node or in one zone";
    SlowFailover, "slow-failover", Warning, "wait long for the pods of a lost node";
    Unschedulable, "unschedulable", Warning, "keep pods from being scheduled";
    BarePod, "bare-pod", Warning, "have no controller";
    WebhookOutage, "webhook-outage", Warning, "reject pods while their webhook is down";
    ProbeDependency, "probe-dependency", Warning, "have a probe that depends on other pods";
    Overload, "overload", Warning, "lack the capacity for their load";
    RetryStorm, "retry-storm", Warning, "multiply the load with retries";
    MeshLimit, "mesh-limit", Warning, "fail requests at a timeout or a circuit breaker";
    OutlierDetection, "outlier-detection", Warning, "eject too few or too many pods";
    Unexplained, "unexplained", Warning, "fail for a reason that no single field explains";
    ReadinessProbe, "readiness-probe", Note, "get requests before they have started";
    PreStop, "pre-stop", Note, "may stop listening while they still get requests";
    ProbeTimeout, "probe-timeout", Note, "fail a probe while they are only slow";
    JobHang, "job-hang", Note, "do not recover from a Job that hangs";
    Assumption, "assumption", Note, "depend on an assumption";
}
