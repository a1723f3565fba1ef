//! The last hour of each workload's request totals, in steps of one minute.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use trireme_proto_telemetry::report::{Party, Totals};

const MINUTES: u64 = 60;
/// Workloads with traffic in the last hour. Each takes up to about 7 KiB. Further workloads have no history.
const MAX_WORKLOADS: usize = 4096;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Step {
    pub received: Totals,
    pub sent: Totals,
}

/// Steps by minute since the Unix epoch, so that those of different servers can be added.
pub type Timeline = BTreeMap<u64, Step>;

pub fn current_minute() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 60
}

fn add(timeline: &mut Timeline, minute: u64, step: Step) {
    let sum = timeline.entry(minute).or_default();
    sum.received.add(step.received);
    sum.sent.add(step.sent);
}

/// Adds timelines. The result has an entry for each of the last 60 minutes and for the current one.
pub fn sum<'a>(timelines: impl IntoIterator<Item = &'a Timeline>, now: u64) -> Timeline {
    let hour = now.saturating_sub(MINUTES)..=now;
    let mut sum: Timeline = hour
        .clone()
        .map(|minute| (minute, Step::default()))
        .collect();
    for (minute, step) in timelines
        .into_iter()
        .flat_map(|timeline| timeline.range(hour.clone()))
    {
        add(&mut sum, *minute, *step);
    }
    sum
}

#[derive(Default)]
pub struct History {
    workloads: BTreeMap<Party, Timeline>,
    expired_at: u64,
}

impl History {
    pub fn record(&mut self, workload: &Party, step: Step, now: u64) {
        if std::mem::replace(&mut self.expired_at, now) != now {
            self.workloads.retain(|_, timeline| {
                timeline.retain(|minute, _| minute.abs_diff(now) <= MINUTES);
                !timeline.is_empty()
            });
        }
        if self.workloads.len() < MAX_WORKLOADS || self.workloads.contains_key(workload) {
            add(
                self.workloads.entry(workload.clone()).or_default(),
                now,
                step,
            );
        }
    }

    /// An empty namespace or name selects all.
    pub fn query(&self, namespace: &str, name: &str, now: u64) -> Timeline {
        let selected = self.workloads.iter().filter(|(workload, _)| {
            ["", &workload.namespace].contains(&namespace) && ["", &workload.name].contains(&name)
        });
        sum(selected.map(|(_, timeline)| timeline), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_one_hour_of_a_limited_number_of_workloads() {
        let mut history = History::default();
        let mut step = Step::default();
        step.sent.requests = 1;
        let workload = |index: usize| Party {
            namespace: index.to_string(),
            name: "web".to_owned(),
        };
        for index in 0..=MAX_WORKLOADS {
            history.record(&workload(index), step, 100);
        }
        assert_eq!(
            history.query("", "web", 160)[&100].sent.requests,
            MAX_WORKLOADS as u64
        );
        assert_eq!(history.query("7", "", 160)[&100].sent.requests, 1);
        history.record(&workload(MAX_WORKLOADS), step, 161);
        assert_eq!(
            history
                .query("", "", 161)
                .values()
                .map(|step| step.sent.requests)
                .sum::<u64>(),
            1
        );
    }
}
