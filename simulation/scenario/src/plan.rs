//! The fault plan of a seed: a scenario's faults with fixed times and targets.

use std::fmt;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::meta;

use crate::{Fault, FaultType, Manifests, Millis, Scenario, ZONE_LABEL};

/// Random start times are multiples of this.
const START_RESOLUTION_MS: u64 = 100;
const DEFAULT_PODS: u32 = 1;
const DEFAULT_ERROR_STATUS: u16 = 500;

/// One occurrence of a [`Fault`], with all defaults and random choices resolved.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedFault {
    /// The fault's position in time order, starting at 1. `--only-faults` selects faults by this number.
    pub number: usize,
    /// The type of the fault.
    #[serde(rename = "type")]
    pub fault_type: FaultType,
    /// The node, zone or workload. It is empty for a fault of the leader.
    pub target: String,
    /// The start time.
    pub at: Millis,
    /// The duration. It is zero for a type that has none.
    pub length: Millis,
    /// The number of affected pods, for a fault in the pods of a workload.
    pub pods: u32,
    /// The delay of each request, for a [`FaultType::Latency`] or a [`FaultType::Slowdown`].
    pub delay: Millis,
    /// The HTTP status of each response, for a [`FaultType::Errors`].
    pub status: u16,
    /// True if the expectations about availability do not apply.
    #[serde(skip)]
    pub(crate) allows_outage: bool,
}

impl Scenario {
    /// Returns the number of faults in the plan of a seed.
    pub fn fault_count(&self) -> usize {
        self.faults
            .iter()
            .map(|fault| fault.occurrences() as usize)
            .sum()
    }

    /// Returns the faults of a seed in time order. Random faults start in the first two thirds of the run.
    pub fn plan(&self, manifests: &Manifests, seed: u64) -> Vec<PlannedFault> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut planned = Vec::new();
        for fault in &self.faults {
            let targets = match &fault.target {
                Some(target) => vec![target.clone()],
                None => fault.fault_type.targets(manifests),
            };
            for _ in 0..fault.occurrences() {
                planned.push(self.plan_occurrence(fault, &targets, &mut rng));
            }
        }

        planned.sort_by_key(|fault| fault.at);
        for (index, fault) in planned.iter_mut().enumerate() {
            fault.number = index + 1;
        }
        planned
    }

    /// Chooses the time and then the target of one occurrence. The caller numbers the faults after sorting them.
    fn plan_occurrence(
        &self,
        fault: &Fault,
        targets: &[String],
        rng: &mut ChaCha8Rng,
    ) -> PlannedFault {
        let at = fault.at.unwrap_or_else(|| self.random_start(rng));
        let target = targets.choose(rng).cloned().unwrap_or_default();
        let max_length = if fault.fault_type.has_duration() {
            Millis(self.duration.0 - at.0)
        } else {
            Millis::ZERO
        };

        PlannedFault {
            number: 0,
            fault_type: fault.fault_type,
            target,
            at,
            length: fault.length.unwrap_or(max_length).min(max_length),
            pods: fault.pods.unwrap_or(DEFAULT_PODS),
            delay: fault.delay.unwrap_or_default(),
            status: fault.status.unwrap_or(DEFAULT_ERROR_STATUS),
            allows_outage: fault.allows_outage,
        }
    }

    fn random_start(&self, rng: &mut ChaCha8Rng) -> Millis {
        let latest_ms = self.duration.0 * 2 / 3;
        let start_ms = rng.random_range(0..=latest_ms);
        Millis(start_ms - start_ms % START_RESOLUTION_MS)
    }
}

impl PlannedFault {
    /// Returns the names of the nodes that the fault makes unavailable.
    pub fn nodes(&self, manifests: &Manifests) -> Vec<String> {
        manifests
            .nodes()
            .filter(|node| self.affects_node(node))
            .map(|node| meta::name(node).into())
            .collect()
    }

    fn affects_node(&self, node: &Value) -> bool {
        match self.fault_type {
            FaultType::ZoneLoss => meta::label(node, ZONE_LABEL) == Some(&self.target),
            FaultType::NodeLoss | FaultType::NodePartition | FaultType::Drain => {
                meta::name(node) == self.target
            }
            FaultType::NodeUpgrade => true,
            _ => false,
        }
    }
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = &self.target;
        let noun = if self.pods == 1 { "pod" } else { "pods" };
        let pods = format!("{} {noun} of {target}", self.pods);
        match self.fault_type {
            FaultType::NodeLoss => write!(f, "loss of node {target}"),
            FaultType::NodePartition => write!(f, "partition of node {target}"),
            FaultType::ZoneLoss => write!(f, "loss of zone {target}"),
            FaultType::LeaderLoss => write!(f, "loss of the leader"),
            FaultType::LeaderPartition => write!(f, "partition of the leader"),
            FaultType::Drain => write!(f, "drain of node {target}"),
            FaultType::NodeUpgrade => write!(f, "upgrade of all nodes"),
            FaultType::Slowdown => write!(f, "slowdown of {target} by {}", self.delay),
            FaultType::JobHang => write!(f, "hang of the Jobs of {target}"),
            FaultType::Rollout => write!(f, "rollout of {target}"),
            FaultType::PodKill => write!(f, "deletion of {pods}"),
            FaultType::PodFailure => write!(f, "failure of {pods}"),
            FaultType::Latency => write!(f, "delay of {} in {pods}", self.delay),
            FaultType::Errors => write!(f, "errors (status {}) in {pods}", self.status),
        }
    }
}
