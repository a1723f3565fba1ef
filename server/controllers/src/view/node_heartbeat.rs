//! Tracks node heartbeats in the controllers' cache, using only the control plane's clock.
//!
//! A node timestamps its Lease renewals and its `Ready` condition with its own clock, which may be skewed. The cache
//! therefore records when it first observed each renewal, and uses the node's timestamp only to detect that a renewal
//! happened. After a leader change, the new leader observes every node for the first time, so all nodes get a full
//! grace period.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use trireme_model::heartbeat;
use trireme_reconcile::ObjectKey;

use super::{Object, View};

/// The namespace of the node Leases.
pub(crate) const NODE_LEASE_NAMESPACE: &str = heartbeat::LEASE_NAMESPACE;

/// A node's latest heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The renewal or heartbeat timestamp, by the node's clock.
    pub renewed: Option<Timestamp>,
    /// When the controllers' cache first observed this heartbeat, by the control plane's clock.
    pub seen: Timestamp,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Heartbeats {
    leases: BTreeMap<String, Observation>,
    statuses: BTreeMap<String, Observation>,
    /// The duration of each Lease whose node sends no other heartbeats, such as a kubelet.
    lease_durations: BTreeMap<String, SignedDuration>,
    /// The configured grace period. Zero stands for the default.
    min_grace_period: SignedDuration,
    /// The time at which all grace periods were last restarted.
    restarted: Option<Timestamp>,
    /// The time at which every node, including deleted ones, will have been silent for half of its grace period.
    all_silent_at: Option<Timestamp>,
    /// When each `NoExecute` taint was first observed. Keyed by node name, and then by taint key and value.
    taints: BTreeMap<String, BTreeMap<(String, Option<String>), Timestamp>>,
}

fn renewal(lease: &Lease) -> Option<Timestamp> {
    lease
        .spec
        .as_ref()?
        .renew_time
        .as_ref()
        .map(|renewed| renewed.0)
}

/// Returns the `Ready` condition if the node agent wrote it. A condition with the status `Unknown` is ignored, because
/// the node lifecycle controller writes that status.
fn ready(node: &Node) -> Option<&NodeCondition> {
    let mut conditions = node.status.as_ref()?.conditions.as_ref()?.iter();
    conditions.find(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
}

fn has_reported_status(node: &Node) -> bool {
    ready(node).is_some()
}

fn heartbeat(node: &Node) -> Option<Timestamp> {
    ready(node)?.last_heartbeat_time.as_ref().map(|at| at.0)
}

/// Records a renewal timestamp. Returns true if it is a new heartbeat.
fn record_heartbeat(
    map: &mut BTreeMap<String, Observation>,
    name: &str,
    renewed: Option<Timestamp>,
    now: Timestamp,
) -> bool {
    match map.get_mut(name) {
        Some(existing) if existing.renewed == renewed || renewed.is_none() => return false,
        Some(existing) => *existing = Observation { renewed, seen: now },
        None => {
            map.insert(name.to_owned(), Observation { renewed, seen: now });
        }
    }
    true
}

/// Returns the Lease's duration, unless its node sends heartbeats between the renewals.
fn lease_duration(lease: &Lease) -> Option<SignedDuration> {
    let annotations = lease.metadata.annotations.as_ref();
    let seconds = lease.spec.as_ref()?.lease_duration_seconds?;
    let sends_heartbeats = annotations.is_some_and(|all| all.contains_key(heartbeat::ANNOTATION));
    (!sends_heartbeats).then(|| SignedDuration::from_secs(seconds.into()))
}

impl View {
    pub fn node_count(&self) -> usize {
        self.objects.nodes.len()
    }

    /// Returns the time since the node's last heartbeat.
    pub(crate) fn heartbeat_age(&self, node: &str) -> SignedDuration {
        match self.heartbeats.last_seen(node) {
            Some(seen) => self.now.duration_since(seen),
            None => SignedDuration::ZERO,
        }
    }

    /// Sets the time without a heartbeat after which a node is unreachable.
    pub fn set_node_grace_period(&mut self, period: SignedDuration) {
        self.heartbeats.min_grace_period = period;
        self.node_health.take();
    }

    /// Gives every node a full grace period. Call this after the control plane was unable to observe heartbeats.
    pub fn restart_node_grace_periods(&mut self) {
        self.heartbeats.restarted = Some(self.now);
        self.node_health.take();
    }

    /// Records a heartbeat that the leader received at the time `at` outside the store. Unknown nodes are ignored.
    pub fn record_heartbeat(&mut self, node: &str, at: Timestamp) {
        let Some(status) = self.heartbeats.statuses.get_mut(node) else {
            return;
        };
        status.seen = status.seen.max(at);
        self.node_health.take();
        // After a silence of all nodes, the first heartbeat does not mean that the other nodes have failed.
        if self.heartbeats.are_all_silent(at) {
            self.restart_node_grace_periods();
        }
        self.heartbeats.postpone_silence(node, at);
    }
}

impl Heartbeats {
    pub fn observe(&mut self, key: &ObjectKey, object: &Object, now: Timestamp) {
        let is_heartbeat = match object {
            Object::Lease(lease) if key.namespace == NODE_LEASE_NAMESPACE => {
                match lease_duration(lease) {
                    Some(duration) => self.lease_durations.insert(key.name.clone(), duration),
                    None => self.lease_durations.remove(&key.name),
                };
                record_heartbeat(&mut self.leases, &key.name, renewal(lease), now)
            }
            Object::Node(node) => {
                self.observe_taints(&key.name, node, now);
                record_heartbeat(&mut self.statuses, &key.name, heartbeat(node), now)
                    && has_reported_status(node)
            }
            _ => false,
        };
        if is_heartbeat {
            self.postpone_silence(&key.name, now);
        }
    }

    fn postpone_silence(&mut self, node: &str, seen: Timestamp) {
        let silent_at = seen.checked_add(self.grace_period(node) / 2).ok();
        self.all_silent_at = self.all_silent_at.max(silent_at);
    }

    /// Returns true if every node has been silent for at least half of its grace period.
    pub fn are_all_silent(&self, now: Timestamp) -> bool {
        self.all_silent_at.is_none_or(|at| at <= now)
    }

    /// Returns the time without a heartbeat after which this node is unreachable.
    pub fn grace_period(&self, node: &str) -> SignedDuration {
        let default = heartbeat::GRACE_PERIOD.try_into().unwrap_or_default();
        let lease = self.lease_durations.get(node).copied().unwrap_or_default();
        self.min_grace_period.max(default).max(lease)
    }

    fn observe_taints(&mut self, name: &str, node: &Node, now: Timestamp) {
        let existing = self.taints.remove(name).unwrap_or_default();
        let taints = node
            .spec
            .iter()
            .flat_map(|spec| spec.taints.iter().flatten());
        let seen: BTreeMap<_, _> = taints
            .filter(|taint| taint.effect == "NoExecute")
            .map(|taint| (taint.key.clone(), taint.value.clone()))
            .map(|taint| {
                let since = existing.get(&taint).copied().unwrap_or(now);
                (taint, since)
            })
            .collect();
        if !seen.is_empty() {
            self.taints.insert(name.to_owned(), seen);
        }
    }

    /// Returns when the controllers' cache first observed this `NoExecute` taint on the node, or `None` if the node
    /// does not have the taint.
    pub fn taint_seen(&self, node: &str, taint: &Taint) -> Option<Timestamp> {
        let identity = (taint.key.clone(), taint.value.clone());
        self.taints.get(node)?.get(&identity).copied()
    }

    /// Returns when the node's last Lease renewal or status heartbeat was observed, by the control plane's clock.
    pub fn last_seen(&self, node: &str) -> Option<Timestamp> {
        let lease = self.leases.get(node).map(|lease| lease.seen);
        let status = self.statuses.get(node).map(|status| status.seen);
        lease.max(status).max(self.restarted)
    }

    /// Removes the state of a deleted node or Lease, so that the maps do not grow without bound.
    pub fn remove(&mut self, object: &Object, key: &ObjectKey) {
        match object {
            Object::Lease(_) if key.namespace == NODE_LEASE_NAMESPACE => {
                self.leases.remove(&key.name);
                self.lease_durations.remove(&key.name);
            }
            Object::Node(_) => {
                self.statuses.remove(&key.name);
                self.taints.remove(&key.name);
            }
            _ => {}
        }
    }
}
