//! StatefulSet: pods that keep name and storage, made and replaced in their order.
//!
//! A name is free again when its pod's object is gone, and that goes when its node says that nothing of it runs: so a
//! pod never lives twice, also when its node is out of reach.

mod identity;
mod storage;

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus};
use k8s_openapi::api::core::v1::Pod;
use trireme_model::kinds::{self, Kind};

use super::deployment::resolve;
use super::history::{Collision, HASH_LABEL, History, history};
use super::nodelifecycle::ready_status;
use super::offspring::Parent;
use super::ownership::selecting;
use super::replicas::of_pod;
use super::{Controller, leaving_namespace, nonzero, object_value};
use crate::intent::{Action, Intent, Plan};
use crate::key::ObjectKey;
use crate::planted::{self, Bug};
use crate::pod::{availability, is_finished, is_ready, is_terminating, node_of, phase_of};
use crate::view::{Object, View};
use identity::{index_of, pod_at};

const NAME: &str = "statefulset-controller";

pub(crate) struct StatefulSets;

impl Controller for StatefulSets {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::STATEFUL_SET {
            return after.map(Object::key).into_iter().collect();
        }
        if kind == kinds::PERSISTENT_VOLUME_CLAIM {
            return storage::waiting_for(view, before, after);
        }
        if kind != kinds::POD {
            return Vec::new();
        }
        of_pod(kinds::STATEFUL_SET, before, after, |pod| {
            selecting(&view.objects.stateful_sets, pod, |set| {
                Some(Cow::Borrowed(&set.spec.as_ref()?.selector))
            })
        })
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(set) = view.stateful_set(key) else {
            return plan;
        };
        let Some(spec) = set.spec.as_ref() else {
            return plan;
        };
        let parent = Parent {
            controller: NAME,
            kind: kinds::STATEFUL_SET,
            metadata: &set.metadata,
        };
        let old = set.status.clone().unwrap_or_default();
        let collisions = old.collision_count.unwrap_or(0);
        let past = match history(view, &parent, &spec.template, collisions, &mut plan) {
            Ok(past) => past,
            Err(Collision) => {
                let status = StatefulSetStatus {
                    collision_count: Some(collisions + 1),
                    ..old
                };
                plan.push(write(set, status));
                return plan;
            }
        };
        let is_member = |pod: &Pod| index_of(parent.name(), pod).is_some();
        let mut pods = parent.claim_pods(view, &spec.selector, is_member, &mut plan);
        pods.retain(|pod| is_member(pod));
        pods.sort_by_key(|pod| index_of(parent.name(), pod));
        let crew = Crew {
            view,
            parent,
            spec,
            past: &past,
            pods,
            current: old.current_revision.clone(),
        };
        let status = crew.status(set, &mut plan);
        if set.status.as_ref() != Some(&status) {
            plan.push(write(set, status));
        }
        if parent.leaves() {
            return plan;
        }
        let used: Vec<&str> = crew
            .pods
            .iter()
            .filter_map(|pod| revision_of(pod))
            .collect();
        let is_live = |name: &str| used.contains(&name) || crew.current.as_deref() == Some(name);
        past.forget_old(
            &parent,
            spec.revision_history_limit,
            |old| is_live(&old.name),
            &mut plan,
        );
        // A claim belongs to what it is to go with before that goes.
        crew.keep_claims(&mut plan);
        let wave = u32::from(!plan.is_empty());
        if !leaving_namespace(view, parent.namespace()) {
            crew.step(wave, &mut plan);
        }
        plan
    }
}

fn revision_of(pod: &Pod) -> Option<&str> {
    let labels = pod.metadata.labels.as_ref()?;
    labels.get(HASH_LABEL).map(String::as_str)
}

fn write(set: &StatefulSet, status: StatefulSetStatus) -> Intent {
    let mut updated = StatefulSet::clone(set);
    updated.status = Some(status);
    Intent::new(
        NAME,
        "the pods' states changed",
        Action::UpdateStatus {
            kind: kinds::STATEFUL_SET.clone(),
            object: object_value(&updated),
        },
    )
}

/// A StatefulSet and its pods, in the order of their numbers.
struct Crew<'a> {
    view: &'a View,
    parent: Parent<'a>,
    spec: &'a StatefulSetSpec,
    past: &'a History,
    pods: Vec<&'a Arc<Pod>>,
    /// The revision from before the update that is under way; none where there was none.
    current: Option<String>,
}

impl<'a> Crew<'a> {
    /// The numbers that its pods should have.
    fn indexes(&self) -> std::ops::Range<i32> {
        let ordinals = self.spec.ordinals.as_ref();
        let start = ordinals.and_then(|it| it.start).unwrap_or(0);
        start..start.saturating_add(self.spec.replicas.unwrap_or(1))
    }

    fn at(&self, index: i32) -> Option<&'a Arc<Pod>> {
        let name = self.parent.name();
        let mut pods = self.pods.iter().copied();
        pods.find(|pod| index_of(name, pod) == Some(index))
    }

    fn is_rolling(&self) -> bool {
        let strategy = self.spec.update_strategy.as_ref();
        strategy.and_then(|it| it.type_.as_deref()) != Some("OnDelete")
    }

    /// Pods below this number keep the template from before: the partition counts from the first pod, whatever its number.
    fn partition(&self) -> i32 {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|it| it.rolling_update.as_ref());
        let kept = rolling.and_then(|it| it.partition).unwrap_or(0);
        self.indexes().start.saturating_add(kept)
    }

    fn serves(&self, pod: &Pod, plan: &mut Plan) -> bool {
        let patience = self.spec.min_ready_seconds.unwrap_or(0);
        match availability(pod, patience, self.view.now()) {
            Ok(()) => !is_terminating(pod),
            Err(wait) => {
                if let Some(wait) = wait {
                    plan.requeue(wait);
                }
                false
            }
        }
    }

    fn status(&self, set: &StatefulSet, plan: &mut Plan) -> StatefulSetStatus {
        let old = set.status.clone().unwrap_or_default();
        let newest = &self.past.current.name;
        let current = old
            .current_revision
            .clone()
            .unwrap_or_else(|| newest.clone());
        let alive: Vec<&Arc<Pod>> = self
            .pods
            .iter()
            .copied()
            .filter(|pod| !is_finished(pod))
            .collect();
        let count = |counts: &dyn Fn(&Pod) -> bool| {
            let counted = alive.iter().filter(|pod| counts(pod)).count();
            i32::try_from(counted).unwrap_or(i32::MAX)
        };
        let of = |name: &str| count(&|pod| !is_terminating(pod) && revision_of(pod) == Some(name));
        let available = alive.iter().filter(|pod| self.serves(pod, plan)).count();
        let mut new = StatefulSetStatus {
            replicas: count(&|_| true),
            ready_replicas: nonzero(count(&|pod| is_ready(pod))),
            available_replicas: Some(i32::try_from(available).unwrap_or(i32::MAX)),
            current_replicas: nonzero(of(&current)),
            updated_replicas: nonzero(of(newest)),
            current_revision: Some(current),
            update_revision: Some(newest.clone()),
            collision_count: Some(old.collision_count.unwrap_or(0)),
            observed_generation: set.metadata.generation,
            conditions: old.conditions,
        };
        let wanted = nonzero(self.spec.replicas.unwrap_or(1));
        let is_done = new.updated_replicas == wanted && new.ready_replicas == wanted;
        if self.is_rolling() && is_done && nonzero(new.replicas) == wanted {
            new.current_revision.clone_from(&new.update_revision);
            new.current_replicas = new.updated_replicas;
        }
        new
    }

    /// What comes next: one pod at a time where the order counts, all at once where it does not.
    fn step(&self, wave: u32, plan: &mut Plan) {
        let in_order = self.spec.pod_management_policy.as_deref() != Some("Parallel");
        for index in self.indexes() {
            match self.at(index) {
                // Its claims are about to go; it is made with new ones.
                None if storage::leaving(self.view, &self.parent, self.spec, index) => {}
                None => self.create(index, wave, plan),
                Some(pod) if is_finished(pod) && !is_terminating(pod) => {
                    let message = format!("{} is recreating failed Pod {}", self.who(), name(pod));
                    let event = self.parent.warning("RecreatingFailedPod", message);
                    let why = "it has ended, and should run".to_owned();
                    plan.push(self.parent.delete(why, pod).with_event(event).in_wave(wave));
                }
                Some(pod) if self.is_given_up(pod) => {
                    let why = "its node is silent".to_owned();
                    plan.push(forced(self.parent.delete(why, pod)).in_wave(wave));
                }
                Some(pod) => {
                    // Somebody may have taken a claim away before the pod had a node.
                    if phase_of(pod) == "Pending" && !is_terminating(pod) {
                        let claims = self.missing_claims(index);
                        plan.intents
                            .extend(claims.into_iter().map(|claim| claim.in_wave(wave)));
                    }
                    if !in_order || self.serves(pod, plan) {
                        continue;
                    }
                    // Its successors wait for it.
                    return;
                }
            }
            if in_order {
                return;
            }
        }
        if self.shrink(in_order, wave, plan) && self.is_rolling() {
            self.replace_old(wave, plan);
        }
    }

    /// Deletes the pods that are too many, the last one first. Whether there are none.
    fn shrink(&self, in_order: bool, wave: u32, plan: &mut Plan) -> bool {
        let wanted = self.indexes();
        let surplus = |pod: &&Arc<Pod>| {
            let index = index_of(self.parent.name(), pod);
            index.is_some_and(|index| !wanted.contains(&index))
        };
        let surplus: Vec<&Arc<Pod>> = self.pods.iter().copied().filter(surplus).collect();
        let is_well = |pod: &Arc<Pod>| is_ready(pod) && !is_terminating(pod);
        let first_unwell = surplus.iter().find(|pod| !is_well(pod));
        for pod in surplus.iter().rev() {
            // One that is unwell may be what the others before it wait for.
            let is_first = first_unwell.is_some_and(|it| Arc::ptr_eq(it, pod));
            let may_go = !in_order || is_well(pod) || is_first;
            if !is_terminating(pod) && may_go {
                let why = format!("{} has fewer replicas", self.who());
                plan.push(self.parent.delete(why, pod).in_wave(wave));
            }
            if in_order {
                break;
            }
        }
        surplus.is_empty()
    }

    /// Deletes pods of older templates from the last one down, as many at a time as may be missing.
    fn replace_old(&self, wave: u32, plan: &mut Plan) {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|it| it.rolling_update.as_ref());
        let most = rolling.and_then(|it| it.max_unavailable.as_ref());
        let replicas = self.spec.replicas.unwrap_or(1);
        let most = most.map_or(1, |most| resolve(Some(most), replicas, true).max(1));
        let mut missing = 0;
        for index in self
            .indexes()
            .rev()
            .filter(|index| *index >= self.partition())
        {
            let Some(pod) = self.at(index) else { continue };
            let is_old = revision_of(pod) != Some(&self.past.current.name);
            if is_old && !is_terminating(pod) {
                let why = format!("{} has a newer template", self.who());
                plan.push(self.parent.delete(why, pod).in_wave(wave));
                missing += 1;
            } else if !self.serves(pod, plan) {
                missing += 1;
            }
            if missing >= most {
                return;
            }
        }
    }

    fn create(&self, index: i32, wave: u32, plan: &mut Plan) {
        let newest = &self.past.current;
        let before = self
            .past
            .old
            .iter()
            .find(|it| Some(&it.name) == self.current.as_ref());
        let revision = match before {
            Some(before) if self.is_rolling() && index < self.partition() => before,
            _ => newest,
        };
        let pod = pod_at(&self.parent, self.spec, revision, index);
        let claims = self.missing_claims(index);
        let wave_of_pod = wave + u32::from(!claims.is_empty());
        plan.intents
            .extend(claims.into_iter().map(|claim| claim.in_wave(wave)));
        let why = format!("{} lacks its pod {index}", self.who());
        plan.push(self.parent.create(why, &pod).in_wave(wave_of_pod));
    }

    /// Never, as long as the bug is not planted: what nobody hears of may run.
    fn is_given_up(&self, pod: &Pod) -> bool {
        let node = node_of(pod).and_then(|node| self.view.node(node));
        planted::is_on(Bug::SilentPodReplaced)
            && is_terminating(pod)
            && node.is_some_and(|node| ready_status(node) != Some("True"))
    }

    fn missing_claims(&self, index: i32) -> Vec<Intent> {
        storage::missing(self.view, &self.parent, self.spec, index)
    }

    /// Claims go with the set or with their pod, where that is asked for.
    fn keep_claims(&self, plan: &mut Plan) {
        let wanted = self.indexes();
        for pod in &self.pods {
            let Some(index) = index_of(self.parent.name(), pod) else {
                continue;
            };
            let is_surplus = !wanted.contains(&index);
            let writes = storage::owned(self.view, &self.parent, self.spec, pod, index, is_surplus);
            plan.intents.extend(writes);
        }
    }

    fn who(&self) -> String {
        format!(
            "StatefulSet {}/{}",
            self.parent.namespace(),
            self.parent.name()
        )
    }
}

/// A deletion that waits for no node.
fn forced(mut deletion: Intent) -> Intent {
    if let Action::Delete { grace_seconds, .. } = &mut deletion.action {
        *grace_seconds = Some(0);
    }
    deletion
}

fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}
