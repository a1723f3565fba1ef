//! Discrete-event time for the model cluster: advances to the next timer, task completion or node heartbeat.

use jiff::SignedDuration;
use trireme_model::kinds;

use super::invariants::Violation;
use super::{Machines, WorkItem, World};

/// Heartbeat interval while some node is down. The interval is short enough that the other nodes still look healthy
/// when the node lifecycle controller marks the failed node as unresponsive.
const DEGRADED_HEARTBEAT_INTERVAL: SignedDuration = SignedDuration::from_secs(4);
/// Heartbeat interval while all nodes are up. The interval is as long as it can be without any node being considered
/// unresponsive.
const HEARTBEAT_INTERVAL: SignedDuration = SignedDuration::from_secs(9);
/// Minimum time step, so that time always advances.
const MIN_TIME_STEP: SignedDuration = SignedDuration::from_millis(1);
/// Delay before a controller reconciles an object again after the API rejected one of its writes as forbidden. The
/// delay equals the maximum retry backoff that controllers have in production.
const FORBIDDEN_BACKOFF: SignedDuration = SignedDuration::from_secs(30);

impl World {
    /// Returns the number of changes so far to the API objects and to the containers on the simulated nodes. If two
    /// calls return the same number, nothing changed between them.
    pub fn changes(&self) -> u64 {
        let machines = self.machines.as_ref();
        self.revision + machines.map_or(0, |machines| machines.changes)
    }

    pub(super) fn requeue_with_backoff(&mut self, item: WorkItem) {
        let due = self.now + FORBIDDEN_BACKOFF;
        let timer = self.timers.entry(item).or_insert(due);
        *timer = due.min(*timer);
    }

    /// Advances time by `seconds`, and calls `observe` after every step.
    pub fn run_for(&mut self, seconds: i64, mut observe: impl FnMut(&World)) {
        let end = self.now + SignedDuration::from_secs(seconds);
        loop {
            self.settle_with(&mut observe);
            if self.now >= end {
                return;
            }
            let nodes = self.entries(kinds::NODE).count();
            let heartbeat_interval = match self.alive.len() < nodes {
                true => DEGRADED_HEARTBEAT_INTERVAL,
                false => HEARTBEAT_INTERVAL,
            };
            let timers = self.timers.values().copied().chain(self.schedule_at);
            let completion_times = self.machines.iter().flat_map(Machines::completion_times);
            let due = timers.chain(completion_times).min().unwrap_or(end);
            let next = due.min(self.last_heartbeat + heartbeat_interval).min(end);
            self.now = next.max(self.now + MIN_TIME_STEP);
            if self.now >= self.last_heartbeat + heartbeat_interval {
                self.last_heartbeat = self.now;
                self.heartbeat();
            }
            self.complete_tasks();
            self.measure();
        }
    }

    /// Checks that the cluster is quiescent: no controller writes after a leader change and resync, or while time
    /// passes.
    ///
    /// # Errors
    /// Returns the names of the controllers that wrote.
    pub fn check_quiescent(&mut self, seconds: i64) -> Result<(), Violation> {
        self.settle();
        let before = self.writes_by_controller.clone();
        self.restart();
        self.run_for(seconds, |_| {});
        let writers = self.writes_by_controller.iter();
        let writers = writers.filter(|(name, writes)| before.get(*name) != Some(*writes));
        let writers: Vec<&str> = writers.map(|(name, _)| *name).collect();
        if writers.is_empty() {
            return Ok(());
        }
        let last_event = match self.events.last() {
            Some((reason, message)) => format!("{reason}: {message}"),
            None => "none".to_owned(),
        };
        Err(Violation::NotQuiescent {
            writers: writers.join(", "),
            last_event,
        })
    }
}
