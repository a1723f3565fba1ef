//! Gang scheduling. A gang is the set of pods of a PodGroup with a minimum count, and is placed all or nothing.
//!
//! A gang is tried as a whole, first without preemption and then with preemption. An attempt is kept only if enough
//! pods are placed. A pending gang therefore holds no resources, so two pending gangs cannot deadlock by each holding
//! part of what the other needs.
//!
//! A gang that has lost some of its placed pods is incomplete, and does hold resources. To avoid deadlock between
//! incomplete gangs, the oldest one may preempt the pods of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use trireme_model::kinds::Kind;
use trireme_reconcile::{Intent, ObjectKey};

use super::cluster::Cluster;
use super::round::{Decision, FailureCache, Round};
use super::select_node::select_node;
use super::shortage::{self, Shortage};
use super::{preemption, priority};
use crate::pod::Pod;
use crate::pod_group::{is_placed, placed_in_group};
use crate::view::{PodGroup, Resources, View, group_of};

/// An entry in the scheduling queue: a single pod or a gang.
pub(super) enum QueueItem<'a> {
    Single(&'a Arc<Pod>),
    Group(Gang<'a>),
}

impl QueueItem<'_> {
    pub fn includes(&self, pod: &Arc<Pod>) -> bool {
        match self {
            QueueItem::Single(own) => Arc::ptr_eq(own, pod),
            QueueItem::Group(gang) => gang.waiting.iter().any(|own| Arc::ptr_eq(own, pod)),
        }
    }

    /// Returns a suggestion for a gang that is missing its PodGroup or some of its pods. Returns `None` if the only
    /// obstacle is a lack of cluster capacity.
    pub fn help(&self, view: &View) -> Option<String> {
        match self {
            QueueItem::Single(_) => None,
            QueueItem::Group(gang) => gang.help(view),
        }
    }
}

/// The pending pods of one PodGroup.
pub(super) struct Gang<'a> {
    kind: &'static Kind,
    key: ObjectKey,
    /// The PodGroup, or `None` if it does not exist.
    group: Option<&'a Arc<PodGroup>>,
    /// The pending pods, in queue order.
    waiting: Vec<&'a Arc<Pod>>,
}

/// Groups the pending pods of each gang (a PodGroup with a minimum count) into one queue item. The item takes the queue
/// position of the gang's first pod. Every other pod becomes an item of its own.
pub(super) fn queue_items<'a>(view: &'a View, queue: Vec<&'a Arc<Pod>>) -> Vec<QueueItem<'a>> {
    let mut items = Vec::with_capacity(queue.len());
    let mut positions: BTreeMap<(&'static Kind, ObjectKey), usize> = BTreeMap::new();
    for pod in queue {
        let Some((kind, key)) = group_of(pod) else {
            items.push(QueueItem::Single(pod));
            continue;
        };
        let group = view.pod_group(kind, &key);
        if group.is_some_and(|group| group.min_members <= 1) {
            items.push(QueueItem::Single(pod));
            continue;
        }
        let position = *positions.entry((kind, key.clone())).or_insert(items.len());
        if let Some(QueueItem::Group(gang)) = items.get_mut(position) {
            gang.waiting.push(pod);
            continue;
        }
        items.push(QueueItem::Group(Gang {
            kind,
            key,
            group,
            waiting: vec![pod],
        }));
    }
    items
}

/// The tentative placement of one pod during an attempt to schedule its whole gang (PodGroup).
struct Placement<'a> {
    pod: &'a Arc<Pod>,
    node: usize,
    /// The writes that the pod's PVCs and ResourceClaims need before the pod can be bound. See [`Decision::Scheduled`].
    pre_bind: Option<Vec<Intent>>,
    /// The pods to preempt, or `None` if the pod fits without preemption.
    victims: Option<Vec<&'a Arc<Pod>>>,
}

struct Trial<'a> {
    placed: Vec<Placement<'a>>,
    unplaced: Vec<&'a Arc<Pod>>,
    /// The reason that the first unplaced pod did not fit.
    failure: String,
}

impl<'a> Gang<'a> {
    fn help(&self, view: &View) -> Option<String> {
        let kind = self.kind.kind();
        let key = &self.key;
        let Some(group) = self.group else {
            return Some(format!("create {kind} {key}"));
        };
        let total = placed_in_group(view, self.kind, key) + self.waiting.len();
        let missing = group.min_members.saturating_sub(total);
        (missing > 0).then(|| format!("{kind} {key} needs {missing} more member pod(s)"))
    }

    /// Returns the first resource in the group's `minResources` that the cluster as a whole lacks. Resources used by
    /// the group's own pods count as available.
    fn shortage(&self, cluster: &Cluster<'a>, group: &PodGroup) -> Option<Shortage> {
        let own = cluster.view.pods_in(self.kind, &self.key);
        let own = own.filter(|pod| is_placed(pod));
        let own = own.filter_map(|pod| cluster.demands.get(&ObjectKey::of(&pod.metadata)));
        let own: Vec<&Resources> = own.map(|demand| &demand.requests).collect();
        let measure = |name: &str, amount_of: &dyn Fn(&Resources) -> i64| {
            let nodes = || cluster.nodes.iter().filter(|node| !node.unschedulable);
            let allocatable = nodes().map(|node| amount_of(node.allocatable)).sum();
            let used = nodes()
                .map(|node| amount_of(&node.usage.requested))
                .sum::<i64>();
            let used = used - own.iter().map(|requests| amount_of(requests)).sum::<i64>();
            shortage::of(amount_of(&group.resources), allocatable, used, || {
                name.to_owned().into()
            })
        };
        let mut extended = group.resources.extended.keys().filter_map(|name| {
            measure(name, &|resources| {
                resources.extended.get(name).copied().unwrap_or(0)
            })
        });
        measure("cpu", &|resources| resources.cpu_milli)
            .or_else(|| measure("memory", &|resources| resources.memory_bytes))
            .or_else(|| {
                measure("ephemeral-storage", &|resources| {
                    resources.ephemeral_storage_bytes
                })
            })
            .or_else(|| measure(shortage::PODS, &|resources| resources.pods))
            .or_else(|| extended.next())
    }
}

impl<'a> Round<'a> {
    /// Schedules a queue item and returns the decision for each of its pods.
    pub fn schedule(&mut self, item: &QueueItem<'a>) -> Vec<(&'a Arc<Pod>, Decision<'a>)> {
        match item {
            QueueItem::Single(pod) => vec![(*pod, self.schedule_one(pod))],
            QueueItem::Group(gang) => self.schedule_gang(gang),
        }
    }

    fn schedule_gang(&mut self, gang: &Gang<'a>) -> Vec<(&'a Arc<Pod>, Decision<'a>)> {
        let view = self.cluster.view;
        let kind = gang.kind.kind();
        let key = &gang.key;
        let all_unschedulable = |message: String| -> Vec<(&'a Arc<Pod>, Decision<'a>)> {
            let pods = gang.waiting.iter();
            pods.map(|pod| (*pod, Decision::Unschedulable(message.clone())))
                .collect()
        };
        let Some(group) = gang.group else {
            return all_unschedulable(format!("{kind} {key} not found"));
        };

        let min_members = group.min_members;
        let placed = placed_in_group(view, gang.kind, key);
        if placed >= min_members {
            let pods = gang.waiting.iter();
            return pods.map(|pod| (*pod, self.schedule_one(pod))).collect();
        }

        let members = view.pods_in(gang.kind, key);
        let mut members = members.map(|pod| ObjectKey::of(&pod.metadata));
        if members.any(|pod| view.backs_off_until(&pod).is_some()) {
            // A pod of the gang is in backoff after a failed binding, so skip the whole gang. The code that built the
            // scheduling queue has already requested another pass for the end of the backoff.
            return Vec::new();
        }

        let total = placed + gang.waiting.len();
        if total < min_members {
            let message = format!("{kind} {key} requires {min_members} pods, but has only {total}");
            return all_unschedulable(message);
        }

        if let Some(shortage) = gang.shortage(&self.cluster, group) {
            let resource = &shortage.resource;
            let amounts = shortage.amounts();
            return all_unschedulable(format!(
                "{kind} {key} requires more {resource} than the cluster has available: {amounts}"
            ));
        }

        self.equivalent_pods.reset();
        let uid = group.metadata.uid.as_deref().unwrap_or_default();
        let checkpoint = self.cluster.checkpoint(uid);
        let trial = self.attempt(gang, false);
        let fit = trial.placed.len();
        if placed + fit >= min_members {
            self.cluster.keep_trial(checkpoint);
            return self.trial_decisions(trial, "");
        }

        self.cluster.rollback(checkpoint, &trial.placements());
        let message = format!(
            "{kind} {key} requires {min_members} pods, but only {} fit. For the next pod, {}",
            placed + fit,
            trial.failure
        );
        self.cluster.yielding_pods = match placed {
            // A partly placed gang may preempt the pods of younger partly placed gangs, to avoid deadlock. A gang with
            // no placed pods holds no resources and cannot be part of a deadlock, so it may not.
            0 => BTreeSet::new(),
            _ => yielding_pods(view, gang, group),
        };

        let outcome = match self.cluster.yielding_pods.is_empty() && !self.may_preempt(gang) {
            true => None,
            false => self.attempt_with_preemption(gang, uid, min_members - placed, &message),
        };
        self.cluster.yielding_pods.clear();
        outcome.unwrap_or_else(|| all_unschedulable(message))
    }

    fn may_preempt(&mut self, gang: &Gang<'a>) -> bool {
        let lowest = self.cluster.lowest_priority();
        gang.waiting.iter().any(|pod| priority(pod) > lowest)
    }

    /// Retries the gang with preemption. No pod is preempted unless the whole attempt succeeds.
    fn attempt_with_preemption(
        &mut self,
        gang: &Gang<'a>,
        uid: &str,
        needed: usize,
        message: &str,
    ) -> Option<Vec<(&'a Arc<Pod>, Decision<'a>)>> {
        let preempted_before = self.preempted.clone();
        let checkpoint = self.cluster.checkpoint(uid);
        let trial = self.attempt(gang, true);
        if trial.placed.len() >= needed {
            self.cluster.keep_trial(checkpoint);
            return Some(self.trial_decisions(trial, message));
        }
        self.cluster.rollback(checkpoint, &trial.placements());
        self.preempted = preempted_before;
        None
    }

    /// Places as many of the gang's pending pods as possible.
    fn attempt(&mut self, gang: &Gang<'a>, preempts: bool) -> Trial<'a> {
        let mut trial = Trial {
            placed: Vec::new(),
            unplaced: gang.waiting.clone(),
            failure: String::new(),
        };
        let mut failures = FailureCache::default();
        loop {
            let before = trial.placed.len();
            let mut may_retry = false;
            for pod in std::mem::take(&mut trial.unplaced) {
                if failures.equivalent_failure(&self.cluster, pod).is_some() {
                    trial.unplaced.push(pod);
                    continue;
                }
                let diagnosis = match select_node(&mut self.cluster, pod) {
                    Ok(node) => {
                        let claim_writes = self.reserve_claims(pod, node);
                        trial.placed.push(Placement {
                            pod,
                            node,
                            pre_bind: claim_writes,
                            victims: None,
                        });
                        self.cluster.commit(pod, node);
                        continue;
                    }
                    Err(diagnosis) => diagnosis,
                };

                let candidate = match preempts {
                    true => preemption::find(&mut self.cluster, pod, &self.preempted),
                    false => None,
                };
                if let Some(candidate) = candidate {
                    let uids = candidate
                        .victims
                        .iter()
                        .map(|victim| victim.metadata.uid.as_deref());
                    self.preempted.extend(uids.flatten());
                    trial.placed.push(Placement {
                        pod,
                        node: candidate.node,
                        pre_bind: None,
                        victims: Some(candidate.victims),
                    });
                    self.cluster.commit(pod, candidate.node);
                    self.reserve_devices(pod, candidate.node);
                    continue;
                }

                if trial.failure.is_empty() {
                    trial.failure = diagnosis.reasons();
                }
                may_retry |= diagnosis.has_pod_affinity;
                failures.remember(pod, String::new(), &diagnosis);
                trial.unplaced.push(pod);
            }

            // Repeat as long as each pass places at least one pod, because new placements may satisfy the pod affinity
            // of the remaining pods.
            if !may_retry || trial.placed.len() == before {
                return trial;
            }
        }
    }

    /// Converts a successful tentative placement of a gang into a scheduling decision for each pod. No pod is bound
    /// until all the placed pods are ready to be bound.
    fn trial_decisions(
        &mut self,
        trial: Trial<'a>,
        message: &str,
    ) -> Vec<(&'a Arc<Pod>, Decision<'a>)> {
        let has_victims = trial
            .placed
            .iter()
            .any(|placement| placement.victims.is_some());
        let needs_pre_bind = trial
            .placed
            .iter()
            .any(|placement| placement.pre_bind.is_some());
        let mut decisions = Vec::with_capacity(trial.placed.len() + trial.unplaced.len());
        for found in trial.placed {
            let node = self.cluster.nodes[found.node].name;
            let decision = match has_victims {
                true => Decision::Nominated {
                    node,
                    victims: found.victims.unwrap_or_default(),
                    message: message.to_owned(),
                },
                false => Decision::Scheduled {
                    node,
                    pre_bind: found.pre_bind.or_else(|| needs_pre_bind.then(Vec::new)),
                },
            };
            decisions.push((found.pod, decision));
        }
        // Pods beyond the group's minimum are scheduled individually.
        let left = trial.unplaced.into_iter();
        decisions.extend(left.map(|pod| (pod, self.schedule_one(pod))));
        decisions
    }
}

impl<'a> Trial<'a> {
    fn placements(&self) -> Vec<(&'a Arc<Pod>, usize)> {
        let found = self.placed.iter();
        found.map(|found| (found.pod, found.node)).collect()
    }
}

/// Returns the sort key of a PodGroup, which orders the groups from oldest to youngest. Among groups with fewer placed
/// pods than their minimum, an older group may preempt the pods of a younger one.
fn rank<'g>(
    kind: &'static Kind,
    group: &'g PodGroup,
) -> (Option<Timestamp>, &'static Kind, &'g str) {
    let created = group.metadata.creation_timestamp.as_ref();
    let uid = group.metadata.uid.as_deref().unwrap_or_default();
    (created.map(|at| at.0), kind, uid)
}

/// Returns the UIDs of the pods that this gang may preempt in order to reach its minimum pod count. Such a pod has
/// equal or lower priority, and belongs to a younger gang that is also below its minimum.
fn yielding_pods<'a>(view: &'a View, gang: &Gang<'a>, group: &PodGroup) -> BTreeSet<&'a str> {
    let own_rank = rank(gang.kind, group);
    let own = gang.waiting.iter().map(|pod| priority(pod)).max();
    let mut yielding = BTreeSet::new();
    for (kind, key) in view.index.pods_by_group.keys() {
        let kind = *kind;
        let Some(other) = view.pod_group(kind, key) else {
            continue;
        };
        if rank(kind, other) <= own_rank || placed_in_group(view, kind, key) >= other.min_members {
            continue;
        }
        let pods = view.pods_in(kind, key);
        let pods = pods.filter(|pod| is_placed(pod) && Some(priority(pod)) <= own);
        yielding.extend(pods.filter_map(|pod| pod.metadata.uid.as_deref()));
    }
    yielding
}
