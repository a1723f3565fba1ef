//! The accumulator that each part of the pod lifecycle adds its actions and timers to.

use crate::action::{Action, EventRecord};
use jiff::Timestamp;

/// Collects a pod's next actions and its next wake-up time while a `PodPlan` is being computed.
pub(crate) struct PlanBuilder {
    pub actions: Vec<Action>,
    pub wake_at: Option<Timestamp>,
    pub now: Timestamp,
}

impl PlanBuilder {
    pub fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub fn event(&mut self, record: EventRecord) {
        self.actions.push(Action::Event(record));
    }

    /// Returns true if the time `at` has been reached. Otherwise, returns false and ensures that the pod is evaluated
    /// again no later than `at`.
    pub fn due(&mut self, at: Timestamp) -> bool {
        if at <= self.now {
            return true;
        }
        self.wake_at = Some(self.wake_at.map_or(at, |wake| wake.min(at)));
        false
    }
}
