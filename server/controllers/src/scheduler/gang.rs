//! Pods that get nodes together, or wait together: those of a PodGroup that needs several at once.
//!
//! A group is tried as a whole, on the cluster as it is and then with less important pods gone, and either attempt counts
//! only if enough of its pods find a node. So it holds no room while it waits, and no two groups can each keep half of what
//! the other lacks. One that has lost some of its pods does hold room: among such groups the oldest goes first, and the
//! others make way for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use trireme_model::kinds::Kind;

use super::cluster::Cluster;
use super::place::place;
use super::round::{Answer, Failures, Round};
use super::shortage::{self, Shortage};
use super::{preemption, priority};
use crate::intent::Intent;
use crate::key::ObjectKey;
use crate::pod::{is_terminating, node_of, phase_of};
use crate::view::{PodGroup, Resources, View, group_of};

/// Whose turn it is.
pub(super) enum Turn<'a> {
    Alone(&'a Arc<Pod>),
    Together(Gang<'a>),
}

impl Turn<'_> {
    pub fn is_of(&self, pod: &Arc<Pod>) -> bool {
        match self {
            Turn::Alone(own) => Arc::ptr_eq(own, pod),
            Turn::Together(gang) => gang.waiting.iter().any(|own| Arc::ptr_eq(own, pod)),
        }
    }

    /// What would help beside room; nothing where that is all that is missing.
    pub fn help(&self, view: &View) -> Option<String> {
        match self {
            Turn::Alone(_) => None,
            Turn::Together(gang) => gang.help(view),
        }
    }
}

/// The pods of a group that wait for nodes.
pub(super) struct Gang<'a> {
    kind: &'static Kind,
    key: ObjectKey,
    /// Nothing where nobody has made it.
    group: Option<&'a Arc<PodGroup>>,
    /// In the order of the queue.
    waiting: Vec<&'a Arc<Pod>>,
}

/// Puts the pods of a group where the first of them stands.
pub(super) fn turns<'a>(view: &'a View, queue: Vec<&'a Arc<Pod>>) -> Vec<Turn<'a>> {
    let mut turns = Vec::with_capacity(queue.len());
    let mut known: BTreeMap<(&'static Kind, ObjectKey), usize> = BTreeMap::new();
    for pod in queue {
        let Some((kind, key)) = group_of(pod) else {
            turns.push(Turn::Alone(pod));
            continue;
        };
        let group = view.pod_group(kind, &key);
        if group.is_some_and(|group| group.least <= 1) {
            turns.push(Turn::Alone(pod));
            continue;
        }
        let place = *known.entry((kind, key.clone())).or_insert(turns.len());
        if let Some(Turn::Together(gang)) = turns.get_mut(place) {
            gang.waiting.push(pod);
            continue;
        }
        turns.push(Turn::Together(Gang {
            kind,
            key,
            group,
            waiting: vec![pod],
        }));
    }
    turns
}

/// Whether a pod is one of those that its group has: one that failed is to be replaced, one that ended well had its node.
fn is_placed(pod: &Pod) -> bool {
    node_of(pod).is_some() && !is_terminating(pod) && phase_of(pod) != "Failed"
}

pub(crate) fn placed(view: &View, kind: &'static Kind, key: &ObjectKey) -> usize {
    view.pods_in(kind, key).filter(|pod| is_placed(pod)).count()
}

/// A node that a trial found for a pod.
struct Found<'a> {
    pod: &'a Arc<Pod>,
    node: usize,
    /// What its claims need first, see [`Answer::Goes`].
    wanted: Option<Vec<Intent>>,
    /// Who has to go for it; nothing where it fits as it is.
    victims: Option<Vec<&'a Arc<Pod>>>,
}

struct Trial<'a> {
    found: Vec<Found<'a>>,
    left: Vec<&'a Arc<Pod>>,
    /// Why the first of them is left.
    obstacle: String,
}

impl<'a> Gang<'a> {
    fn help(&self, view: &View) -> Option<String> {
        let (kind, key) = (self.kind.kind(), &self.key);
        let Some(group) = self.group else {
            return Some(format!("there has to be a {kind} {key}"));
        };
        let there = placed(view, self.kind, key) + self.waiting.len();
        let missing = group.least.saturating_sub(there);
        (missing > 0).then(|| format!("{kind} {key} needs {missing} more that name it"))
    }

    /// What the group wants of the cluster as a whole, and it does not have. Its own pods' share is theirs.
    fn shortage(&self, cluster: &Cluster<'a>, group: &PodGroup) -> Option<Shortage> {
        let own = cluster.view.pods_in(self.kind, &self.key);
        let own = own.filter(|pod| is_placed(pod));
        let own = own.filter_map(|pod| cluster.demands.get(&ObjectKey::of(&pod.metadata)));
        let own: Vec<&Resources> = own.map(|demand| &demand.requests).collect();
        let measure = |name: &str, of: &dyn Fn(&Resources) -> i64| {
            let nodes = || cluster.nodes.iter().filter(|node| !node.unschedulable);
            let has = nodes().map(|node| of(node.allocatable)).sum();
            let used = nodes().map(|node| of(&node.usage.requested)).sum::<i64>();
            let used = used - own.iter().map(|requests| of(requests)).sum::<i64>();
            shortage::of(of(&group.resources), has, used, || name.to_owned().into())
        };
        let mut extended =
            group.resources.extended.keys().filter_map(|name| {
                measure(name, &|it| it.extended.get(name).copied().unwrap_or(0))
            });
        measure("cpu", &|it| it.cpu_milli)
            .or_else(|| measure("memory", &|it| it.memory_bytes))
            .or_else(|| measure("ephemeral-storage", &|it| it.ephemeral_storage_bytes))
            .or_else(|| measure(shortage::PODS, &|it| it.pods))
            .or_else(|| extended.next())
    }
}

impl<'a> Round<'a> {
    /// What each pod whose turn it is hears.
    pub fn take(&mut self, turn: &Turn<'a>) -> Vec<(&'a Arc<Pod>, Answer<'a>)> {
        match turn {
            Turn::Alone(pod) => vec![(*pod, self.ask(pod))],
            Turn::Together(gang) => self.together(gang),
        }
    }

    fn together(&mut self, gang: &Gang<'a>) -> Vec<(&'a Arc<Pod>, Answer<'a>)> {
        let view = self.cluster.view;
        let (kind, key) = (gang.kind.kind(), &gang.key);
        let all_wait = |message: String| -> Vec<(&'a Arc<Pod>, Answer<'a>)> {
            let pods = gang.waiting.iter();
            pods.map(|pod| (*pod, Answer::Waits(message.clone())))
                .collect()
        };
        let Some(group) = gang.group else {
            return all_wait(format!("{kind} {key} not found"));
        };
        let least = group.least;
        let placed = placed(view, gang.kind, key);
        if placed >= least {
            let pods = gang.waiting.iter();
            return pods.map(|pod| (*pod, self.ask(pod))).collect();
        }
        let members = view.pods_in(gang.kind, key);
        let mut members = members.map(|pod| ObjectKey::of(&pod.metadata));
        if members.any(|pod| view.backs_off_until(&pod).is_some()) {
            // The queue asks for another look when that is over.
            return Vec::new();
        }
        let there = placed + gang.waiting.len();
        if there < least {
            let message = format!("{kind} {key} needs {least} pods at once, and has {there}");
            return all_wait(message);
        }
        if let Some(shortage) = gang.shortage(&self.cluster, group) {
            let (resource, amounts) = (&shortage.resource, shortage.amounts());
            return all_wait(format!(
                "{kind} {key} wants more {resource} than the cluster has for it: {amounts}"
            ));
        }
        self.streak.end();
        let uid = group.metadata.uid.as_deref().unwrap_or_default();
        let mark = self.cluster.mark(uid);
        let trial = self.attempt(gang, false);
        let fit = trial.found.len();
        if placed + fit >= least {
            self.cluster.keep(mark);
            return self.outcome(trial, "");
        }
        self.cluster.undo(mark, &trial.placements());
        let message = format!(
            "{kind} {key} needs {least} pods at once, and there is room for {}. For the next, {}",
            placed + fit,
            trial.obstacle
        );
        self.cluster.rivals = match placed {
            // It holds no room that others could wait for.
            0 => BTreeSet::new(),
            _ => rivals(view, gang, group),
        };
        let outcome = match self.cluster.rivals.is_empty() && !self.may_preempt(gang) {
            true => None,
            false => self.with_less(gang, uid, least - placed, &message),
        };
        self.cluster.rivals.clear();
        outcome.unwrap_or_else(|| all_wait(message))
    }

    fn may_preempt(&mut self, gang: &Gang<'a>) -> bool {
        let lowest = self.cluster.lowest_priority();
        gang.waiting.iter().any(|pod| priority(pod) > lowest)
    }

    /// The same with others gone; nobody has to go in vain.
    fn with_less(
        &mut self,
        gang: &Gang<'a>,
        uid: &str,
        needed: usize,
        message: &str,
    ) -> Option<Vec<(&'a Arc<Pod>, Answer<'a>)>> {
        let leaving = self.leaving.clone();
        let mark = self.cluster.mark(uid);
        let trial = self.attempt(gang, true);
        if trial.found.len() >= needed {
            self.cluster.keep(mark);
            return Some(self.outcome(trial, message));
        }
        self.cluster.undo(mark, &trial.placements());
        self.leaving = leaving;
        None
    }

    /// Places as many of the waiting pods as it can.
    fn attempt(&mut self, gang: &Gang<'a>, preempts: bool) -> Trial<'a> {
        let mut trial = Trial {
            found: Vec::new(),
            left: gang.waiting.clone(),
            obstacle: String::new(),
        };
        let mut failures = Failures::default();
        loop {
            let before = trial.found.len();
            let mut hopeful = false;
            for pod in std::mem::take(&mut trial.left) {
                if failures.of_twin(&self.cluster, pod).is_some() {
                    trial.left.push(pod);
                    continue;
                }
                let diagnosis = match place(&mut self.cluster, pod) {
                    Ok(node) => {
                        let wanted = self.supply(pod, node);
                        trial.found.push(Found {
                            pod,
                            node,
                            wanted,
                            victims: None,
                        });
                        self.cluster.commit(pod, node);
                        continue;
                    }
                    Err(diagnosis) => diagnosis,
                };
                let room = match preempts {
                    true => preemption::find(&mut self.cluster, pod, &self.leaving),
                    false => None,
                };
                if let Some(room) = room {
                    let uids = room.victims.iter().map(|it| it.metadata.uid.as_deref());
                    self.leaving.extend(uids.flatten());
                    trial.found.push(Found {
                        pod,
                        node: room.node,
                        wanted: None,
                        victims: Some(room.victims),
                    });
                    self.cluster.commit(pod, room.node);
                    self.keep_devices(pod, room.node);
                    continue;
                }
                if trial.obstacle.is_empty() {
                    trial.obstacle = diagnosis.reasons();
                }
                hopeful |= diagnosis.may_be_cured_by_company;
                failures.remember(pod, String::new(), &diagnosis);
                trial.left.push(pod);
            }
            // Who waits for company has more of it now.
            if !hopeful || trial.found.len() == before {
                return trial;
            }
        }
    }

    /// What the pods hear when enough of them have found a node: each of its own, as soon as all can have theirs.
    fn outcome(&mut self, trial: Trial<'a>, message: &str) -> Vec<(&'a Arc<Pod>, Answer<'a>)> {
        let others_go = trial.found.iter().any(|it| it.victims.is_some());
        let volumes_come = trial.found.iter().any(|it| it.wanted.is_some());
        let mut answers = Vec::with_capacity(trial.found.len() + trial.left.len());
        for found in trial.found {
            let node = self.cluster.nodes[found.node].name;
            let answer = match others_go {
                true => Answer::Follows {
                    node,
                    victims: found.victims.unwrap_or_default(),
                    message: message.to_owned(),
                },
                false => Answer::Goes {
                    node,
                    wanted: found.wanted.or_else(|| volumes_come.then(Vec::new)),
                },
            };
            answers.push((found.pod, answer));
        }
        // More than the group needs: they are on their own.
        let left = trial.left.into_iter();
        answers.extend(left.map(|pod| (pod, self.ask(pod))));
        answers
    }
}

impl<'a> Trial<'a> {
    fn placements(&self) -> Vec<(&'a Arc<Pod>, usize)> {
        let found = self.found.iter();
        found.map(|found| (found.pod, found.node)).collect()
    }
}

/// By what incomplete groups go one after the other.
fn rank<'g>(
    kind: &'static Kind,
    group: &'g PodGroup,
) -> (Option<Timestamp>, &'static Kind, &'g str) {
    let created = group.metadata.creation_timestamp.as_ref();
    let uid = group.metadata.uid.as_deref().unwrap_or_default();
    (created.map(|at| at.0), kind, uid)
}

/// Pods, by uid, of groups that lack some, too, matter no more and come later: they make way.
fn rivals<'a>(view: &'a View, gang: &Gang<'a>, group: &PodGroup) -> BTreeSet<&'a str> {
    let own_rank = rank(gang.kind, group);
    let own = gang.waiting.iter().map(|pod| priority(pod)).max();
    let mut rivals = BTreeSet::new();
    for (kind, key) in view.index.pods_by_group.keys() {
        let kind = *kind;
        let Some(other) = view.pod_group(kind, key) else {
            continue;
        };
        if rank(kind, other) <= own_rank || placed(view, kind, key) >= other.least {
            continue;
        }
        let pods = view.pods_in(kind, key);
        let pods = pods.filter(|pod| is_placed(pod) && Some(priority(pod)) <= own);
        rivals.extend(pods.filter_map(|pod| pod.metadata.uid.as_deref()));
    }
    rivals
}
