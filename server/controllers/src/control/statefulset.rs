//! StatefulSet controller: manages pods with stable names and storage, and creates and updates them in ordinal order.
//!
//! A pod name can be reused only after the Pod object is deleted, which requires the pod's node to confirm that the pod
//! has stopped. Therefore at most one pod runs for each ordinal, even when a node is unreachable.

mod identity;
mod storage;

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::deployment::resolve_int_or_percent;
use super::history::{Collision, HASH_LABEL, History, history};
use super::ownership::matching_workloads;
use super::pod_control::Parent;
use super::replicas::workloads_for_pod;
use super::{Controller, is_namespace_terminating};
use crate::encoding::{nonzero, object_value};
use crate::node::ready_status;
use crate::planted::{self, Bug};
use crate::pod::{Pod, availability, is_finished, is_ready, is_terminating, node_of, phase_of};
use crate::view::{Object, View};

use identity::{new_pod, ordinal_of};

const NAME: &str = "statefulset-controller";

pub(crate) struct StatefulSetController;

impl Controller for StatefulSetController {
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
            return storage::sets_for_claim(view, before, after);
        }
        if kind != kinds::POD {
            return Vec::new();
        }
        workloads_for_pod(kinds::STATEFUL_SET, before, after, |pod| {
            matching_workloads(&view.objects.stateful_sets, pod, |set| {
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
        let revisions = match history(
            view,
            &parent,
            &spec.selector,
            &spec.template,
            collisions,
            &mut plan,
        ) {
            Ok(revisions) => revisions,
            Err(Collision) => {
                let status = StatefulSetStatus {
                    collision_count: Some(collisions + 1),
                    ..old
                };
                plan.push(update_status(set, status));
                return plan;
            }
        };

        let is_member = |pod: &Pod| ordinal_of(parent.name(), pod).is_some();
        let mut pods = parent.claim_pods(view, &spec.selector, is_member, &mut plan);
        pods.retain(|pod| is_member(pod));
        pods.sort_by_key(|pod| ordinal_of(parent.name(), pod));
        let state = Reconciliation {
            view,
            parent,
            spec,
            history: &revisions,
            pods,
            current: old.current_revision.clone(),
        };

        let status = state.status(set, &mut plan);
        if set.status.as_ref() != Some(&status) {
            plan.push(update_status(set, status));
        }
        if parent.is_terminating() {
            return plan;
        }

        let used: Vec<&str> = state
            .pods
            .iter()
            .filter_map(|pod| revision_of(pod))
            .collect();
        let is_live = |name: &str| used.contains(&name) || state.current.as_deref() == Some(name);
        revisions.truncate_history(
            &parent,
            spec.revision_history_limit,
            |old| is_live(&old.name),
            &mut plan,
        );

        // Apply the PVC retention policy before any pod operation. A PVC's owner reference must be in place before its
        // owner, such as a pod that is scaled down, is deleted.
        state.apply_retention_policy(&mut plan);
        let wave = u32::from(!plan.is_empty());
        if !is_namespace_terminating(view, parent.namespace()) {
            state.step(wave, &mut plan);
        }
        plan
    }
}

fn revision_of(pod: &Pod) -> Option<&str> {
    pod.label(HASH_LABEL)
}

fn update_status(set: &StatefulSet, status: StatefulSetStatus) -> Intent {
    let mut updated = StatefulSet::clone(set);
    updated.status = Some(status);
    Intent::new(
        NAME,
        "the status of the StatefulSet's pods changed",
        Action::UpdateStatus {
            kind: kinds::STATEFUL_SET.clone(),
            object: object_value(&updated),
        },
    )
}

/// A StatefulSet and its pods, sorted by ordinal.
struct Reconciliation<'a> {
    view: &'a View,
    parent: Parent<'a>,
    spec: &'a StatefulSetSpec,
    history: &'a History,
    pods: Vec<&'a Arc<Pod>>,
    /// `status.currentRevision`. During a rolling update, this is the revision that the pods had before the update.
    current: Option<String>,
}

impl<'a> Reconciliation<'a> {
    /// Returns the ordinals that the pods should have.
    fn ordinals(&self) -> std::ops::Range<i32> {
        let ordinals = self.spec.ordinals.as_ref();
        let start = ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0);
        start..start.saturating_add(self.spec.replicas.unwrap_or(1))
    }

    fn pod_with_ordinal(&self, index: i32) -> Option<&'a Arc<Pod>> {
        let name = self.parent.name();
        let mut pods = self.pods.iter().copied();
        pods.find(|pod| ordinal_of(name, pod) == Some(index))
    }

    fn is_rolling(&self) -> bool {
        let strategy = self.spec.update_strategy.as_ref();
        strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
    }

    /// Returns the StatefulSet's rolling update partition as an absolute ordinal. Pods with a lower ordinal keep the
    /// old template. In the spec, `partition` is relative to the start ordinal.
    fn partition(&self) -> i32 {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let offset = rolling.and_then(|rolling| rolling.partition).unwrap_or(0);
        self.ordinals().start.saturating_add(offset)
    }

    fn is_available(&self, pod: &Pod, plan: &mut Plan) -> bool {
        self.is_past_min_ready_seconds(pod, plan) && !is_terminating(pod)
    }

    fn is_past_min_ready_seconds(&self, pod: &Pod, plan: &mut Plan) -> bool {
        let min_ready_seconds = self.spec.min_ready_seconds.unwrap_or(0);
        match availability(pod, min_ready_seconds, self.view.now()) {
            Ok(()) => true,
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
        let newest = &self.history.current.name;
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
        let count_with_revision =
            |name: &str| count(&|pod| !is_terminating(pod) && revision_of(pod) == Some(name));
        // As in Kubernetes, the status counts a terminating pod for as long as the pod is ready.
        let available = alive
            .iter()
            .filter(|pod| self.is_past_min_ready_seconds(pod, plan))
            .count();
        let mut new = StatefulSetStatus {
            replicas: count(&|_| true),
            ready_replicas: nonzero(count(&|pod| is_ready(pod))),
            available_replicas: Some(i32::try_from(available).unwrap_or(i32::MAX)),
            current_replicas: nonzero(count_with_revision(&current)),
            updated_replicas: nonzero(count_with_revision(newest)),
            current_revision: Some(current),
            update_revision: Some(newest.clone()),
            collision_count: Some(old.collision_count.unwrap_or(0)),
            observed_generation: set.metadata.generation,
            conditions: old.conditions,
        };

        let desired = nonzero(self.spec.replicas.unwrap_or(1));
        let is_done = new.updated_replicas == desired && new.ready_replicas == desired;
        if self.is_rolling() && is_done && nonzero(new.replicas) == desired {
            new.current_revision.clone_from(&new.update_revision);
            new.current_replicas = new.updated_replicas;
        }
        new
    }

    /// Plans the next pod operations: one pod at a time with `OrderedReady`, or all at once with `Parallel`.
    fn step(&self, wave: u32, plan: &mut Plan) {
        let in_order = self.spec.pod_management_policy.as_deref() != Some("Parallel");
        for index in self.ordinals() {
            match self.pod_with_ordinal(index) {
                // The pod with this ordinal is missing, and its previous PVCs are still being deleted. Create the pod
                // only after they are gone, so that it gets new PVCs.
                None if storage::has_stale_claim(self.view, &self.parent, self.spec, index) => {}
                None => self.create(index, wave, plan),
                Some(pod) if is_finished(pod) && !is_terminating(pod) => {
                    let message = format!(
                        "{} is recreating failed Pod {}",
                        self.description(),
                        name(pod)
                    );
                    let event = self.parent.warning("RecreatingFailedPod", message);
                    let reason = "the pod terminated and must be recreated".to_owned();
                    plan.push(
                        self.parent
                            .delete(reason, pod)
                            .with_event(event)
                            .in_wave(wave),
                    );
                }
                Some(pod) if self.should_force_delete(pod) => {
                    let reason = "the pod's node is unreachable".to_owned();
                    plan.push(forced(self.parent.delete(reason, pod)).in_wave(wave));
                }
                Some(pod) => {
                    // Recreate any missing PVCs of a pending pod, because a PVC may have been deleted before the pod
                    // was scheduled.
                    if phase_of(pod) == "Pending" && !is_terminating(pod) {
                        let claims = self.missing_claims(index);
                        plan.intents
                            .extend(claims.into_iter().map(|claim| claim.in_wave(wave)));
                    }
                    if !in_order || self.is_available(pod, plan) {
                        continue;
                    }
                    // With the `OrderedReady` policy, stop here. Pods with higher ordinals must wait until this pod is
                    // available.
                    return;
                }
            }

            if in_order {
                return;
            }
        }

        if self.scale_down(in_order, wave, plan) && self.is_rolling() {
            self.rolling_update(wave, plan);
        }
    }

    /// Deletes the excess pods, highest ordinal first. Returns true if there are none.
    fn scale_down(&self, in_order: bool, wave: u32, plan: &mut Plan) -> bool {
        let desired = self.ordinals();
        let surplus = |pod: &&Arc<Pod>| {
            let index = ordinal_of(self.parent.name(), pod);
            index.is_some_and(|index| !desired.contains(&index))
        };
        let surplus: Vec<&Arc<Pod>> = self.pods.iter().copied().filter(surplus).collect();
        let is_healthy = |pod: &Arc<Pod>| is_ready(pod) && !is_terminating(pod);
        let first_unhealthy = surplus.iter().find(|pod| !is_healthy(pod));
        for pod in surplus.iter().rev() {
            // Delete an unhealthy pod only if it has the lowest ordinal among the unhealthy excess pods. An unhealthy
            // pod with a higher ordinal may be failing only because it depends on an unhealthy pod with a lower
            // ordinal.
            let is_first = first_unhealthy.is_some_and(|first| Arc::ptr_eq(first, pod));
            let can_delete = !in_order || is_healthy(pod) || is_first;
            if !is_terminating(pod) && can_delete {
                let reason = format!("{} was scaled down", self.description());
                plan.push(self.parent.delete(reason, pod).in_wave(wave));
            }
            if in_order {
                break;
            }
        }
        surplus.is_empty()
    }

    /// Deletes outdated pods from the highest ordinal down, within `maxUnavailable`.
    fn rolling_update(&self, wave: u32, plan: &mut Plan) {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let max_unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
        let replicas = self.spec.replicas.unwrap_or(1);
        let max_unavailable = max_unavailable.map_or(1, |max_unavailable| {
            resolve_int_or_percent(Some(max_unavailable), replicas, true).max(1)
        });
        let mut missing = 0;
        for index in self
            .ordinals()
            .rev()
            .filter(|index| *index >= self.partition())
        {
            let is_old = |pod: &Pod| revision_of(pod) != Some(&self.history.current.name);
            match self.pod_with_ordinal(index) {
                Some(pod) if is_old(pod) && !is_terminating(pod) => {
                    let reason = format!("{} has a newer template", self.description());
                    plan.push(self.parent.delete(reason, pod).in_wave(wave));
                    missing += 1;
                }
                Some(pod) if self.is_available(pod, plan) => {}
                // With the `Parallel` policy, the replacement of the previous pod may not exist yet.
                Some(_) | None => missing += 1,
            }
            if missing >= max_unavailable {
                return;
            }
        }
    }

    fn create(&self, index: i32, wave: u32, plan: &mut Plan) {
        let newest = &self.history.current;
        let before = self
            .history
            .old
            .iter()
            .find(|revision| Some(&revision.name) == self.current.as_ref());
        let revision = match before {
            Some(before) if self.is_rolling() && index < self.partition() => before,
            _ => newest,
        };
        let pod = new_pod(&self.parent, self.spec, revision, index);
        let claims = self.missing_claims(index);
        let wave_of_pod = wave + u32::from(!claims.is_empty());
        plan.intents
            .extend(claims.into_iter().map(|claim| claim.in_wave(wave)));
        let reason = format!("{} has no pod with ordinal {index}", self.description());
        plan.push(self.parent.create(reason, &pod).in_wave(wave_of_pod));
    }

    /// Always returns false, unless the `SilentPodReplaced` bug is deliberately injected for testing. A pod on an
    /// unreachable node may still be running, so a correct controller must not force-delete it.
    fn should_force_delete(&self, pod: &Pod) -> bool {
        let node = node_of(pod).and_then(|node| self.view.node(node));
        planted::is_on(Bug::SilentPodReplaced)
            && is_terminating(pod)
            && node.is_some_and(|node| ready_status(node) != Some("True"))
    }

    fn missing_claims(&self, index: i32) -> Vec<Intent> {
        storage::create_missing_claims(self.view, &self.parent, self.spec, index)
    }

    /// Sets the owner references of the PVCs according to `persistentVolumeClaimRetentionPolicy`.
    fn apply_retention_policy(&self, plan: &mut Plan) {
        let desired = self.ordinals();
        for pod in &self.pods {
            let Some(index) = ordinal_of(self.parent.name(), pod) else {
                continue;
            };
            let is_surplus = !desired.contains(&index);
            let writes = storage::update_claim_owners(
                self.view,
                &self.parent,
                self.spec,
                pod,
                index,
                is_surplus,
            );
            plan.intents.extend(writes);
        }
    }

    fn description(&self) -> String {
        format!(
            "StatefulSet {}/{}",
            self.parent.namespace(),
            self.parent.name()
        )
    }
}

/// Turns a deletion into a force deletion, which does not wait for the node.
fn forced(mut deletion: Intent) -> Intent {
    if let Action::Delete { grace_seconds, .. } = &mut deletion.action {
        *grace_seconds = Some(0);
    }
    deletion
}

fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}
