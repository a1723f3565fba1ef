//! Defaults for the sections that a scenario omits.

use serde_json::Value;

use crate::{Expectation, Fault, FaultType, Load, Manifests, Millis, NodeGroup, Scenario};

/// The length of a default fault. It exceeds `RECOVERY_TIME`, so the application must recover without the machine.
const FAULT_LENGTH: Millis = Millis::from_secs(40);
/// The time within which each Service is expected to recover.
const RECOVERY_TIME: Millis = Millis::from_secs(30);
/// The time before the first fault, and between two faults.
const FAULT_INTERVAL: Millis = Millis::from_secs(15);
/// The time that is reserved for a fault without a length, such as a rollout.
const ONE_SHOT_FAULT_TIME: Millis = Millis::from_secs(15);
/// The start time that the default duration assumes for a random fault.
const RANDOM_FAULT_START: Millis = Millis::from_secs(90);

/// Fills in the sections that are absent from `written`, which is the scenario's file as JSON.
pub(crate) fn fill(scenario: &mut Scenario, written: &Value, manifests: &Manifests) {
    if written["load"].is_null() {
        scenario.load = load(manifests);
    }
    if written["faults"].is_null() {
        scenario.faults = faults(manifests);
    }
    if written["expectations"].is_null() {
        scenario.expectations = expectations(&scenario.load, manifests);
    }
    if written["duration"].is_null() {
        scenario.duration = duration(&scenario.faults);
    }
}

/// Returns two nodes in each of three zones.
pub(crate) fn node_groups() -> [NodeGroup; 3] {
    ["a", "b", "c"].map(|zone| NodeGroup {
        zone: zone.into(),
        count: 2,
        ..NodeGroup::default()
    })
}

/// Returns a load generator for each Service that has a TCP port and pods.
fn load(manifests: &Manifests) -> Vec<Load> {
    let has_pods = |service: &str| {
        let workloads = manifests.workloads_behind(service);
        workloads.iter().any(|workload| workload.replicas() > 0)
    };
    manifests
        .of_kind("Service")
        .map(|service| manifests.id(service))
        .filter(|service| manifests.target(service).is_ok() && has_pods(service))
        .map(|service| Load {
            service,
            ..Load::default()
        })
        .collect()
}

/// Returns the loss of each node, each zone and the leader, and the rollout of each Deployment, one after the other.
fn faults(manifests: &Manifests) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut start = FAULT_INTERVAL;
    for fault_type in [
        FaultType::NodeLoss,
        FaultType::ZoneLoss,
        FaultType::LeaderLoss,
        FaultType::Rollout,
    ] {
        let length = fault_type.has_duration().then_some(FAULT_LENGTH);
        for target in fault_targets(fault_type, manifests) {
            faults.push(Fault {
                fault_type,
                target: (!target.is_empty()).then_some(target),
                at: Some(start),
                random: None,
                length,
                pods: None,
                delay: None,
                status: None,
            });
            start = start + length.unwrap_or(ONE_SHOT_FAULT_TIME) + FAULT_INTERVAL;
        }
    }
    faults
}

fn fault_targets(fault_type: FaultType, manifests: &Manifests) -> Vec<String> {
    let mut targets = fault_type.targets(manifests);
    match fault_type {
        // No application survives the loss of the only zone.
        FaultType::ZoneLoss if targets.len() == 1 => targets.clear(),
        FaultType::Rollout => targets.retain(|id| {
            manifests
                .workload(id)
                .is_some_and(|workload| workload.is_deployment())
        }),
        _ => {}
    }
    targets
}

/// Returns the expectations that each Service under load recovers, and that each workload keeps a ready pod.
fn expectations(load: &[Load], manifests: &Manifests) -> Vec<Expectation> {
    let services_recover = load
        .iter()
        .filter_map(|load| manifests.target(&load.service).ok())
        .map(|target| Expectation {
            service: Some(target.service),
            recovery: Some(RECOVERY_TIME),
            ..Expectation::default()
        });
    let workloads_stay_ready = manifests
        .workloads()
        .filter(|workload| workload.replicas() > 0 && !workload.is_daemon_set())
        .map(|workload| Expectation {
            workload: Some(workload.id),
            ready_replicas: Some(1),
            ..Expectation::default()
        });
    services_recover.chain(workloads_stay_ready).collect()
}

/// Returns a duration that leaves time to recover from the last fault.
fn duration(faults: &[Fault]) -> Millis {
    let end_of_last_fault = faults
        .iter()
        .map(|fault| fault.at.unwrap_or(RANDOM_FAULT_START) + fault.length.unwrap_or_default())
        .max();
    end_of_last_fault.unwrap_or_default() + RECOVERY_TIME
}
