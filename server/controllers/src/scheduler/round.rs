//! One scheduling pass. It schedules the queued pods in order, so that each placement takes all earlier placements into
//! account.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PodSpec;
use trireme_reconcile::{Intent, ObjectKey};

use super::cluster::Cluster;
use super::declared_features;
use super::diagnosis::Diagnosis;
use super::equivalent_pods::EquivalentPods;
use super::preemption::{self, PreemptedPods};
use super::select_node::select_node;
use super::{dra, volume_binding};
use crate::pod::Pod;
use crate::references::claims_of;
use crate::view::{View, controller_of};

/// The scheduler's decision for one pod.
pub(super) enum Decision<'a> {
    Scheduled {
        node: &'a str,
        /// The writes that assign the pod's volumes and devices before it can be bound, or `None` if its claims are
        /// ready.
        pre_bind: Option<Vec<Intent>>,
    },
    /// The pod does not fit yet, and is nominated for this node until the victims have terminated.
    Nominated {
        node: &'a str,
        /// The pods to preempt.
        victims: Vec<&'a Arc<Pod>>,
        message: String,
    },
    /// The pod fits on no node. Contains the `FailedScheduling` message.
    Unschedulable(String),
}

pub(super) struct Round<'a> {
    pub cluster: Cluster<'a>,
    pub preempted: PreemptedPods<'a>,
    failures: FailureCache<'a>,
    pub equivalent_pods: EquivalentPods<'a>,
}

impl<'a> Round<'a> {
    pub fn new(view: &'a View, seed: u64) -> Round<'a> {
        Round {
            cluster: Cluster::new(view, seed),
            preempted: PreemptedPods::new(),
            failures: FailureCache::default(),
            equivalent_pods: EquivalentPods::default(),
        }
    }

    /// Reserves a pod's volumes and DRA devices on a node. Returns the writes that must happen before the pod can be
    /// bound, or `None` if it can be bound now. The result becomes `pre_bind` in [`Decision::Scheduled`].
    pub fn reserve_claims(&mut self, pod: &Pod, node: usize) -> Option<Vec<Intent>> {
        let mut claim_writes = volume_binding::pre_bind(&mut self.cluster, pod, node);
        if let Some(more) = dra::allocate(&mut self.cluster, pod, node) {
            claim_writes.get_or_insert_default().extend(more);
        }
        claim_writes
    }

    /// Reserves DRA devices for the rest of the scheduling pass, for a pod that is waiting for its preemption victims
    /// to terminate. The pod's ResourceClaims are not written until those pods are gone.
    pub fn reserve_devices(&mut self, pod: &Pod, node: usize) {
        dra::allocate(&mut self.cluster, pod, node);
    }

    pub fn schedule_one(&mut self, pod: &'a Arc<Pod>) -> Decision<'a> {
        if let Some(message) = self.failures.equivalent_failure(&self.cluster, pod) {
            return Decision::Unschedulable(message.to_owned());
        }
        let placed = match self.equivalent_pods.place(&mut self.cluster, pod) {
            Some(node) => Ok(node),
            None => select_node(&mut self.cluster, pod),
        };
        let diagnosis = match placed {
            Ok(node) => {
                let claim_writes = self.reserve_claims(pod, node);
                self.cluster.commit(pod, node);
                let node = self.cluster.nodes[node].name;
                return Decision::Scheduled {
                    node,
                    pre_bind: claim_writes,
                };
            }
            Err(diagnosis) => diagnosis,
        };
        if let Some(candidate) = preemption::find(&mut self.cluster, pod, &self.preempted) {
            let uids = candidate
                .victims
                .iter()
                .map(|victim| victim.metadata.uid.as_deref());
            self.preempted.extend(uids.flatten());
            self.cluster.reserve(pod, candidate.node);
            self.reserve_devices(pod, candidate.node);
            self.equivalent_pods.reset();
            return Decision::Nominated {
                node: self.cluster.nodes[candidate.node].name,
                victims: candidate.victims,
                message: diagnosis.reasons(),
            };
        }

        let message = diagnosis.message();
        self.failures.remember(pod, message.clone(), &diagnosis);
        Decision::Unschedulable(message)
    }
}

/// Number of distinct unschedulable pods that are cached for each owning workload, such as a ReplicaSet. This is enough
/// to cover all pod templates of a rollout, yet small enough that every incoming pod can be compared with all entries.
const MAX_CACHED_FAILURES: usize = 8;

/// A cache of the pods that were found unschedulable in the current scheduling pass, keyed by the UID of their
/// controller. A pod with the same requirements as a cached pod need not be tried. A pass never frees resources, so
/// that pod would not fit either.
#[derive(Default)]
pub(super) struct FailureCache<'a> {
    by_controller: BTreeMap<&'a str, VecDeque<(&'a Arc<Pod>, String)>>,
}

/// Returns the UID of the pod's controller, or an empty string for a pod without a controller.
fn controller_uid(pod: &Pod) -> &str {
    controller_of(&pod.metadata).map_or("", |owner| owner.uid.as_str())
}

/// Returns true if two pods of one controller have the same scheduling requirements. Whole specs cannot be compared,
/// because each pod has a volume with a generated name.
pub(super) fn are_equivalent(cluster: &Cluster<'_>, one: &Pod, other: &Pod) -> bool {
    let demand = |pod: &Pod| cluster.demands.get(&ObjectKey::of(&pod.metadata));
    let alike = |one: &PodSpec, other: &PodSpec| {
        one.priority == other.priority
            && one.preemption_policy == other.preemption_policy
            && one.scheduler_name == other.scheduler_name
            && one.node_selector == other.node_selector
            && one.affinity == other.affinity
            && one.tolerations == other.tolerations
            && one.topology_spread_constraints == other.topology_spread_constraints
            && declared_features::required_by(one) == declared_features::required_by(other)
    };
    one.metadata.namespace == other.metadata.namespace
        && one.labels == other.labels
        && demand(one) == demand(other)
        && one
            .spec
            .as_ref()
            .zip(other.spec.as_ref())
            .is_some_and(|(one, other)| alike(one, other))
        && claims_of(one).eq(claims_of(other))
        && dra::are_equivalent(cluster.view, one, other)
}

impl<'a> FailureCache<'a> {
    pub fn equivalent_failure(&self, cluster: &Cluster<'_>, pod: &Pod) -> Option<&str> {
        let cached = self.by_controller.get(controller_uid(pod))?;
        cached
            .iter()
            .find(|(other, _)| are_equivalent(cluster, other, pod))
            .map(|(_, message)| message.as_str())
    }

    pub fn remember(&mut self, pod: &'a Arc<Pod>, message: String, diagnosis: &Diagnosis<'_>) {
        // Do not cache the scheduling failure of a pod with required pod affinity, because a pod that is placed later
        // in this pass may satisfy that affinity.
        if diagnosis.has_pod_affinity {
            return;
        }
        let cached = self.by_controller.entry(controller_uid(pod)).or_default();
        cached.truncate(MAX_CACHED_FAILURES - 1);
        cached.push_front((pod, message));
    }
}
