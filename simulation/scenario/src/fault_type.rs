//! The types of faults.

use serde::{Deserialize, Serialize};

/// A type of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultType {
    /// A node loses power.
    NodeLoss,
    /// A node keeps running, but is cut off from the network.
    NodePartition,
    /// All nodes of a zone lose power.
    ZoneLoss,
    /// The server that is the Raft leader loses power.
    LeaderLoss,
    /// The server that is the Raft leader is cut off from the network.
    LeaderPartition,
    /// A workload is restarted, as by `kubectl rollout restart`.
    Rollout,
    /// Pods of a workload are deleted.
    PodKill,
    /// Pods of a workload stop running, but are not deleted.
    PodFailure,
    /// Pods of a workload delay each request.
    Latency,
    /// Pods of a workload respond with an error status.
    Errors,
    /// A node is cordoned, and its pods are evicted, as by `kubectl drain`.
    Drain,
    /// All nodes are drained and uncordoned, one after the other.
    NodeUpgrade,
    /// The application itself delays each request and each probe, in all pods of a workload.
    Slowdown,
    /// A CronJob runs every minute, and its Jobs do not finish.
    JobHang,
}

impl FaultType {
    /// Returns true if the fault stays in effect for some time, and false if it is a single action.
    pub fn has_duration(self) -> bool {
        !matches!(
            self,
            FaultType::Rollout | FaultType::PodKill | FaultType::NodeUpgrade
        )
    }

    /// Returns true for planned work, which stops pods gracefully.
    pub fn is_maintenance(self) -> bool {
        matches!(
            self,
            FaultType::Rollout | FaultType::Drain | FaultType::NodeUpgrade
        )
    }

    /// Returns true if a live run can inject the fault within one namespace.
    pub fn can_run_live(self) -> bool {
        !self.affects_leader() && !matches!(self, FaultType::Slowdown | FaultType::JobHang)
    }

    /// Returns true if the fault hits the Raft leader.
    pub fn affects_leader(self) -> bool {
        matches!(self, FaultType::LeaderLoss | FaultType::LeaderPartition)
    }

    /// Returns true if the fault hits whole nodes.
    pub fn affects_nodes(self) -> bool {
        matches!(
            self,
            FaultType::NodeLoss | FaultType::NodePartition | FaultType::ZoneLoss
        )
    }

    /// Returns true if the fault hits a given number of a workload's pods.
    pub(crate) fn affects_pods(self) -> bool {
        matches!(
            self,
            FaultType::PodKill | FaultType::PodFailure | FaultType::Latency | FaultType::Errors
        )
    }
}
