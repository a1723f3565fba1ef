//! The pods of one plan, asked one after the other: where each goes counts for all that follow.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::cluster::Cluster;
use super::diagnosis::Diagnosis;
use super::place::place;
use super::preemption::{self, Leaving};
use super::streak::Streak;
use super::{devices, mounts};
use crate::intent::Intent;
use crate::key::ObjectKey;
use crate::storage::claims_of;
use crate::view::{View, controller_of};

/// What the scheduler says to a pod whose turn it is.
pub(super) enum Answer<'a> {
    Goes {
        node: &'a str,
        /// What has to be written first, so that its claims get their volumes and devices there; `None` where they have them.
        wanted: Option<Vec<Intent>>,
    },
    /// It fits nowhere yet, and goes to this node when others have gone.
    Follows {
        node: &'a str,
        /// Who has to be told to go.
        victims: Vec<&'a Arc<Pod>>,
        message: String,
    },
    /// No node takes it, and why.
    Waits(String),
}

pub(super) struct Round<'a> {
    pub cluster: Cluster<'a>,
    pub leaving: Leaving<'a>,
    failures: Failures<'a>,
    pub streak: Streak<'a>,
}

impl<'a> Round<'a> {
    pub fn new(view: &'a View, seed: u64) -> Round<'a> {
        Round {
            cluster: Cluster::new(view, seed),
            leaving: Leaving::new(),
            failures: Failures::default(),
            streak: Streak::default(),
        }
    }

    /// Keeps volumes and devices on a node for a pod; answers what [`Answer::Goes`] has as `wanted`.
    pub fn supply(&mut self, pod: &Pod, node: usize) -> Option<Vec<Intent>> {
        let mut wanted = mounts::missing(&mut self.cluster, pod, node);
        if let Some(more) = devices::missing(&mut self.cluster, pod, node) {
            wanted.get_or_insert_default().extend(more);
        }
        wanted
    }

    /// For a pod that others make room for: nothing is written until they have gone.
    pub fn keep_devices(&mut self, pod: &Pod, node: usize) {
        devices::missing(&mut self.cluster, pod, node);
    }

    pub fn ask(&mut self, pod: &'a Arc<Pod>) -> Answer<'a> {
        if let Some(message) = self.failures.of_twin(&self.cluster, pod) {
            return Answer::Waits(message.to_owned());
        }
        let placed = match self.streak.place(&mut self.cluster, pod) {
            Some(node) => Ok(node),
            None => place(&mut self.cluster, pod),
        };
        let diagnosis = match placed {
            Ok(node) => {
                let wanted = self.supply(pod, node);
                self.cluster.commit(pod, node);
                let node = self.cluster.nodes[node].name;
                return Answer::Goes { node, wanted };
            }
            Err(diagnosis) => diagnosis,
        };
        if let Some(room) = preemption::find(&mut self.cluster, pod, &self.leaving) {
            let uids = room.victims.iter().map(|it| it.metadata.uid.as_deref());
            self.leaving.extend(uids.flatten());
            self.cluster.reserve(pod, room.node);
            self.keep_devices(pod, room.node);
            self.streak.end();
            return Answer::Follows {
                node: self.cluster.nodes[room.node].name,
                victims: room.victims,
                message: diagnosis.reasons(),
            };
        }
        let message = diagnosis.message();
        self.failures.remember(pod, message.clone(), &diagnosis);
        Answer::Waits(message)
    }
}

/// Unlike pods of one controller whose failures are remembered: all that a rollout has, and few enough to compare with
/// each pod that comes.
const MAX_UNLIKE: usize = 8;

/// Pods that found no node in this plan, by controller: their equals need not try again, because a
/// plan only ever takes room away.
#[derive(Default)]
pub(super) struct Failures<'a> {
    by_controller: BTreeMap<&'a str, VecDeque<(&'a Arc<Pod>, String)>>,
}

/// Pods without one are together.
fn controller_uid(pod: &Pod) -> &str {
    controller_of(&pod.metadata).map_or("", |owner| owner.uid.as_str())
}

/// Whether two pods of one controller ask the same of nodes. Their specifications are hardly ever equal: each has a volume
/// with a name of its own.
pub(super) fn are_twins(cluster: &Cluster<'_>, one: &Pod, other: &Pod) -> bool {
    let demand = |pod: &Pod| cluster.demands.get(&ObjectKey::of(&pod.metadata));
    let alike = |one: &PodSpec, other: &PodSpec| {
        one.priority == other.priority
            && one.preemption_policy == other.preemption_policy
            && one.scheduler_name == other.scheduler_name
            && one.node_selector == other.node_selector
            && one.affinity == other.affinity
            && one.tolerations == other.tolerations
            && one.topology_spread_constraints == other.topology_spread_constraints
    };
    one.metadata.namespace == other.metadata.namespace
        && one.metadata.labels == other.metadata.labels
        && demand(one) == demand(other)
        && one
            .spec
            .as_ref()
            .zip(other.spec.as_ref())
            .is_some_and(|(one, other)| alike(one, other))
        && claims_of(one).eq(claims_of(other))
        && devices::are_alike(cluster.view, one, other)
}

impl<'a> Failures<'a> {
    pub fn of_twin(&self, cluster: &Cluster<'_>, pod: &Pod) -> Option<&str> {
        let known = self.by_controller.get(controller_uid(pod))?;
        known
            .iter()
            .find(|(twin, _)| are_twins(cluster, twin, pod))
            .map(|(_, message)| message.as_str())
    }

    pub fn remember(&mut self, pod: &'a Arc<Pod>, message: String, diagnosis: &Diagnosis<'_>) {
        // Who waits for company may find it later in the same plan.
        if diagnosis.may_be_cured_by_company {
            return;
        }
        let known = self.by_controller.entry(controller_uid(pod)).or_default();
        known.truncate(MAX_UNLIKE - 1);
        known.push_front((pod, message));
    }
}
