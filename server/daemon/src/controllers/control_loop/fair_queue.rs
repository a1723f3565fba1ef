//! The order in which ready work items are reconciled: round robin over the controllers, then over the namespaces, and
//! first in, first out within a namespace. A mass rollout therefore starves no controller and no other namespace.
//!
//! There is one exception within a namespace: work that is in progress overtakes new work once it accumulates. Otherwise
//! an update of all Deployments would create the surge pods of all of them before it finished any.

use std::collections::{BTreeMap, VecDeque};

use trireme_controllers::ObjectKey;

/// A controller's index and the key to reconcile.
pub type WorkItem = (usize, ObjectKey);

/// Number of a namespace's items in progress that wait in the normal order. Waiting lets an item collect several changes.
const MAX_WAITING_IN_PROGRESS: usize = 4;
/// Number of consecutive turns in which new work can be overtaken. This exceeds the number of steps in a rollout.
const MAX_OVERTAKES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    New,
    /// The item has written recently.
    InProgress,
}

#[derive(Default)]
pub struct FairQueue {
    /// The controllers that have ready keys, in the order of their next turns.
    lanes: VecDeque<Lane>,
}

#[derive(Default)]
struct Lane {
    controller: usize,
    /// The namespaces that have ready keys, in the order of their next turns.
    namespaces: VecDeque<String>,
    keys: BTreeMap<String, NamespaceQueue>,
}

/// The ready keys of one controller in one namespace, each with its arrival number.
#[derive(Default)]
struct NamespaceQueue {
    new: VecDeque<(u64, ObjectKey)>,
    in_progress: VecDeque<(u64, ObjectKey)>,
    arrivals: u64,
    overtakes: usize,
}

impl NamespaceQueue {
    fn is_empty(&self) -> bool {
        self.new.is_empty() && self.in_progress.is_empty()
    }

    fn push(&mut self, key: ObjectKey, stage: Stage) {
        self.arrivals += 1;
        match stage {
            Stage::New => self.new.push_back((self.arrivals, key)),
            Stage::InProgress => self.in_progress.push_back((self.arrivals, key)),
        }
    }

    fn pop(&mut self) -> Option<ObjectKey> {
        let is_new_older = match (self.new.front(), self.in_progress.front()) {
            (Some((new, _)), Some((in_progress, _))) => new < in_progress,
            (new, _) => new.is_some(),
        };
        let may_overtake =
            self.in_progress.len() > MAX_WAITING_IN_PROGRESS && self.overtakes < MAX_OVERTAKES;
        let queue = if is_new_older && !may_overtake {
            self.overtakes = 0;
            &mut self.new
        } else {
            self.overtakes += usize::from(is_new_older);
            &mut self.in_progress
        };
        queue.pop_front().map(|(_, key)| key)
    }
}

impl FairQueue {
    pub fn push(&mut self, (controller, key): WorkItem, stage: Stage) {
        let position = self
            .lanes
            .iter()
            .position(|lane| lane.controller == controller);
        let position = position.unwrap_or_else(|| {
            self.lanes.push_back(Lane {
                controller,
                ..Lane::default()
            });
            self.lanes.len() - 1
        });
        let lane = &mut self.lanes[position];
        let keys = lane.keys.entry(key.namespace.clone()).or_default();
        if keys.is_empty() {
            lane.namespaces.push_back(key.namespace.clone());
        }
        keys.push(key, stage);
    }

    /// Returns the next item of a controller that `may_run`. Other controllers keep their turns.
    pub fn pop(&mut self, may_run: impl Fn(usize) -> bool) -> Option<WorkItem> {
        let position = self
            .lanes
            .iter()
            .position(|lane| may_run(lane.controller))?;
        let mut lane = self.lanes.remove(position)?;
        let namespace = lane.namespaces.pop_front()?;
        let keys = lane.keys.get_mut(&namespace)?;
        let item = (lane.controller, keys.pop()?);
        if keys.is_empty() {
            lane.keys.remove(&namespace);
        } else {
            lane.namespaces.push_back(namespace);
        }
        if !lane.keys.is_empty() {
            self.lanes.push_back(lane);
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_and_namespaces_take_turns() {
        let mut queue = FairQueue::default();
        for (controller, namespace, name) in [
            (0, "busy", "z"),
            (0, "busy", "y"),
            (0, "busy", "x"),
            (0, "quiet", "q"),
            (9, "", "s"),
        ] {
            queue.push((controller, ObjectKey::new(namespace, name)), Stage::New);
        }
        assert_eq!(queue.pop(|_| false), None);
        let names = std::iter::from_fn(|| queue.pop(|_| true)).map(|(_, key)| key.name.clone());
        assert_eq!(names.collect::<String>(), "zsqyx");
    }

    /// Queues one new item and then `in_progress` others, and returns the number of items that overtake the new one.
    fn overtakes(in_progress: usize) -> Option<usize> {
        let mut queue = FairQueue::default();
        queue.push((0, ObjectKey::cluster("new")), Stage::New);
        for name in 0..in_progress {
            queue.push((0, ObjectKey::cluster(name.to_string())), Stage::InProgress);
        }
        std::iter::from_fn(|| queue.pop(|_| true)).position(|(_, key)| key.name == "new")
    }

    #[test]
    fn a_backlog_of_work_in_progress_overtakes_new_work_but_cannot_starve_it() {
        assert_eq!(overtakes(MAX_WAITING_IN_PROGRESS), Some(0));
        assert_eq!(overtakes(MAX_WAITING_IN_PROGRESS + 3), Some(3));
        assert_eq!(overtakes(1000), Some(MAX_OVERTAKES));
    }
}
