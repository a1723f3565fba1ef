//! What-if simulation for `trireme explain --what-if`, which predicts where the pods of new or changed workloads would
//! run.
//!
//! The simulation works on a private copy of the cluster state. It alternately runs the scheduler and the controllers
//! that create pods and volumes, until nothing changes. Because the real controllers are used, a StatefulSet starts its
//! pods one by one, and a changed Deployment rolls out within `maxSurge` and `maxUnavailable`. A scheduled pod becomes
//! ready immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::Serialize;
use serde_json::Value;
use trireme_model::kinds::{self, Kind};
use trireme_model::object_rules::ObjectRules;
use trireme_model::status::Status;
use trireme_model::{meta, patch};
use trireme_reconcile::{Action, Change, Intent, ObjectKey, Plan};

use super::explain::{Explanation, explain};
use super::queue;
use super::round::{Decision, Round};
use crate::control::{Configuration, Controller, controllers};
use crate::encoding::object_value;
use crate::pod::{Pod, is_active, node_of};
use crate::references::used_by;
use crate::view::{Object, Transition, View, ViewError, controller_of};

/// Maximum number of reconciliations. Each pod needs about three reconciliations, and a large cluster has around ten
/// thousand pods, so a simulation that exceeds this limit is not converging.
const MAX_RECONCILIATIONS: usize = 100_000;

/// Fixed seed, so that the same input gives the same result.
const SEED: u64 = 0;

/// Returns the controllers that take part in the simulation, each with the kind that it reconciles.
fn simulated_controllers() -> [(&'static Kind, &'static str); 9] {
    [
        (kinds::DEPLOYMENT, "deployment-controller"),
        (kinds::REPLICA_SET, "replicaset-controller"),
        (kinds::STATEFUL_SET, "statefulset-controller"),
        (kinds::DAEMON_SET, "daemonset-controller"),
        (kinds::JOB, "job-controller"),
        (kinds::POD, "ephemeral-volume-controller"),
        (kinds::PERSISTENT_VOLUME_CLAIM, "persistentvolume-binder"),
        (kinds::POD, "resource-claim-controller"),
        (kinds::RESOURCE_CLAIM, "resource-claim-release-controller"),
    ]
}

/// The result that a what-if simulation predicts for one of its input objects, which is a pod or a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    pub kind: String,
    /// The object's `namespace/name`.
    pub object: String,
    /// All pods of the simulated workload at the end of the simulation, including the pods that existed before it.
    pub pods: Vec<PodOutcome>,
    /// Why the first pending pod is unschedulable.
    pub obstacle: Option<Explanation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PodOutcome {
    /// The pod's `namespace/name`.
    pub pod: String,
    pub node: Option<String>,
    /// The pods that this pod would preempt.
    pub in_place_of: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum WhatIfError {
    #[error(transparent)]
    View(#[from] ViewError),
    #[error(transparent)]
    Patch(#[from] Status),
    #[error("the what-if simulation did not converge")]
    NotConverged,
}

/// Returns true if this kind is Pod or a workload kind that creates pods. Only objects of such kinds get an
/// [`Outcome`].
pub fn has_pods(kind: &Kind) -> bool {
    let mut simulated = simulated_controllers().into_iter();
    !affects_placement(kind) && simulated.any(|(existing, _)| existing == kind)
}

/// Returns true if objects of this kind affect scheduling but do not create pods.
pub fn affects_placement(kind: &Kind) -> bool {
    [
        kinds::PERSISTENT_VOLUME_CLAIM,
        kinds::PERSISTENT_VOLUME,
        kinds::STORAGE_CLASS,
        kinds::SERVICE,
        kinds::NAMESPACE,
        kinds::POD_GROUP,
        kinds::COSCHEDULING_POD_GROUP,
        kinds::DEVICE_CLASS,
        kinds::RESOURCE_CLAIM,
        kinds::RESOURCE_CLAIM_TEMPLATE,
        kinds::RESOURCE_SLICE,
    ]
    .contains(&kind)
}

/// Applies `objects` to `view`, a private copy of the cluster state, and predicts where their pods would be scheduled.
/// The objects must be complete apart from default values. The `admit` callback runs the API server's other admission
/// steps on each new pod.
///
/// `rules` applies the defaults and sets the server-managed fields.
pub fn simulate(
    view: View,
    objects: Vec<(Kind, Value)>,
    admit: &dyn Fn(&mut Value),
    rules: ObjectRules,
) -> Result<Vec<Outcome>, WhatIfError> {
    let simulated = simulated_controllers();
    let mut active = controllers(&Configuration::default());
    active.retain(|controller| simulated.iter().any(|(_, name)| *name == controller.name()));
    let mut simulation = Simulation {
        view,
        controllers: active,
        admit,
        rules,
        origins: BTreeMap::new(),
        work_queue: BTreeSet::new(),
        preempted: BTreeMap::new(),
        created: 0,
        reconciliations: 0,
    };

    let mut inputs = Vec::new();
    for (number, (kind, object)) in objects.into_iter().enumerate() {
        let key = ObjectKey::new(meta::namespace(&object), meta::name(&object));
        simulation.apply(&kind, &key, object, number)?;
        inputs.push((kind, key));
    }

    loop {
        simulation.settle()?;
        if !simulation.schedule()? {
            break;
        }
    }

    let outcomes = inputs.into_iter().enumerate();
    let outcomes = outcomes.filter(|(_, (kind, _))| has_pods(kind));
    Ok(outcomes
        .map(|(number, (kind, key))| simulation.outcome(number, &kind, &key))
        .collect())
}

/// The scheduler's placement of one pod.
struct Placement {
    pod: ObjectKey,
    node: String,
    /// The writes that the pod's PVCs and ResourceClaims need before the pod can be bound.
    pre_bind: Vec<Intent>,
    /// The pods to preempt.
    victims: Vec<ObjectKey>,
}

struct Simulation<'a> {
    view: View,
    controllers: Vec<Box<dyn Controller>>,
    admit: &'a dyn Fn(&mut Value),
    rules: ObjectRules,
    /// Maps an object's UID to the index of the what-if input object that it stems from, such as the Deployment for
    /// which a pod was created.
    origins: BTreeMap<String, usize>,
    /// Work queue of (controller index, key) pairs.
    work_queue: BTreeSet<(usize, ObjectKey)>,
    /// The pods that each pod preempted.
    preempted: BTreeMap<ObjectKey, Vec<String>>,
    created: usize,
    reconciliations: usize,
}

impl Simulation<'_> {
    /// Applies an object like `kubectl apply`, or like `kubectl replace --force` for immutable kinds.
    fn apply(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        mut object: Value,
        origin: usize,
    ) -> Result<(), WhatIfError> {
        let existing = self.view.get(kind, key);
        let is_mutable = ![kinds::POD, kinds::JOB].contains(&kind);
        match existing.as_ref().and_then(value_of).filter(|_| is_mutable) {
            None => {
                if let Some(existing) = existing {
                    self.delete_with_pods(&existing)?;
                }
                self.create(kind, object, Some(origin))
            }
            Some(existing) => {
                (self.rules.apply_defaults)(kind, &mut object);
                (self.rules.prepare_update)(kind, &mut object, &existing);
                self.origins.insert(meta::uid(&existing).to_owned(), origin);
                self.change(kind, Change::Upsert(object))
            }
        }
    }

    /// Deletes an object together with its pods.
    fn delete_with_pods(&mut self, object: &Object) -> Result<(), WhatIfError> {
        let uid = object.metadata().uid.as_deref().unwrap_or_default();
        let pods = self.view.dependents_of(uid);
        let pods: Vec<Object> = pods.filter(|object| object.pod().is_some()).collect();
        for deleted in pods.iter().chain([object]) {
            self.change(deleted.kind(), Change::Delete(deleted.key()))?;
        }
        Ok(())
    }

    fn create(
        &mut self,
        kind: &Kind,
        mut object: Value,
        origin: Option<usize>,
    ) -> Result<(), WhatIfError> {
        self.created += 1;
        let uid = format!("what-if-{}", self.created);
        (self.rules.apply_defaults)(kind, &mut object);
        (self.rules.prepare_create)(kind, &mut object, &uid, self.view.now());
        if kind == kinds::POD {
            (self.admit)(&mut object);
        }
        self.origins.extend(origin.map(|origin| (uid, origin)));
        self.change(kind, Change::Upsert(object))
    }

    fn change(&mut self, kind: &Kind, change: Change) -> Result<(), WhatIfError> {
        let transition = self.view.update(kind, change)?;
        self.enqueue(kind, &transition);
        Ok(())
    }

    fn enqueue(&mut self, kind: &Kind, transition: &Transition) {
        let before = transition.before.as_ref();
        let after = transition.after.as_ref();
        for (number, controller) in self.controllers.iter().enumerate() {
            let keys = controller.enqueue(&self.view, kind, before, after);
            self.work_queue
                .extend(keys.into_iter().map(|key| (number, key)));
        }
    }

    /// Returns the index of the what-if input object that an object stems from. The input is the object itself, its
    /// controller, or its controller's controller, such as a pod's Deployment.
    fn origin(&self, metadata: &ObjectMeta) -> Option<usize> {
        let origin_of = |uid: &str| self.origins.get(uid).copied();
        origin_of(metadata.uid.as_deref()?).or_else(|| {
            let owner = controller_of(metadata)?;
            origin_of(&owner.uid).or_else(|| {
                let owner = self.view.by_uid(&owner.uid)?;
                origin_of(&controller_of(owner.metadata())?.uid)
            })
        })
    }

    /// Runs the simulated controllers until the work queue is empty. Objects that do not stem from the what-if input
    /// objects are not reconciled.
    fn settle(&mut self) -> Result<(), WhatIfError> {
        let simulated = simulated_controllers();
        while let Some((number, key)) = self.work_queue.pop_first() {
            let name = self.controllers[number].name();
            let Some(&(kind, _)) = simulated.iter().find(|(_, existing)| *existing == name) else {
                continue;
            };
            // The PV controller reconciles both PVCs and PVs. A key without a namespace refers to a PV.
            let kind = match key.namespace.is_empty() {
                true => kinds::PERSISTENT_VOLUME,
                false => kind,
            };
            let object = self.view.get(kind, &key);
            let origin = object.and_then(|object| self.origin(object.metadata()));
            // Skip objects that do not stem from the what-if input. ResourceClaims are an exception, because
            // reconciling them frees the devices of replaced or preempted pods.
            if origin.is_none() && kind != kinds::RESOURCE_CLAIM {
                continue;
            }
            self.count_reconciliation()?;
            // Vary the seed, so that each reconciliation generates different names.
            let seed = SEED + self.reconciliations as u64;
            let plan = self.controllers[number].reconcile(&self.view, &key, seed);
            for intent in plan.intents {
                self.execute(intent.action, origin)?;
            }
        }
        Ok(())
    }

    fn count_reconciliation(&mut self) -> Result<(), WhatIfError> {
        self.reconciliations += 1;
        if self.reconciliations > MAX_RECONCILIATIONS {
            return Err(WhatIfError::NotConverged);
        }
        Ok(())
    }

    fn execute(&mut self, action: Action, origin: Option<usize>) -> Result<(), WhatIfError> {
        match action {
            Action::Create { kind, object, .. } => self.create(&kind, object, origin),
            Action::Update { kind, object } | Action::UpdateStatus { kind, object } => {
                self.change(&kind, Change::Upsert(object))
            }
            Action::Patch {
                kind,
                namespace,
                name,
                patch,
                ..
            } => {
                let existing = self.view.get(&kind, &ObjectKey::new(namespace, name));
                let Some(existing) = existing.as_ref().and_then(value_of) else {
                    return Ok(());
                };
                let patched = patch::merge(&existing, &patch)?;
                self.change(&kind, Change::Upsert(patched))
            }
            Action::Delete {
                kind,
                namespace,
                name,
                ..
            } => self.change(&kind, Change::Delete(ObjectKey::new(namespace, name))),
            // Actions on namespaces, CRDs, Secrets and CSRs do not affect scheduling. Bindings are applied by
            // `start_pod`.
            Action::Bind { .. }
            | Action::FinalizeNamespace { .. }
            | Action::FinalizeCrd { .. }
            | Action::PopulateTokenSecret { .. }
            | Action::SignCsr { .. }
            | Action::Record => Ok(()),
        }
    }

    /// Runs one scheduling pass and returns its placements.
    fn placements(&self) -> Vec<Placement> {
        let mut round = Round::new(&self.view, SEED);
        let mut placements = Vec::new();
        let items = queue(&self.view, &mut Plan::default());
        let decisions = items.iter().flat_map(|item| round.schedule(item));
        for (pod, decision) in decisions {
            let (node, claim_writes, victims) = match decision {
                Decision::Scheduled {
                    node,
                    pre_bind: claim_writes,
                } => (node, claim_writes.unwrap_or_default(), Vec::new()),
                Decision::Nominated { node, victims, .. } => (node, Vec::new(), victims),
                Decision::Unschedulable(_) => continue,
            };
            let victims = victims.iter().map(|victim| ObjectKey::of(&victim.metadata));
            placements.push(Placement {
                pod: ObjectKey::of(&pod.metadata),
                node: node.to_owned(),
                pre_bind: claim_writes,
                victims: victims.collect(),
            });
        }
        placements
    }

    /// Applies one scheduling pass. Returns true if it placed any pod.
    fn schedule(&mut self) -> Result<bool, WhatIfError> {
        let placements = self.placements();
        let any = !placements.is_empty();
        for placement in placements {
            // A pod that needs DRA devices may not be able to start in this pass. Its devices count as allocated only
            // once the allocation is in its ResourceClaim's status, which takes one or two more scheduling passes.
            let has_claims = self
                .view
                .pod(&placement.pod)
                .is_some_and(|pod| used_by(pod).next().is_some());
            let needs_another_pass = has_claims && !placement.victims.is_empty()
                || placement.pre_bind.iter().any(is_about_devices);
            for intent in placement.pre_bind {
                self.execute(intent.action, None)?;
            }
            for victim in placement.victims {
                let deleted = self.preempted.entry(placement.pod.clone()).or_default();
                deleted.push(victim.to_string());
                self.change(kinds::POD, Change::Delete(victim))?;
            }
            match needs_another_pass {
                true => self.count_reconciliation()?,
                false => self.start_pod(&placement.pod, placement.node),
            }
        }
        Ok(any)
    }

    /// Binds the pod to the node and marks it running and ready.
    fn start_pod(&mut self, key: &ObjectKey, node: String) {
        let Some(pod) = self.view.pod(key) else {
            return;
        };
        let mut pod = pod.to_api();
        pod.spec.get_or_insert_default().node_name = Some(node);
        let status = pod.status.get_or_insert_default();
        status.phase = Some("Running".to_owned());
        status.conditions = Some(vec![PodCondition {
            type_: "Ready".to_owned(),
            status: "True".to_owned(),
            // Use the Unix epoch as the time at which the pod became ready, so that any `minReadySeconds` is satisfied.
            last_transition_time: Some(Time(Timestamp::UNIX_EPOCH)),
            ..PodCondition::default()
        }]);
        let transition = self.view.upsert(Object::Pod(Arc::new(pod.into())));
        self.enqueue(kinds::POD, &transition);
    }

    fn outcome(&self, number: usize, kind: &Kind, key: &ObjectKey) -> Outcome {
        let derives_from_input =
            |pod: &&Arc<Pod>| is_active(pod) && self.origin(&pod.metadata) == Some(number);
        let pods: Vec<&Arc<Pod>> = self.view.pods().filter(derives_from_input).collect();
        let waiting = pods.iter().find(|pod| node_of(pod).is_none());
        let obstacle = waiting.and_then(|pod| explain(&self.view, &ObjectKey::of(&pod.metadata)));
        let pod_outcomes = pods.iter().map(|pod| {
            let key = ObjectKey::of(&pod.metadata);
            PodOutcome {
                node: node_of(pod).map(str::to_owned),
                in_place_of: self.preempted.get(&key).cloned().unwrap_or_default(),
                pod: key.to_string(),
            }
        });
        Outcome {
            kind: kind.kind().to_owned(),
            object: key.to_string(),
            pods: pod_outcomes.collect(),
            obstacle,
        }
    }
}

fn is_about_devices(intent: &Intent) -> bool {
    match &intent.action {
        Action::Create { kind, .. }
        | Action::Patch { kind, .. }
        | Action::UpdateStatus { kind, .. } => [kinds::RESOURCE_CLAIM, kinds::POD].contains(&kind),
        _ => false,
    }
}

/// Serializes an object, if it is of a kind that the simulated controllers modify.
fn value_of(object: &Object) -> Option<Value> {
    Some(match object {
        Object::Pod(pod) => object_value(&**pod),
        Object::Deployment(deployment) => object_value(&**deployment),
        Object::ReplicaSet(set) => object_value(&**set),
        Object::StatefulSet(set) => object_value(&**set),
        Object::DaemonSet(set) => object_value(&**set),
        Object::Job(job) => object_value(&**job),
        Object::ControllerRevision(revision) => object_value(&**revision),
        Object::PersistentVolume(volume) => object_value(&**volume),
        Object::PersistentVolumeClaim(claim) => object_value(&**claim),
        Object::ResourceClaim(claim) => object_value(&**claim),
        _ => return None,
    })
}
