//! The order in which ready work items are reconciled: round robin over the controllers, then over the namespaces, and
//! first in, first out within a namespace. A mass rollout therefore starves no controller and no other namespace.

use std::collections::{BTreeMap, VecDeque};

use trireme_controllers::ObjectKey;

/// A controller's index and the key to reconcile.
pub type WorkItem = (usize, ObjectKey);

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
    keys: BTreeMap<String, VecDeque<ObjectKey>>,
}

impl FairQueue {
    pub fn push(&mut self, (controller, key): WorkItem) {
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
        keys.push_back(key);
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
        let item = (lane.controller, keys.pop_front()?);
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
            queue.push((controller, ObjectKey::new(namespace, name)));
        }
        assert_eq!(queue.pop(|_| false), None);
        let names = std::iter::from_fn(|| queue.pop(|_| true)).map(|(_, key)| key.name);
        assert_eq!(names.collect::<String>(), "zsqyx");
    }
}
