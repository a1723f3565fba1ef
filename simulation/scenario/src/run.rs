//! One simulated or live run, with the availability of each Service.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::timeline::{loaded_services, total_requests};
use crate::verdict::Outages;
use crate::{Lane, Millis, PlannedFault, Second, Timeline};

/// One simulated or live run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Run {
    /// The seed from which the faults were planned.
    pub seed: u64,
    /// The injected faults.
    pub faults: Vec<PlannedFault>,
    /// The result of each Service under load.
    pub services: BTreeMap<String, ServiceResult>,
    /// The recorded events and measurements.
    pub timeline: Timeline,
}

/// The availability of one Service over a whole run.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceResult {
    /// The share of requests that succeeded.
    pub success_percent: f64,
    /// The length of the longest outage, or zero if there was none.
    pub recovery_ms: u64,
    /// False if the run ended during an outage.
    pub recovered: bool,
}

impl ServiceResult {
    fn new(seconds: &[Second], service: &str) -> ServiceResult {
        let outages = Outages::of(seconds, service);
        let requests = total_requests(seconds, service);
        ServiceResult {
            success_percent: requests.success_percent().unwrap_or(0.0),
            recovery_ms: outages.longest.0,
            recovered: !outages.is_ongoing,
        }
    }
}

impl Run {
    /// Creates a run from its timeline, and computes the result of each Service.
    pub fn new(seed: u64, faults: Vec<PlannedFault>, timeline: Timeline) -> Run {
        let seconds = &timeline.seconds;
        let services = loaded_services(seconds)
            .into_iter()
            .map(|id| (id.clone(), ServiceResult::new(seconds, id)))
            .collect();

        Run {
            seed,
            faults,
            services,
            timeline,
        }
    }

    /// Returns the command-line flags that repeat the run. `fault_count` is the number of faults in the complete plan.
    pub fn replay_flags(&self, fault_count: usize) -> String {
        let seed = self.seed;
        if self.faults.len() == fault_count {
            return format!("--seed {seed}");
        }
        if self.faults.is_empty() {
            return format!("--seed {seed} --only-faults");
        }

        let numbers: Vec<String> = self
            .faults
            .iter()
            .map(|fault| fault.number.to_string())
            .collect();
        format!("--seed {seed} --only-faults {}", numbers.join(","))
    }

    /// Joins the runs of one seed, so that a report can show them one after the other.
    pub fn concatenate(seed: u64, runs: Vec<Run>) -> Run {
        let mut runs = runs.into_iter();
        let Run {
            mut faults,
            mut timeline,
            ..
        } = runs.next().unwrap_or_default();
        for run in runs {
            let offset = Millis::from_secs(timeline.seconds.len() as u64);
            faults.extend(run.faults.into_iter().map(|fault| PlannedFault {
                at: fault.at + offset,
                ..fault
            }));
            for event in run.timeline.events {
                let repeats_leader = event.lane == Lane::Leadership
                    && timeline
                        .events_in(event.lane)
                        .last()
                        .is_some_and(|last| last.text == event.text);
                if !repeats_leader {
                    timeline.add_event(event.lane, event.at + offset, event.length, event.text);
                }
            }
            timeline.seconds.extend(run.timeline.seconds);
            timeline.impacts.extend(run.timeline.impacts);
        }
        Run::new(seed, faults, timeline)
    }
}
