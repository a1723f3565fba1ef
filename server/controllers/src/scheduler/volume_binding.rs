//! The `VolumeBinding` plugin: finds the nodes that can access a pod's volumes, and the writes that bind its PVCs
//! before the pod is bound.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use serde_json::json;
use trireme_model::kinds;
use trireme_model::volumes::SELECTED_NODE;
use trireme_reconcile::{Action, Intent, ObjectKey, Subresource};

use super::cluster::Cluster;
use super::rejection::{Conflicts, Rejection};
use super::{SCHEDULER_NAME, volume_zone};
use crate::labels::selects;
use crate::local_path::Provisioner;
use crate::pod::{Pod, is_finished, node_of};
use crate::references::claims_of;
use crate::storage::{
    bound_volume, can_provision, candidates, class_of, first_accessible, has_mode,
    is_accessible_from, is_reserved_for_claim, requested, reserve, selected_node, size,
    sufficient_capacities, waits_for_consumer,
};
use crate::view::View;

/// An unbound PVC with `WaitForFirstConsumer` binding.
struct UnboundClaim {
    /// `None` unless the class has the built-in provisioner.
    built_in: Option<Provisioner>,
    claim: Arc<PersistentVolumeClaim>,
    class: Arc<StorageClass>,
    /// The node already selected for provisioning, if any.
    selected: Option<String>,
    /// Existing PVs that match the PVC, best first.
    candidates: Vec<Arc<PersistentVolume>>,
    /// The CSIStorageCapacity objects that report enough space for this PVC, or `None` if the CSI driver does not
    /// report capacity.
    capacities: Option<Vec<Arc<CSIStorageCapacity>>>,
}

impl UnboundClaim {
    fn has_capacity(&self, node: &Node) -> bool {
        let Some(capacity) = &self.capacities else {
            return true;
        };
        let mut topologies = capacity
            .iter()
            .filter_map(|capacity| capacity.node_topology.as_ref());
        topologies.any(|topology| selects(topology, node.metadata.labels.as_ref()))
    }
}

/// An unbound PVC and the existing PV assigned to it. The PV is `None` if a new volume must be provisioned.
type Assignment<'a> = (&'a UnboundClaim, Option<&'a Arc<PersistentVolume>>);

/// The volume scheduling state of one pod.
#[derive(Default)]
pub(super) struct PodVolumes {
    /// A PVC error that rules out every node.
    pub claim_error: Option<Arc<str>>,
    bound: Vec<Arc<PersistentVolume>>,
    /// The unbound PVCs, sorted by size and then by name. The smallest PVC is assigned first, so that larger PVs remain
    /// for larger PVCs. See also [`pre_bind`].
    unbound: Vec<UnboundClaim>,
    /// True if a PVC has a PV but the PVC's phase is not `Bound` yet. The node would reject the pod if the pod were
    /// bound now.
    binding_in_progress: bool,
    /// True if a PVC is bound to a PV that does not exist.
    lost: bool,
    /// The pod's `ReadWriteOncePod` PVCs.
    exclusive_claims: BTreeSet<ObjectKey>,
    /// How often other pods use one of `exclusive_claims`.
    exclusive_uses: i32,
    /// The nodes on which the pod's volumes would exceed a CSI driver's maximum number of volumes.
    nodes_over_limit: BTreeSet<String>,
    /// The names of the PVs that the current scheduling pass has already assigned to the PVCs of other pods.
    assigned: BTreeSet<String>,
}

fn name(volume: &PersistentVolume) -> &str {
    volume.metadata.name.as_deref().unwrap_or_default()
}

fn phase_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

/// Returns the PVC error that rules out every node, if any, worded as in kube-scheduler.
fn find_claim_error(view: &View, pod: &Pod) -> Option<String> {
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
            let volume = claim
                .spec
                .as_ref()
                .and_then(|spec| spec.volume_name.as_deref());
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

impl PodVolumes {
    pub fn of(cluster: &Cluster<'_>, pod: &Pod) -> PodVolumes {
        let view = cluster.view;
        let mut pod_volumes = PodVolumes {
            nodes_over_limit: cluster.volume_limits.nodes_over_limit(view, pod),
            ..PodVolumes::default()
        };
        if claims_of(pod).next().is_none() {
            return pod_volumes;
        }

        if let Some(error) = find_claim_error(view, pod) {
            pod_volumes.claim_error = Some(error.into());
            return pod_volumes;
        }
        pod_volumes.assigned = cluster.assigned_volumes.clone();

        // Deduplicate, because two volumes of a pod can use the same PVC.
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
                pod_volumes.exclusive_uses += i32::from(cluster.mounted.contains(&key))
                    + view.pods_mounting(&key).filter(mounts_it).count() as i32;
                pod_volumes.exclusive_claims.insert(key.clone());
            }

            if let Some(volume) = bound_volume(claim) {
                pod_volumes.binding_in_progress |= phase_of(claim) != Some("Bound");
                match view.volume(volume) {
                    Some(volume) => pod_volumes.bound.push(volume.clone()),
                    None => pod_volumes.lost = true,
                }
            } else if let Some(class) = class_of(view, claim) {
                pod_volumes.unbound.push(UnboundClaim {
                    claim: claim.clone(),
                    class: class.clone(),
                    selected: selected_node(claim)
                        .or_else(|| cluster.selected_nodes.get(&key).map(String::as_str))
                        .map(str::to_owned),
                    candidates: candidates(view, claim).into_iter().cloned().collect(),
                    built_in: Provisioner::of(view, class),
                    capacities: sufficient_capacities(view, class, claim),
                });
            }
        }

        pod_volumes.unbound.sort_by_cached_key(|unbound| {
            let bytes = size(requested(&unbound.claim)).map(|size| size.nanos());
            (bytes, ObjectKey::of(&unbound.claim.metadata))
        });
        pod_volumes
    }

    /// Accounts for the removal (`by` is -1) or return (1) of another pod during preemption.
    pub fn adjust(&mut self, other: &Pod, by: i32) {
        let shared = self
            .exclusive_claims
            .iter()
            .filter(|key| claims_of(other).any(|(claim, _)| claim == **key));
        self.exclusive_uses += by * shared.count() as i32;
    }

    /// Returns true if the pod's volumes do not restrict its placement.
    pub fn is_unconstrained(&self) -> bool {
        self.claim_error.is_none()
            && self.bound.is_empty()
            && self.unbound.is_empty()
            && self.nodes_over_limit.is_empty()
            && self.exclusive_uses == 0
            && !self.lost
    }

    pub fn check(&self, node: &Node) -> Result<(), Rejection<'static>> {
        // Fast path: most pods have no PVCs.
        if self.is_unconstrained() {
            return Ok(());
        }
        if self.exclusive_uses > 0 {
            return Err(Rejection::ClaimInUse);
        }
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if self.nodes_over_limit.contains(name) {
            return Err(Rejection::TooManyVolumes);
        }
        let has_capacity = self
            .assign(node)
            .err()
            .map(|unbound| unbound.has_capacity(node));
        let conflicts = Conflicts {
            node_affinity: !self
                .bound
                .iter()
                .all(|volume| is_accessible_from(volume, node)),
            nothing_to_bind: has_capacity == Some(true),
            no_capacity: has_capacity == Some(false),
            lost: self.lost,
        };
        if conflicts != Conflicts::default() {
            return Err(Rejection::Volumes(conflicts));
        }
        match self
            .bound
            .iter()
            .all(|volume| volume_zone::matches(volume, node))
        {
            true => Ok(()),
            false => Err(Rejection::VolumeZone),
        }
    }

    /// Describes the PVs and PVCs that prevent the pod from running on a node.
    pub fn detail(&self, node: &Node) -> String {
        let inaccessible = self
            .bound
            .iter()
            .filter(|volume| !is_accessible_from(volume, node));
        let mut details: Vec<String> = inaccessible
            .map(|volume| format!("volume {} is not accessible from this node", name(volume)))
            .collect();
        if let Err(unbound) = self.assign(node) {
            let claim = ObjectKey::of(&unbound.claim.metadata);
            details.push(match unbound.selected.as_deref() {
                Some(other) if node.metadata.name.as_deref() != Some(other) => {
                    format!("the volume for claim {claim} is being provisioned on node {other}")
                }
                _ if !unbound.has_capacity(node) => {
                    let driver = &unbound.class.provisioner;
                    format!("{driver} has insufficient capacity on this node for claim {claim}")
                }
                _ => {
                    format!("no volume for claim {claim} exists or can be provisioned on this node")
                }
            });
        }
        details.join("; ")
    }

    /// Assigns each unbound PVC an existing PV on the node, or `None` if a new volume can be provisioned there. If
    /// neither is possible for some PVC, returns the first such PVC as the error.
    fn assign(&self, node: &Node) -> Result<Vec<Assignment<'_>>, &UnboundClaim> {
        // Most pods have no unbound PVCs. Return early for them, to avoid cloning the set of already assigned PVs.
        if self.unbound.is_empty() {
            return Ok(Vec::new());
        }
        let mut assigned = self.assigned.clone();
        let mut assignments = Vec::with_capacity(self.unbound.len());
        for unbound in &self.unbound {
            let selected = unbound.selected.as_deref();
            // Reject this node if the PVC's volume is already being provisioned for a different node.
            if selected.is_some_and(|selected| node.metadata.name.as_deref() != Some(selected)) {
                return Err(unbound);
            }

            let reserved = unbound
                .candidates
                .first()
                .is_some_and(|volume| is_reserved_for_claim(volume, &unbound.claim));
            let found = match selected {
                Some(_) if !reserved => None,
                _ => first_accessible(&unbound.candidates, node, &assigned),
            };
            match found {
                Some(volume) => drop(assigned.insert(name(volume).to_owned())),
                None if reserved
                    || !can_provision(
                        &unbound.class,
                        unbound.built_in.as_ref(),
                        &unbound.claim,
                        node,
                    )
                    || selected.is_none() && !unbound.has_capacity(node) =>
                {
                    return Err(unbound);
                }
                None => {}
            }
            assignments.push((unbound, found));
        }
        Ok(assignments)
    }
}

/// Returns the writes that bind the pod's PVCs to volumes on a node. These writes must happen before the pod is bound.
/// The list is empty if the writes were already made but the PV controller has not completed the binding. Returns
/// `None` if all PVCs are bound.
pub(super) fn pre_bind(cluster: &mut Cluster<'_>, pod: &Pod, node: usize) -> Option<Vec<Intent>> {
    let pod_volumes = PodVolumes::of(cluster, pod);
    if pod_volumes.unbound.is_empty() && !pod_volumes.binding_in_progress {
        return None;
    }
    let node = cluster.nodes[node].node;
    let node_name = node.metadata.name.as_deref().unwrap_or_default();
    let mut intents = Vec::new();
    for (unbound, volume) in pod_volumes.assign(node).unwrap_or_default() {
        let claim = &unbound.claim.metadata;
        match volume {
            Some(volume) if is_reserved_for_claim(volume, &unbound.claim) => {}
            Some(volume) => {
                cluster.assigned_volumes.insert(name(volume).to_owned());
                intents.push(Intent::new(
                    SCHEDULER_NAME,
                    format!("the PVC's pod is being scheduled to node {node_name}, which can access the PV"),
                    reserve(volume, &unbound.claim),
                ));
            }
            None if unbound.selected.is_some() => {}
            None => {
                let key = ObjectKey::of(claim);
                cluster.selected_nodes.insert(key, node_name.to_owned());
                intents.push(Intent::new(
                    SCHEDULER_NAME,
                    format!("the PVC's pod is being scheduled to node {node_name}"),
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

    // Give each write its own stage (wave), so that the writes run one after another. A scheduler with a stale cache
    // then fails at the first PVC that is already assigned to a node, and stops before it can assign the pod's next PVC
    // to a different node.
    for (wave, intent) in (0..).zip(&mut intents) {
        intent.wave = wave;
    }
    Some(intents)
}
