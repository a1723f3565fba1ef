//! A pod's claims: which nodes reach their volumes, and what is asked of the volume controller before the pod can go.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use serde_json::json;
use trireme_model::kinds;
use trireme_model::volumes::SELECTED_NODE;

use super::SCHEDULER_NAME;
use super::cluster::Cluster;
use super::filter::Refusal;
use crate::intent::{Action, Intent, Subresource};
use crate::key::ObjectKey;
use crate::labels::selects;
use crate::pod::{is_finished, node_of};
use crate::storage::{
    bound_volume, can_make, candidates, claims_of, class_of, first_on, has_mode, is_for, reaches,
    requested, reserve, room, selected_node, size, waits_for_consumer,
};
use crate::view::View;

/// A claim that gets its volume when the pod has a node.
struct Waiting {
    claim: Arc<PersistentVolumeClaim>,
    class: Arc<StorageClass>,
    /// The node for which its volume is to be made, if that was said already.
    selected: Option<String>,
    /// Volumes that are there and would do, the best first.
    candidates: Vec<Arc<PersistentVolume>>,
    /// Where one can be made, if the driver says where it has room.
    room: Option<Vec<Arc<CSIStorageCapacity>>>,
}

impl Waiting {
    fn has_room(&self, node: &Node) -> bool {
        let Some(room) = &self.room else {
            return true;
        };
        let mut places = room.iter().filter_map(|room| room.node_topology.as_ref());
        places.any(|place| selects(place, &node.metadata))
    }
}

/// A claim that waits, and the volume that is there for it.
type Supply<'a> = (&'a Waiting, Option<&'a Arc<PersistentVolume>>);

/// What the claims of one pod ask of its node.
#[derive(Default)]
pub(super) struct Mounts {
    /// Why no node will do.
    pub obstacle: Option<Arc<str>>,
    bound: Vec<Arc<PersistentVolume>>,
    /// The smallest first, so that each leaves the larger volumes to those who need them; then by name, see [`missing`].
    waiting: Vec<Waiting>,
    /// A claim has its volume, and does not say so yet: the node would turn the pod away.
    unsettled: bool,
    /// A claim's volume is gone.
    lost: bool,
    in_use: bool,
    /// Nodes that cannot have as many volumes.
    full: BTreeSet<String>,
    /// Given to other pods' claims by the same plan.
    given: BTreeSet<String>,
}

/// Why a node's volumes will not do; several can hold at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Conflicts {
    out_of_reach: bool,
    nothing_to_bind: bool,
    no_room: bool,
    lost: bool,
}

impl Conflicts {
    /// Kubernetes' words.
    pub fn reasons(self) -> Vec<String> {
        let all = [
            (
                self.out_of_reach,
                "node(s) didn't match PersistentVolume's node affinity",
            ),
            (
                self.nothing_to_bind,
                "node(s) didn't find available persistent volumes to bind",
            ),
            (self.no_room, "node(s) did not have enough free storage"),
            (
                self.lost,
                "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
            ),
        ];
        let told = all.iter().filter(|(holds, _)| *holds);
        told.map(|(_, reason)| (*reason).to_owned()).collect()
    }
}

fn name(volume: &PersistentVolume) -> &str {
    volume.metadata.name.as_deref().unwrap_or_default()
}

fn phase_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

/// What keeps a pod from every node, in Kubernetes' words.
fn obstacle(view: &View, pod: &Pod) -> Option<String> {
    let mut immediate = false;
    for (key, ephemeral) in claims_of(pod) {
        let name = &key.name;
        let Some(claim) = view.claim(&key) else {
            return Some(match ephemeral {
                true => format!(
                    "waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"
                ),
                false => format!("persistentvolumeclaim {name:?} not found"),
            });
        };
        if phase_of(claim) == Some("Lost") {
            let volume = claim.spec.as_ref().and_then(|it| it.volume_name.as_deref());
            let volume = volume.unwrap_or_default();
            return Some(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
            ));
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Some(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        let mut owners = claim.metadata.owner_references.iter().flatten();
        if ephemeral && !owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref()) {
            let pod = ObjectKey::of(&pod.metadata);
            return Some(format!(
                "PVC {key} was not created for pod {pod} (pod is not owner)"
            ));
        }
        let waits = class_of(view, claim).is_some_and(|class| waits_for_consumer(class));
        immediate |= bound_volume(claim).is_none() && !waits;
    }
    immediate.then(|| "pod has unbound immediate PersistentVolumeClaims".to_owned())
}

impl Mounts {
    pub fn of(cluster: &Cluster<'_>, pod: &Pod) -> Mounts {
        let view = cluster.view;
        let mut mounts = Mounts {
            full: cluster.disks.full(view, pod),
            ..Mounts::default()
        };
        if claims_of(pod).next().is_none() {
            return mounts;
        }
        if let Some(obstacle) = obstacle(view, pod) {
            mounts.obstacle = Some(obstacle.into());
            return mounts;
        }
        mounts.given = cluster.volumes_given.clone();
        // Two volumes of a pod can be the same claim.
        let claims: BTreeSet<ObjectKey> = claims_of(pod).map(|(claim, _)| claim).collect();
        for key in claims {
            let Some(claim) = view.claim(&key) else {
                continue;
            };
            let mounts_it = |other: &&Arc<Pod>| {
                node_of(other).is_some()
                    && !is_finished(other)
                    && other.metadata.uid != pod.metadata.uid
            };
            if has_mode(claim, "ReadWriteOncePod") {
                mounts.in_use |= cluster.mounted.contains(&key)
                    || view.pods_mounting(&key).any(|other| mounts_it(&other));
            }
            if let Some(volume) = bound_volume(claim) {
                mounts.unsettled |= phase_of(claim) != Some("Bound");
                match view.volume(volume) {
                    Some(volume) => mounts.bound.push(volume.clone()),
                    None => mounts.lost = true,
                }
            } else if let Some(class) = class_of(view, claim) {
                mounts.waiting.push(Waiting {
                    claim: claim.clone(),
                    class: class.clone(),
                    selected: selected_node(claim)
                        .or_else(|| cluster.nodes_selected.get(&key).map(String::as_str))
                        .map(str::to_owned),
                    candidates: candidates(view, claim).into_iter().cloned().collect(),
                    room: room(view, class, claim),
                });
            }
        }
        mounts.waiting.sort_by_cached_key(|waiting| {
            let bytes = size(requested(&waiting.claim)).map(|size| size.nanos());
            (bytes, ObjectKey::of(&waiting.claim.metadata))
        });
        mounts
    }

    /// Whether they ask for anything.
    pub fn is_free(&self) -> bool {
        self.obstacle.is_none()
            && self.bound.is_empty()
            && self.waiting.is_empty()
            && self.full.is_empty()
            && !self.in_use
            && !self.lost
    }

    pub fn check(&self, node: &Node) -> Result<(), Refusal<'static>> {
        // Most pods have no claims: for theirs no node has to be looked at.
        if self.is_free() {
            return Ok(());
        }
        if self.in_use {
            return Err(Refusal::ClaimInUse);
        }
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if self.full.contains(name) {
            return Err(Refusal::TooManyVolumes);
        }
        let has_room = self
            .supply(node)
            .err()
            .map(|waiting| waiting.has_room(node));
        let conflicts = Conflicts {
            out_of_reach: !self.bound.iter().all(|volume| reaches(volume, node)),
            nothing_to_bind: has_room == Some(true),
            no_room: has_room == Some(false),
            lost: self.lost,
        };
        match conflicts == Conflicts::default() {
            true => Ok(()),
            false => Err(Refusal::Volumes(conflicts)),
        }
    }

    /// The volumes and claims that keep the pod from a node, for people.
    pub fn detail(&self, node: &Node) -> String {
        let away = self.bound.iter().filter(|volume| !reaches(volume, node));
        let mut details: Vec<String> = away
            .map(|volume| format!("volume {} is not within its reach", name(volume)))
            .collect();
        if let Err(waiting) = self.supply(node) {
            let claim = ObjectKey::of(&waiting.claim.metadata);
            details.push(match waiting.selected.as_deref() {
                Some(other) if node.metadata.name.as_deref() != Some(other) => {
                    format!("the volume of claim {claim} is made for {other}")
                }
                _ if !waiting.has_room(node) => {
                    let driver = &waiting.class.provisioner;
                    format!("{driver} has no room here for the volume of claim {claim}")
                }
                _ => format!("claim {claim} finds no volume here, and none can be made"),
            });
        }
        details.join("; ")
    }

    /// For each claim that waits, the volume that it would get on a node, nothing where one would be made. Otherwise the
    /// claim that would get none.
    fn supply(&self, node: &Node) -> Result<Vec<Supply<'_>>, &Waiting> {
        // Most pods wait for nothing; the set is copied for those alone that do.
        if self.waiting.is_empty() {
            return Ok(Vec::new());
        }
        let mut given = self.given.clone();
        let mut supply = Vec::with_capacity(self.waiting.len());
        for waiting in &self.waiting {
            let selected = waiting.selected.as_deref();
            // The controller is making the volume for that node.
            if selected.is_some_and(|selected| node.metadata.name.as_deref() != Some(selected)) {
                return Err(waiting);
            }
            let reserved = waiting
                .candidates
                .first()
                .is_some_and(|volume| is_for(volume, &waiting.claim));
            let found = match selected {
                Some(_) if !reserved => None,
                _ => first_on(&waiting.candidates, node, &given),
            };
            match found {
                Some(volume) => drop(given.insert(name(volume).to_owned())),
                None if reserved
                    || !can_make(&waiting.class, &waiting.claim, node)
                    || selected.is_none() && !waiting.has_room(node) =>
                {
                    return Err(waiting);
                }
                None => {}
            }
            supply.push((waiting, found));
        }
        Ok(supply)
    }
}

/// What has to be written before a pod can be bound to a node, so that its claims get their volumes there; empty where
/// that was done and the controller is not ready yet. `None`: all claims are bound.
pub(super) fn missing(cluster: &mut Cluster<'_>, pod: &Pod, node: usize) -> Option<Vec<Intent>> {
    let mounts = Mounts::of(cluster, pod);
    if mounts.waiting.is_empty() && !mounts.unsettled {
        return None;
    }
    let node = cluster.nodes[node].node;
    let node_name = node.metadata.name.as_deref().unwrap_or_default();
    let mut intents = Vec::new();
    for (waiting, volume) in mounts.supply(node).unwrap_or_default() {
        let claim = &waiting.claim.metadata;
        match volume {
            Some(volume) if is_for(volume, &waiting.claim) => {}
            Some(volume) => {
                cluster.volumes_given.insert(name(volume).to_owned());
                intents.push(Intent::new(
                    SCHEDULER_NAME,
                    format!("its pod goes to {node_name}, which reaches the volume"),
                    reserve(volume, &waiting.claim),
                ));
            }
            None if waiting.selected.is_some() => {}
            None => {
                let key = ObjectKey::of(claim);
                cluster.nodes_selected.insert(key, node_name.to_owned());
                intents.push(Intent::new(
                    SCHEDULER_NAME,
                    format!("its pod goes to {node_name}"),
                    Action::Patch {
                        kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
                        namespace: claim.namespace.clone().unwrap_or_default(),
                        name: claim.name.clone().unwrap_or_default(),
                        subresource: Subresource::Main,
                        patch: json!({"metadata": {
                            "uid": claim.uid,
                            "resourceVersion": claim.resource_version,
                            "annotations": {SELECTED_NODE: node_name},
                        }}),
                    },
                ));
            }
        }
    }
    // One after the other: whoever decides on a stale view fails at the first claim that has a node already, and cannot
    // send the next one elsewhere.
    for (wave, intent) in (0..).zip(&mut intents) {
        intent.wave = wave;
    }
    Some(intents)
}
