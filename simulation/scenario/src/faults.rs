//! Turns a scenario's faults into those of one seed.

use std::collections::BTreeSet;
use std::fmt;

use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use trireme_model::meta;

use crate::{FaultType, Manifests, Millis, Scenario, ZONE_LABEL};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedFault {
    /// The fault's position in time order, starting at 1.
    pub number: usize,
    #[serde(rename = "type")]
    pub fault_type: FaultType,
    pub target: String,
    pub at: Millis,
    pub length: Millis,
    pub pods: u32,
    pub delay: Millis,
    pub status: u16,
}

impl FaultType {
    /// Returns true if the fault has a duration.
    pub fn lasts(self) -> bool {
        !matches!(self, FaultType::Rollout | FaultType::PodKill)
    }

    pub fn affects_leader(self) -> bool {
        matches!(self, FaultType::LeaderLoss | FaultType::LeaderPartition)
    }

    pub fn affects_nodes(self) -> bool {
        matches!(
            self,
            FaultType::NodeLoss | FaultType::NodePartition | FaultType::ZoneLoss
        )
    }

    pub(crate) fn affects_pods(self) -> bool {
        !self.affects_leader() && !self.affects_nodes() && self != FaultType::Rollout
    }

    /// Returns the possible targets. The leader's name is empty.
    pub(crate) fn targets(self, manifests: &Manifests) -> Vec<String> {
        let all: BTreeSet<String> = match self {
            FaultType::ZoneLoss => manifests
                .nodes()
                .filter_map(|it| Some(meta::label(it, ZONE_LABEL)?.into()))
                .collect(),
            _ if self.affects_nodes() => {
                manifests.nodes().map(|it| meta::name(it).into()).collect()
            }
            _ if self.affects_leader() => [String::new()].into(),
            FaultType::Latency | FaultType::Errors => manifests
                .workloads()
                .filter(|it| manifests.port_of(it).is_some())
                .map(|it| it.id)
                .collect(),
            _ => manifests.workloads().map(|it| it.id).collect(),
        };
        all.into_iter().collect()
    }
}

impl Scenario {
    /// Returns the faults of a seed in time order. Random faults start in the first two thirds of the run.
    pub fn plan(&self, manifests: &Manifests, seed: u64) -> Vec<PlannedFault> {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut planned = Vec::new();
        for fault in &self.faults {
            let targets = fault
                .target
                .clone()
                .map_or_else(|| fault.fault_type.targets(manifests), |it| vec![it]);
            for _ in 0..fault.random.unwrap_or(1) {
                let at = fault.at.unwrap_or_else(|| {
                    Millis(random.random_range(0..=self.duration.0 * 2 / 3) / 100 * 100)
                });
                let rest = Millis(if fault.fault_type.lasts() {
                    self.duration.0 - at.0
                } else {
                    0
                });
                planned.push(PlannedFault {
                    number: 0,
                    fault_type: fault.fault_type,
                    target: targets.choose(&mut random).cloned().unwrap_or_default(),
                    at,
                    length: fault.length.unwrap_or(rest).min(rest),
                    pods: fault.pods.unwrap_or(1),
                    delay: fault.delay.unwrap_or_default(),
                    status: fault.status.unwrap_or(500),
                });
            }
        }

        planned.sort_by_key(|it| it.at);
        planned
            .into_iter()
            .zip(1..)
            .map(|(fault, number)| PlannedFault { number, ..fault })
            .collect()
    }
}

impl PlannedFault {
    /// Returns the names of the nodes that the fault takes away.
    pub fn nodes(&self, manifests: &Manifests) -> Vec<String> {
        let lost = manifests.nodes().filter(|node| match self.fault_type {
            FaultType::ZoneLoss => meta::label(node, ZONE_LABEL) == Some(&self.target),
            other => other.affects_nodes() && meta::name(node) == self.target,
        });
        lost.map(|it| meta::name(it).into()).collect()
    }
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = &self.target;
        let pods = format!(
            "{} {} of {target}",
            self.pods,
            if self.pods == 1 { "pod" } else { "pods" }
        );
        match self.fault_type {
            FaultType::NodeLoss => write!(f, "loss of node {target}"),
            FaultType::NodePartition => write!(f, "partition of node {target}"),
            FaultType::ZoneLoss => write!(f, "loss of zone {target}"),
            FaultType::LeaderLoss => write!(f, "loss of the leader"),
            FaultType::LeaderPartition => write!(f, "partition of the leader"),
            FaultType::Rollout => write!(f, "rollout of {target}"),
            FaultType::PodKill => write!(f, "deletion of {pods}"),
            FaultType::PodFailure => write!(f, "failure of {pods}"),
            FaultType::Latency => write!(f, "delay of {} in {pods}", self.delay),
            FaultType::Errors => write!(f, "errors (status {}) in {pods}", self.status),
        }
    }
}
