//! The `faults` section of a scenario.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use trireme_model::meta;

use crate::{FaultType, Manifests, Millis, ZONE_LABEL};

/// A fault as the scenario file writes it. Validation checks that the fields that are set apply to the type.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Fault {
    /// The type of the fault.
    #[serde(rename = "type")]
    pub fault_type: FaultType,
    /// A node, a zone or a workload. By default, the seed chooses one.
    pub target: Option<String>,
    /// The start time. Exactly one of `at` and `random` is set.
    pub at: Option<Millis>,
    /// The number of occurrences at times that the seed chooses.
    pub random: Option<u32>,
    /// The duration of the fault. By default, it lasts until the end of the run.
    #[serde(rename = "for")]
    pub length: Option<Millis>,
    /// The number of affected pods. The default is 1.
    pub pods: Option<u32>,
    /// The delay that a [`FaultType::Latency`] or a [`FaultType::Slowdown`] adds to each request.
    pub delay: Option<Millis>,
    /// The HTTP status of a [`FaultType::Errors`]. The default is 500.
    pub status: Option<u16>,
    /// True for a default fault that hits all pods at once. The application must only come back from it by itself.
    #[serde(skip)]
    pub(crate) allows_outage: bool,
}

impl Fault {
    /// Returns a fault without a start time or parameters. An empty target is none.
    pub(crate) fn new(fault_type: FaultType, target: String) -> Fault {
        Fault {
            fault_type,
            target: (!target.is_empty()).then_some(target),
            at: None,
            random: None,
            length: None,
            pods: None,
            delay: None,
            status: None,
            allows_outage: false,
        }
    }

    /// Returns how often the fault occurs in one run.
    pub(crate) fn occurrences(&self) -> u32 {
        self.random.unwrap_or(1)
    }
}

impl FaultType {
    /// Returns the possible targets in alphabetical order. A fault without a choice has one target, with an empty name.
    pub(crate) fn targets(self, manifests: &Manifests) -> Vec<String> {
        let targets: BTreeSet<String> = match self {
            FaultType::ZoneLoss => manifests
                .nodes()
                .filter_map(|node| meta::label(node, ZONE_LABEL))
                .map(String::from)
                .collect(),
            FaultType::NodeLoss | FaultType::NodePartition | FaultType::Drain => manifests
                .nodes()
                .map(|node| meta::name(node).into())
                .collect(),
            FaultType::LeaderLoss | FaultType::LeaderPartition | FaultType::NodeUpgrade => {
                [String::new()].into()
            }
            FaultType::JobHang => manifests
                .workloads_of(&["CronJob"])
                .map(|workload| workload.id)
                .collect(),
            FaultType::Latency | FaultType::Errors => manifests
                .workloads()
                .filter(|workload| manifests.port_of(workload).is_some())
                .map(|workload| workload.id)
                .collect(),
            FaultType::Rollout
            | FaultType::PodKill
            | FaultType::PodFailure
            | FaultType::Slowdown => manifests.workloads().map(|workload| workload.id).collect(),
        };
        targets.into_iter().collect()
    }
}
