//! What would become of workloads that are not there yet, for `trireme explain --what-if`.
//!
//! The controllers that make pods and volumes run on a view of their own, and the scheduler after them, until nobody wants
//! anything more: so a StatefulSet comes one by one, and a changed Deployment replaces its pods within its bounds. A pod that
//! has a node serves at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::Serialize;
use serde_json::Value;
use trireme_model::kinds::{self, Kind};
use trireme_model::status::Status;
use trireme_model::{defaults, meta, patch, strategy};

use super::explain::{Explanation, explain};
use super::queue;
use super::round::{Answer, Round};
use crate::control::{Configuration, Controller, controllers, object_value};
use crate::devices::used_by;
use crate::intent::{Action, Intent, Plan};
use crate::key::ObjectKey;
use crate::pod::{is_active, node_of};
use crate::view::{Change, Object, Transition, View, ViewError, controller_of};

/// Looks of controllers at an object. A pod takes about three, and a cluster has some ten thousand of them: who needs more
/// would never end.
const MAX_LOOKS: usize = 100_000;

/// Equal rehearsals have equal results.
const SEED: u64 = 0;

/// The kinds that have pods, or are one, with the controllers that see to them.
fn cast() -> [(&'static Kind, &'static str); 9] {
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

/// What would become of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outlook {
    pub kind: String,
    /// `namespace/name`.
    pub object: String,
    /// All its pods in the end, also those that it has today.
    pub pods: Vec<Prospect>,
    /// Why the first of them that waits does so.
    pub obstacle: Option<Explanation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Prospect {
    /// `namespace/name`.
    pub pod: String,
    pub node: Option<String>,
    /// Pods that would have to go for it.
    pub in_place_of: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum RehearsalError {
    #[error(transparent)]
    View(#[from] ViewError),
    #[error(transparent)]
    Patch(#[from] Status),
    #[error("the controllers did not come to an end with it")]
    Restless,
}

/// Whether objects of the kind have an [`Outlook`].
pub fn has_pods(kind: &Kind) -> bool {
    let mut cast = cast().into_iter();
    !matters(kind) && cast.any(|(known, _)| known == kind)
}

/// Whether objects of the kind matter to where pods go, though they have none.
pub fn matters(kind: &Kind) -> bool {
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

/// Adds objects to a view, or changes those of their names, and follows what becomes of them. They are complete but for what
/// the model fills in; `admit` does to a new pod what else the API would.
pub fn rehearse(
    view: View,
    objects: Vec<(Kind, Value)>,
    admit: &dyn Fn(&mut Value),
) -> Result<Vec<Outlook>, RehearsalError> {
    let cast = cast();
    let mut company = controllers(&Configuration::default());
    company.retain(|it| cast.iter().any(|(_, name)| *name == it.name()));
    let mut rehearsal = Rehearsal {
        view,
        company,
        admit,
        origins: BTreeMap::new(),
        due: BTreeSet::new(),
        departures: BTreeMap::new(),
        made: 0,
        looks: 0,
    };
    let mut wanted = Vec::new();
    for (number, (kind, object)) in objects.into_iter().enumerate() {
        let key = ObjectKey::new(meta::namespace(&object), meta::name(&object));
        rehearsal.apply(&kind, &key, object, number)?;
        wanted.push((kind, key));
    }
    loop {
        rehearsal.settle()?;
        if !rehearsal.place()? {
            break;
        }
    }
    let outlooks = wanted.into_iter().enumerate();
    let outlooks = outlooks.filter(|(_, (kind, _))| has_pods(kind));
    Ok(outlooks
        .map(|(number, (kind, key))| rehearsal.outlook(number, &kind, &key))
        .collect())
}

/// A pod that gets a node.
struct Place {
    pod: ObjectKey,
    node: String,
    /// What its claims need first.
    wanted: Vec<Intent>,
    /// Who has to go for it.
    victims: Vec<ObjectKey>,
}

struct Rehearsal<'a> {
    view: View,
    company: Vec<Box<dyn Controller>>,
    admit: &'a dyn Fn(&mut Value),
    /// By uid: from which of the given objects it comes.
    origins: BTreeMap<String, usize>,
    /// Controllers, by their position, and the keys they have to look at.
    due: BTreeSet<(usize, ObjectKey)>,
    /// Who had to go for a pod.
    departures: BTreeMap<ObjectKey, Vec<String>>,
    made: usize,
    looks: usize,
}

impl Rehearsal<'_> {
    /// As `kubectl apply` would, or `kubectl replace --force` where nothing can be changed.
    fn apply(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        mut object: Value,
        origin: usize,
    ) -> Result<(), RehearsalError> {
        let known = self.view.get(kind, key);
        let stays = ![kinds::POD, kinds::JOB].contains(&kind);
        match known.as_ref().and_then(value_of).filter(|_| stays) {
            None => {
                if let Some(known) = known {
                    self.take_away(&known)?;
                }
                self.create(kind, object, Some(origin))
            }
            Some(known) => {
                defaults::apply(kind, &mut object);
                strategy::prepare_update(kind, &mut object, &known);
                self.origins.insert(meta::uid(&known).to_owned(), origin);
                self.change(kind, Change::Upsert(object))
            }
        }
    }

    /// With its pods, if it has some.
    fn take_away(&mut self, object: &Object) -> Result<(), RehearsalError> {
        let uid = object.metadata().uid.as_deref().unwrap_or_default();
        let pods = self.view.dependents_of(uid);
        let pods: Vec<Object> = pods.filter(|it| it.pod().is_some()).collect();
        for gone in pods.iter().chain([object]) {
            self.change(gone.kind(), Change::Delete(gone.key()))?;
        }
        Ok(())
    }

    fn create(
        &mut self,
        kind: &Kind,
        mut object: Value,
        origin: Option<usize>,
    ) -> Result<(), RehearsalError> {
        self.made += 1;
        let uid = format!("what-if-{}", self.made);
        defaults::apply(kind, &mut object);
        strategy::prepare_create(kind, &mut object, &uid, self.view.now());
        if kind == kinds::POD {
            (self.admit)(&mut object);
        }
        self.origins.extend(origin.map(|origin| (uid, origin)));
        self.change(kind, Change::Upsert(object))
    }

    fn change(&mut self, kind: &Kind, change: Change) -> Result<(), RehearsalError> {
        let transition = self.view.update(kind, change)?;
        self.follow(kind, &transition);
        Ok(())
    }

    fn follow(&mut self, kind: &Kind, transition: &Transition) {
        let (before, after) = (transition.before.as_ref(), transition.after.as_ref());
        for (number, controller) in self.company.iter().enumerate() {
            let keys = controller.enqueue(&self.view, kind, before, after);
            self.due.extend(keys.into_iter().map(|key| (number, key)));
        }
    }

    /// The given object from which another one comes: itself, its controller, or that one's.
    fn origin(&self, metadata: &ObjectMeta) -> Option<usize> {
        let of = |uid: &str| self.origins.get(uid).copied();
        of(metadata.uid.as_deref()?).or_else(|| {
            let owner = controller_of(metadata)?;
            of(&owner.uid).or_else(|| {
                let owner = self.view.by_uid(&owner.uid)?;
                of(&controller_of(owner.metadata())?.uid)
            })
        })
    }

    /// Lets the controllers do what follows from the given objects. What the cluster does of itself is left out.
    fn settle(&mut self) -> Result<(), RehearsalError> {
        let cast = cast();
        while let Some((number, key)) = self.due.pop_first() {
            let name = self.company[number].name();
            let Some(&(kind, _)) = cast.iter().find(|(_, known)| *known == name) else {
                continue;
            };
            // The binder has keys of both kinds.
            let kind = match key.namespace.is_empty() {
                true => kinds::PERSISTENT_VOLUME,
                false => kind,
            };
            let object = self.view.get(kind, &key);
            let origin = object.and_then(|object| self.origin(object.metadata()));
            // Whose pod was replaced or had to go, its devices are free.
            if origin.is_none() && kind != kinds::RESOURCE_CLAIM {
                continue;
            }
            self.count_look()?;
            // Each look draws other names.
            let seed = SEED + self.looks as u64;
            let plan = self.company[number].reconcile(&self.view, &key, seed);
            for intent in plan.intents {
                self.carry_out(intent.action, origin)?;
            }
        }
        Ok(())
    }

    fn count_look(&mut self) -> Result<(), RehearsalError> {
        self.looks += 1;
        if self.looks > MAX_LOOKS {
            return Err(RehearsalError::Restless);
        }
        Ok(())
    }

    fn carry_out(&mut self, action: Action, origin: Option<usize>) -> Result<(), RehearsalError> {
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
                let known = self.view.get(&kind, &ObjectKey::new(namespace, name));
                let Some(known) = known.as_ref().and_then(value_of) else {
                    return Ok(());
                };
                let patched = patch::merge(&known, &patch)?;
                self.change(&kind, Change::Upsert(patched))
            }
            Action::Delete {
                kind,
                namespace,
                name,
                ..
            } => self.change(&kind, Change::Delete(ObjectKey::new(namespace, name))),
            // Of namespaces, secrets and certificates, which no pod's place depends on; the scheduler's own is `run`.
            Action::Bind { .. }
            | Action::FinalizeNamespace { .. }
            | Action::FinalizeDefinition { .. }
            | Action::FillToken { .. }
            | Action::Certify { .. }
            | Action::Record => Ok(()),
        }
    }

    /// One plan of the scheduler.
    fn places(&self) -> Vec<Place> {
        let mut round = Round::new(&self.view, SEED);
        let mut places = Vec::new();
        let turns = queue(&self.view, &mut Plan::default());
        let answers = turns.iter().flat_map(|turn| round.take(turn));
        for (pod, answer) in answers {
            let (node, wanted, victims) = match answer {
                Answer::Goes { node, wanted } => (node, wanted.unwrap_or_default(), Vec::new()),
                Answer::Follows { node, victims, .. } => (node, Vec::new(), victims),
                Answer::Waits(_) => continue,
            };
            let victims = victims.iter().map(|victim| ObjectKey::of(&victim.metadata));
            places.push(Place {
                pod: ObjectKey::of(&pod.metadata),
                node: node.to_owned(),
                wanted,
                victims: victims.collect(),
            });
        }
        places
    }

    /// Whether a pod got a node.
    fn place(&mut self) -> Result<bool, RehearsalError> {
        let places = self.places();
        let any = !places.is_empty();
        for place in places {
            // Devices count as given when their claims say so, which takes a plan or two.
            let has_claims = self
                .view
                .pod(&place.pod)
                .is_some_and(|pod| used_by(pod).next().is_some());
            let comes_again = has_claims && !place.victims.is_empty()
                || place.wanted.iter().any(is_about_devices);
            for intent in place.wanted {
                self.carry_out(intent.action, None)?;
            }
            for victim in place.victims {
                let gone = self.departures.entry(place.pod.clone()).or_default();
                gone.push(victim.to_string());
                self.change(kinds::POD, Change::Delete(victim))?;
            }
            match comes_again {
                true => self.count_look()?,
                false => self.run(&place.pod, place.node),
            }
        }
        Ok(any)
    }

    /// The pod has a node, and serves.
    fn run(&mut self, key: &ObjectKey, node: String) {
        let Some(pod) = self.view.pod(key) else {
            return;
        };
        let mut pod = Pod::clone(pod);
        pod.spec.get_or_insert_default().node_name = Some(node);
        let status = pod.status.get_or_insert_default();
        status.phase = Some("Running".to_owned());
        status.conditions = Some(vec![PodCondition {
            type_: "Ready".to_owned(),
            status: "True".to_owned(),
            // For as long as anybody may ask for.
            last_transition_time: Some(Time(Timestamp::UNIX_EPOCH)),
            ..PodCondition::default()
        }]);
        let transition = self.view.upsert(Object::Pod(Arc::new(pod)));
        self.follow(kinds::POD, &transition);
    }

    fn outlook(&self, number: usize, kind: &Kind, key: &ObjectKey) -> Outlook {
        let own = |pod: &&Arc<Pod>| is_active(pod) && self.origin(&pod.metadata) == Some(number);
        let pods: Vec<&Arc<Pod>> = self.view.pods().filter(own).collect();
        let waiting = pods.iter().find(|pod| node_of(pod).is_none());
        let obstacle = waiting.and_then(|pod| explain(&self.view, &ObjectKey::of(&pod.metadata)));
        let prospects = pods.iter().map(|pod| {
            let key = ObjectKey::of(&pod.metadata);
            Prospect {
                node: node_of(pod).map(str::to_owned),
                in_place_of: self.departures.get(&key).cloned().unwrap_or_default(),
                pod: key.to_string(),
            }
        });
        Outlook {
            kind: kind.kind().to_owned(),
            object: key.to_string(),
            pods: prospects.collect(),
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

/// An object as the API has it, of the kinds that controllers change here.
fn value_of(object: &Object) -> Option<Value> {
    Some(match object {
        Object::Pod(it) => object_value(&**it),
        Object::Deployment(it) => object_value(&**it),
        Object::ReplicaSet(it) => object_value(&**it),
        Object::StatefulSet(it) => object_value(&**it),
        Object::DaemonSet(it) => object_value(&**it),
        Object::Job(it) => object_value(&**it),
        Object::ControllerRevision(it) => object_value(&**it),
        Object::PersistentVolume(it) => object_value(&**it),
        Object::PersistentVolumeClaim(it) => object_value(&**it),
        Object::ResourceClaim(it) => object_value(&**it),
        _ => return None,
    })
}
