//! A summary of the health of all nodes, from which the node lifecycle controller decides whether it may evict pods.
//!
//! The summary takes a scan of all nodes. Each unhealthy node needs it, and thousands can fail at once, so a view keeps it
//! until its time advances or a node changes.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use super::{Object, View};
use crate::node::{Zone, no_execute_taint, ready_status, zone_of};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeHealth {
    /// The age of the newest heartbeat of a ready node, unless all are older than half of their node's grace period. A
    /// silence of all nodes is thus detected before any of them is unreachable.
    pub newest_heartbeat_age: Option<SignedDuration>,
    pub zones: BTreeMap<Zone, ZoneHealth>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ZoneHealth {
    pub nodes: usize,
    pub healthy_nodes: usize,
    /// The time at which the latest `NoExecute` taint was added.
    pub last_eviction: Option<Timestamp>,
    /// The sorted names of the unhealthy nodes that have no `NoExecute` taint yet.
    pub awaiting_eviction: Vec<String>,
}

impl View {
    pub(crate) fn node_health(&self) -> &NodeHealth {
        self.node_health.get_or_init(|| NodeHealth::of(self))
    }

    pub(super) fn invalidate_node_health(&mut self, changed: &Object) {
        if matches!(changed, Object::Node(_) | Object::Lease(_)) {
            self.node_health.take();
        }
    }
}

impl NodeHealth {
    fn of(view: &View) -> NodeHealth {
        let mut health = NodeHealth::default();
        for (key, node) in &view.objects.nodes {
            let age = view.heartbeat_age(&key.name);
            let grace_period = view.heartbeats.grace_period(&key.name);
            let ready = ready_status(node);
            if ready == Some("True") && age < grace_period / 2 {
                let newest = health.newest_heartbeat_age.get_or_insert(age);
                *newest = age.min(*newest);
            }

            let zone = health.zones.entry(zone_of(node)).or_default();
            let is_healthy = ready == Some("True") && age < grace_period;
            zone.nodes += 1;
            zone.healthy_nodes += usize::from(is_healthy);
            if let Some(taint) = no_execute_taint(node) {
                // Ignore timestamps in the future, because a previous leader's clock may have been ahead.
                let added = taint.time_added.as_ref().map(|at| at.0);
                zone.last_eviction = zone.last_eviction.max(added.filter(|at| *at <= view.now()));
            } else if !is_healthy && ready.is_some() {
                zone.awaiting_eviction.push(key.name.clone());
            }
        }
        health
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;
    use trireme_model::kinds::{LEASE, NODE, POD};
    use trireme_reconcile::{Change, ObjectKey};

    use super::*;
    use crate::view::NODE_LEASE_NAMESPACE;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        AdvanceTime,
        PutNode,
        DeleteNode,
        RenewLease,
        DeleteLease,
        SendHeartbeat,
        RestartGracePeriods,
        SetGracePeriod,
    }

    const STEPS: &[Step] = &[
        Step::AdvanceTime,
        Step::AdvanceTime,
        Step::PutNode,
        Step::PutNode,
        Step::DeleteNode,
        Step::RenewLease,
        Step::DeleteLease,
        Step::SendHeartbeat,
        Step::RestartGracePeriods,
        Step::SetGracePeriod,
    ];

    fn apply(view: &mut View, step: Step, node: &str, seconds: i64) {
        let mut update = |kind, change| drop(view.update(kind, change).unwrap());
        match step {
            Step::PutNode => {
                let status = if seconds % 4 == 0 { "False" } else { "True" };
                let object = json!({"metadata": {"name": node, "uid": node},
                    "status": {"conditions": [{"type": "Ready", "status": status}]}});
                update(NODE, Change::Upsert(object));
            }
            Step::DeleteNode => update(NODE, Change::Delete(ObjectKey::cluster(node))),
            Step::RenewLease => {
                let object = json!({"metadata": {"name": node, "namespace": NODE_LEASE_NAMESPACE, "uid": node},
                    "spec": {"leaseDurationSeconds": seconds}});
                update(LEASE, Change::Upsert(object));
            }
            Step::DeleteLease => {
                let key = ObjectKey::new(NODE_LEASE_NAMESPACE, node);
                update(LEASE, Change::Delete(key));
            }
            Step::AdvanceTime => view.set_now(view.now() + SignedDuration::from_secs(seconds)),
            Step::SendHeartbeat => view.record_heartbeat(node, view.now()),
            Step::RestartGracePeriods => view.restart_node_grace_periods(),
            Step::SetGracePeriod => view.set_node_grace_period(SignedDuration::from_secs(seconds)),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_summary_is_never_outdated(
            steps in prop::collection::vec((prop::sample::select(STEPS), "[abc]", 1..30_i64), 1..60),
        ) {
            let mut view = View::default();
            for (step, node, seconds) in steps {
                apply(&mut view, step, &node, seconds);
                prop_assert_eq!(view.node_health(), &NodeHealth::of(&view));
            }
        }
    }

    #[test]
    fn the_summary_outlasts_changes_of_pods() {
        let mut view = View::default();
        view.node_health();
        let pod = json!({"metadata": {"name": "web", "namespace": "shop", "uid": "web"}});
        view.update(POD, Change::Upsert(pod)).unwrap();
        view.set_now(view.now());
        assert!(view.node_health.get().is_some());
    }
}
