//! Deployment controller: manages one ReplicaSet per pod template, and moves pods from the old ReplicaSets to the new
//! ReplicaSet within the limits of `maxSurge` and `maxUnavailable`.
//!
//! As in Kubernetes, each reconciliation scales the ReplicaSets by one step. The next step waits until the controllers'
//! cache shows the result.

mod bounds;
mod revision;
mod rollout;
mod status;
mod template;

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Propagation};

use super::ownership::{self, Claim, claim, matching_workloads};
use super::{Controller, is_namespace_terminating};
use crate::encoding::object_value;
use crate::pod::{availability, is_active, is_finished};
use crate::view::{
    CompactTemplate, Deployment, DeploymentSpec, Object, ReplicaSet, ReplicaSetSpec, View,
    controller_of,
};

pub(super) use bounds::resolve_int_or_percent;

use bounds::{Bounds, is_recreate};
use rollout::{Member, Rollout, replicas_of};
use status::Newest;

const NAME: &str = "deployment-controller";

pub(crate) struct DeploymentController;

/// Returns the key of the Deployment that controls a ReplicaSet.
fn owner_key(set: &ObjectMeta) -> Option<ObjectKey> {
    let owner = controller_of(set)
        .filter(|owner| kinds::DEPLOYMENT.is_named_by(&owner.api_version, &owner.kind))?;
    Some(ObjectKey::new(set.namespace.clone()?, owner.name.clone()))
}

impl Controller for DeploymentController {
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
        if kind == kinds::DEPLOYMENT {
            return after.map(Object::key).into_iter().collect();
        }
        let mut keys = Vec::new();
        for object in [before, after].into_iter().flatten() {
            match object {
                Object::ReplicaSet(set) if controller_of(&set.metadata).is_some() => {
                    keys.extend(owner_key(&set.metadata));
                }
                Object::ReplicaSet(_) => {
                    let deployments = &view.objects.deployments;
                    keys.extend(matching_workloads(deployments, object, |deployment| {
                        Some(Cow::Borrowed(&deployment.spec.as_ref()?.selector))
                    }));
                }
                // A pod change enqueues the pod's Deployment, because the controller counts available pods, and because
                // the `Recreate` strategy waits for the old pods to terminate.
                Object::Pod(pod) => {
                    let set = controller_of(&pod.metadata)
                        .filter(|owner| {
                            kinds::REPLICA_SET.is_named_by(&owner.api_version, &owner.kind)
                        })
                        .and_then(|owner| {
                            let namespace = pod.metadata.namespace.clone()?;
                            view.replica_set(&ObjectKey::new(namespace, owner.name.clone()))
                        });
                    keys.extend(set.and_then(|set| owner_key(&set.metadata)));
                }
                _ => {}
            }
        }

        keys.sort();
        keys.dedup();
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let Some(deployment) = view.deployment(key) else {
            return Plan::default();
        };
        let Some(spec) = deployment.spec.as_ref() else {
            return Plan::default();
        };
        let step = Reconciliation {
            view,
            deployment,
            spec,
            plan: Plan::default(),
        };
        step.run()
    }
}

/// The state of one Deployment reconciliation.
struct Reconciliation<'a> {
    view: &'a View,
    deployment: &'a Arc<Deployment>,
    spec: &'a DeploymentSpec,
    plan: Plan,
}

impl Reconciliation<'_> {
    fn name(&self) -> &str {
        self.deployment.metadata.name.as_deref().unwrap_or_default()
    }

    fn run(mut self) -> Plan {
        let terminating = self.deployment.metadata.deletion_timestamp.is_some();
        let mut rollout = self.rollout(terminating);
        if !self.plan.is_empty() {
            // The plan already adopts or releases some ReplicaSets. Apply only those writes for now, so that replica
            // counts cover only the ReplicaSets that this Deployment owns.
            return self.plan;
        }

        let mut newest = Newest::None;
        let mut collisions = self
            .deployment
            .status
            .as_ref()
            .and_then(|status| status.collision_count);
        if !terminating {
            let paused = self.spec.paused == Some(true);
            let old: Vec<ReplicaSet> = rollout
                .old
                .iter()
                .map(|member| member.set.clone())
                .collect();
            let revision = revision::next_revision(&old);
            if let Some(member) = rollout.newest.as_mut() {
                revision::annotate_newest(&mut member.set, self.deployment, revision);
                if let Some(spec) = member.set.spec.as_mut() {
                    spec.min_ready_seconds = self.spec.min_ready_seconds;
                }
                newest = Newest::Found(member.set.metadata.name.clone().unwrap_or_default());
            }
            if paused || rollout.is_scaling_event() {
                rollout.resize();
                if paused {
                    self.cleanup_history(&rollout);
                }
            } else if rollout.recreate {
                if !rollout.scale_old_to_zero() && !self.old_pods_remain(&rollout) {
                    self.reconcile_new_replica_set(
                        &mut rollout,
                        revision,
                        &mut newest,
                        &mut collisions,
                    );
                }
            } else if !self.reconcile_new_replica_set(
                &mut rollout,
                revision,
                &mut newest,
                &mut collisions,
            ) {
                rollout.scale_down_old();
            }
            if !paused && status::is_complete(self.deployment, &rollout) {
                self.cleanup_history(&rollout);
            }
            self.update_replica_sets(&rollout);
        }

        let now = self.view.now();
        let outcome = status::status(self.deployment, &rollout, &newest, collisions, now);
        if let Some(after) = outcome.requeue_after {
            self.plan.requeue(after);
        }

        let new_revision = self.new_revision(&rollout).filter(|_| !terminating);
        if self.deployment.status.as_ref() != Some(&outcome.status) || new_revision.is_some() {
            let wave = self.plan.intents.iter().map(|intent| intent.wave + 1).max();
            // A status update ignores the spec, which is most of the object.
            let mut updated = Deployment {
                metadata: self.deployment.metadata.clone(),
                spec: None,
                status: Some(outcome.status),
            };
            // As in Kubernetes, the annotation is written with the status, which does not increase the generation.
            if let Some(new_revision) = new_revision {
                let annotations = updated.metadata.annotations.get_or_insert_default();
                annotations.insert(revision::REVISION.to_owned(), new_revision);
            }
            self.plan.push(
                Intent::new(
                    NAME,
                    "the status of the Deployment's ReplicaSets changed",
                    Action::UpdateStatus {
                        kind: kinds::DEPLOYMENT.clone(),
                        object: object_value(&updated),
                    },
                )
                .in_wave(wave.unwrap_or(0)),
            );
        }
        self.plan
    }

    /// Returns mutable copies of the Deployment's ReplicaSets. Also plans the writes that adopt matching orphaned
    /// ReplicaSets and release those that no longer match the selector.
    fn rollout(&mut self, terminating: bool) -> Rollout {
        let owner = &self.deployment.metadata;
        let uid = owner.uid.as_deref().unwrap_or_default();
        let namespace = owner.namespace.as_deref().unwrap_or_default();
        let orphans = self
            .view
            .objects
            .replica_sets
            .in_namespace(namespace)
            .map(|(_, set)| set)
            .filter(|set| controller_of(&set.metadata).is_none());
        let mut members = Vec::new();
        for set in self.view.replica_sets_of(uid).chain(orphans) {
            let kind = kinds::REPLICA_SET;
            let labels = set.metadata.labels.as_ref();
            match claim(
                owner,
                terminating,
                &self.spec.selector,
                &set.metadata,
                labels,
            ) {
                Claim::Owned => members.push(self.member(set)),
                Claim::Adopt => self.plan.push(ownership::adopt(
                    NAME,
                    kinds::DEPLOYMENT,
                    owner,
                    kind,
                    &set.metadata,
                )),
                Claim::Release => self.plan.push(ownership::release(
                    NAME,
                    kinds::DEPLOYMENT,
                    owner,
                    kind,
                    &set.metadata,
                )),
                Claim::Ignore => {}
            }
        }

        members.sort_by_key(|member: &Member| {
            let metadata = &member.set.metadata;
            (metadata.creation_timestamp.clone(), metadata.name.clone())
        });

        // If several ReplicaSets match the template, pick the oldest so that the choice is stable.
        let position = members.iter().position(|member| {
            member
                .set
                .template()
                .is_some_and(|template| template::equal_ignore_hash(template, &self.spec.template))
        });
        let newest = position.map(|position| members.remove(position));
        Rollout {
            bounds: Bounds::of(self.deployment),
            recreate: is_recreate(self.deployment),
            newest,
            old: members,
        }
    }

    fn member(&self, set: &Arc<ReplicaSet>) -> Member {
        // Use the ReplicaSet's own `minReadySeconds`, so that raising the value on the Deployment does not make old
        // pods unavailable.
        let spec = set.spec.as_ref();
        let min_ready_seconds = spec.and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let pods = || self.view.pods_of(uid).filter(|pod| is_active(pod));
        let available_pods = pods()
            .filter(|pod| availability(pod, min_ready_seconds, self.view.now()).is_ok())
            .count();
        let reported = set
            .status
            .as_ref()
            .and_then(|status| status.available_replicas)
            .unwrap_or(0);
        Member {
            set: ReplicaSet::clone(set),
            original: ReplicaSet::clone(set),
            available: reported
                .min(replicas_of(set))
                .min(i32::try_from(available_pods).unwrap_or(i32::MAX)),
            active: i32::try_from(pods().count()).unwrap_or(i32::MAX),
        }
    }

    /// Returns true if any pod of an old ReplicaSet is not yet in a terminal phase. The `Recreate` strategy starts no
    /// new pods while such a pod remains.
    fn old_pods_remain(&self, rollout: &Rollout) -> bool {
        rollout.old.iter().any(|member| {
            let uid = member.set.metadata.uid.as_deref().unwrap_or_default();
            self.view.pods_of(uid).any(|pod| !is_finished(pod))
        })
    }

    /// Creates or scales the new ReplicaSet. Returns false if that ReplicaSet exists and already has the right size.
    fn reconcile_new_replica_set(
        &mut self,
        rollout: &mut Rollout,
        revision: i64,
        newest: &mut Newest,
        collisions: &mut Option<i32>,
    ) -> bool {
        if rollout.newest.is_some() {
            return rollout.scale_newest();
        }
        if is_namespace_terminating(
            self.view,
            self.deployment
                .metadata
                .namespace
                .as_deref()
                .unwrap_or_default(),
        ) {
            return true;
        }

        let set = self.new_replica_set(rollout, revision, collisions.unwrap_or(0));
        let key = ObjectKey::of(&set.metadata);
        if self.view.replica_set(&key).is_some() {
            // Hash collision: a ReplicaSet with a different template or owner already has this name. Increment
            // `collisionCount`, which salts the next hash.
            *collisions = Some(collisions.unwrap_or(0) + 1);
            return true;
        }

        *newest = Newest::Created(key.name.clone());
        let owner = &self.deployment.metadata;
        let size = replicas_of(&set);
        let mut intent = Intent::new(
            NAME,
            format!("Deployment {} has a new template", self.name()),
            Action::Create {
                kind: kinds::REPLICA_SET.clone(),
                namespace: key.namespace.clone(),
                object: object_value(&set),
            },
        )
        .with_failure_event(EventRecord::warning(
            kinds::DEPLOYMENT,
            owner,
            "ReplicaSetCreateError",
            format!("Failed to create new replica set \"{}\": ", key.name),
        ));
        if size > 0 {
            intent = intent.with_event(EventRecord::normal(
                kinds::DEPLOYMENT,
                owner,
                "ScalingReplicaSet",
                format!("Scaled up replica set {} from 0 to {size}", key.name),
            ));
        }
        self.plan.push(intent);
        true
    }

    fn new_replica_set(&self, rollout: &Rollout, revision: i64, collisions: i32) -> ReplicaSet {
        let owner = &self.deployment.metadata;
        let mut template = self.spec.template.decode();
        let hash = template::hash(&template, collisions);
        let labels = template
            .metadata
            .get_or_insert_default()
            .labels
            .get_or_insert_default();
        labels.insert(template::HASH_LABEL.to_owned(), hash.clone());

        let labels = labels.clone();
        let mut selector = self.spec.selector.clone();
        selector
            .match_labels
            .get_or_insert_default()
            .insert(template::HASH_LABEL.to_owned(), hash.clone());

        let mut set = ReplicaSet {
            metadata: ObjectMeta {
                name: Some(format!("{}-{hash}", self.name())),
                namespace: owner.namespace.clone(),
                labels: Some(labels),
                owner_references: Some(vec![ownership::controller_reference(
                    kinds::DEPLOYMENT,
                    owner,
                )]),
                ..ObjectMeta::default()
            },
            spec: Some(ReplicaSetSpec {
                replicas: Some(rollout.newest_size(0)),
                min_ready_seconds: self.spec.min_ready_seconds,
                selector,
                template: Some(CompactTemplate::from(&template)),
            }),
            status: None,
        };
        revision::set_replicas_annotations(&mut set, &rollout.bounds);
        revision::annotate_newest(&mut set, self.deployment, revision);
        set
    }

    /// Plans an API update for every ReplicaSet whose working copy in `rollout` differs from the original.
    fn update_replica_sets(&mut self, rollout: &Rollout) {
        for member in rollout.members() {
            if member.set == member.original {
                continue;
            }
            let before = replicas_of(&member.original);
            let after = member.size();
            let name = member.set.metadata.name.clone().unwrap_or_default();
            let direction = if after > before { "up" } else { "down" };
            let reason = if before == after {
                "the ReplicaSet's annotations must match the Deployment's".to_owned()
            } else {
                format!("the rollout scales the ReplicaSet from {before} to {after}")
            };

            let mut intent = Intent::new(
                NAME,
                reason,
                Action::Update {
                    kind: kinds::REPLICA_SET.clone(),
                    object: object_value(&member.set),
                },
            );
            if before != after {
                intent = intent.with_event(EventRecord::normal(
                    kinds::DEPLOYMENT,
                    &self.deployment.metadata,
                    "ScalingReplicaSet",
                    format!("Scaled {direction} replica set {name} from {before} to {after}"),
                ));
            }
            self.plan.push(intent);
        }
    }

    /// Returns the new ReplicaSet's revision if the Deployment's annotation differs from it.
    fn new_revision(&self, rollout: &Rollout) -> Option<String> {
        let newest =
            revision::annotation(&rollout.newest.as_ref()?.set.metadata, revision::REVISION)?;
        let current = revision::annotation(&self.deployment.metadata, revision::REVISION);
        (Some(newest) != current).then(|| newest.to_owned())
    }

    /// Deletes the oldest empty ReplicaSets beyond `revisionHistoryLimit`.
    fn cleanup_history(&mut self, rollout: &Rollout) {
        let limit = self.spec.revision_history_limit.unwrap_or(10);
        let limit = usize::try_from(limit).unwrap_or(0);
        let mut history: Vec<&Member> = rollout
            .old
            .iter()
            .filter(|member| member.set.metadata.deletion_timestamp.is_none())
            .collect();
        history.sort_by_key(|member| {
            let number = revision::integer_annotation(&member.set.metadata, revision::REVISION);
            (number, member.set.metadata.creation_timestamp.clone())
        });

        let surplus = history.len().saturating_sub(limit);
        for member in history.into_iter().take(surplus) {
            let metadata = &member.set.metadata;
            let status = member.set.status.clone().unwrap_or_default();
            let idle = status.replicas == 0
                && member.size() == 0
                && status.observed_generation >= metadata.generation;
            if !idle || member.set != member.original {
                continue;
            }
            self.plan.push(Intent::new(
                NAME,
                format!("the ReplicaSet exceeds the revision history limit of {limit}"),
                Action::Delete {
                    kind: kinds::REPLICA_SET.clone(),
                    namespace: metadata.namespace.clone().unwrap_or_default(),
                    name: metadata.name.clone().unwrap_or_default(),
                    uid: metadata.uid.clone().unwrap_or_default(),
                    resource_version: metadata.resource_version.clone(),
                    grace_seconds: None,
                    propagation: Propagation::Background,
                },
            ));
        }
    }
}
