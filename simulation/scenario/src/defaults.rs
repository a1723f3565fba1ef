//! The values of everything that a scenario omits.

use serde_json::Value;

use crate::{
    Application, Expectation, Fault, FaultType, Load, Manifests, Millis, NodeGroup, Percent,
    Scenario,
};

/// A machine is lost for longer than the expected recovery, so the application must recover without it.
const LOSS: Millis = Millis(40_000);
const RECOVERY: Millis = Millis(30_000);
/// Time before the first fault, and between two faults.
const PAUSE_MS: u64 = 15_000;
/// The duration of a scenario whose faults are random.
const RANDOM_DURATION_MS: u64 = 90_000;

impl Default for NodeGroup {
    fn default() -> Self {
        NodeGroup {
            zone: "a".into(),
            count: 1,
            cpu: "32".into(),
            memory: "128Gi".into(),
            resources: Default::default(),
            labels: Default::default(),
        }
    }
}

impl Default for Application {
    fn default() -> Self {
        Application {
            latency: Millis(5),
            latency_p99: None,
            capacity: 100,
            queue: 500,
            error_rate: Percent(0.0),
            startup: Millis(1000),
            shutdown: Millis(500),
            calls: Vec::new(),
            timeout: Millis(60_000),
        }
    }
}

impl Default for Load {
    fn default() -> Self {
        Load {
            service: String::new(),
            rate: 5.0,
            timeout: Millis(2000),
            service_account: "default".into(),
        }
    }
}

pub(crate) fn nodes() -> Vec<NodeGroup> {
    ["a", "b", "c"]
        .map(|zone| NodeGroup {
            zone: zone.into(),
            count: 2,
            ..NodeGroup::default()
        })
        .into()
}

fn faults(manifests: &Manifests) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut at_ms = PAUSE_MS;
    for fault_type in [
        FaultType::NodeLoss,
        FaultType::ZoneLoss,
        FaultType::LeaderLoss,
        FaultType::Rollout,
    ] {
        let mut targets = fault_type.targets(manifests);
        match fault_type {
            FaultType::ZoneLoss if targets.len() == 1 => continue,
            FaultType::Rollout => targets.retain(|it| {
                manifests
                    .workload(it)
                    .is_some_and(|it| it.object["kind"] == "Deployment")
            }),
            _ => {}
        }
        for target in targets {
            let length = fault_type.lasts().then_some(LOSS);
            let target = Some(target).filter(|it| !it.is_empty());
            faults.push(Fault {
                fault_type,
                target,
                at: Some(Millis(at_ms)),
                random: None,
                length,
                pods: None,
                delay: None,
                status: None,
            });
            at_ms += length.map_or(PAUSE_MS, |it| it.0) + PAUSE_MS;
        }
    }
    faults
}

impl Scenario {
    /// Fills in the sections that are absent from `written`, which is the file as JSON.
    pub(crate) fn fill_defaults(&mut self, written: &Value, manifests: &Manifests) {
        let running = || {
            manifests
                .workloads()
                .filter(|it| it.replicas() > 0 && !it.is_daemon_set())
        };
        if written["load"].is_null() {
            let services = manifests.of_kind("Service").map(|it| manifests.id(it));
            let is_served = |id: &String| {
                manifests.target(id).is_ok()
                    && manifests.behind(id).iter().any(|it| it.replicas() > 0)
            };
            self.load = services
                .filter(is_served)
                .map(|service| Load {
                    service,
                    ..Load::default()
                })
                .collect();
        }

        if written["faults"].is_null() {
            self.faults = faults(manifests);
        }
        if written["expectations"].is_null() {
            let services = self
                .load
                .iter()
                .filter_map(|it| manifests.target(&it.service).ok());
            let recover = services.map(|it| Expectation {
                service: Some(it.service),
                recovery: Some(RECOVERY),
                ..Expectation::default()
            });
            let stay_ready = running().map(|it| Expectation {
                workload: Some(it.id),
                ready_replicas: Some(1),
                ..Expectation::default()
            });
            self.expectations = recover.chain(stay_ready).collect();
        }

        if written["duration"].is_null() {
            let ends = self.faults.iter().map(|it| {
                it.at.map_or(RANDOM_DURATION_MS, |at| at.0) + it.length.unwrap_or_default().0
            });
            self.duration = Millis(ends.max().unwrap_or(0) + RECOVERY.0);
        }
    }
}
