//! PVC, PV and StorageClass helpers shared by the scheduler and the controllers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim,
};
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use trireme_model::kinds::{self, DEFAULT_CLASS_ANNOTATIONS};
use trireme_model::quantity::Quantity;
use trireme_model::volumes::SELECTED_NODE;
use trireme_reconcile::{Action, ObjectKey, Subresource};

use crate::labels::selects;
use crate::local_path::Provisioner;
use crate::node_affinity::term_matches;
use crate::planted::{self, Bug};
use crate::references::claim_of_volume;
use crate::view::View;

/// Legacy annotation that predates `storageClassName`.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// PVC annotation that marks binding as complete.
pub(crate) const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation on a PVC or PV that was bound by the controller rather than pre-bound by a user.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner name of classes whose volumes are created manually.
pub(crate) const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Returns true if the PV is reserved for this PVC. A `claimRef` without a UID matches any PVC of that name.
pub(crate) fn is_reserved_for_claim(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> bool {
    claim_of_volume(volume).is_some_and(|key| key == ObjectKey::of(&claim.metadata))
        && (reserved_uid(volume).is_none_or(|uid| claim.metadata.uid.as_deref() == Some(uid))
            || planted::is_on(Bug::ClaimUidIgnored))
}

pub(crate) fn reserved_uid(volume: &PersistentVolume) -> Option<&str> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    claim.uid.as_deref().filter(|uid| !uid.is_empty())
}

/// Returns the PV's CSI source, if it is a CSI volume.
pub(crate) fn csi_source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// Returns the CSIStorageCapacity objects that report enough space for the PVC. Returns `None` if the StorageClass's
/// CSI driver does not report capacity.
pub(crate) fn sufficient_capacities(
    view: &View,
    class: &StorageClass,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<Arc<CSIStorageCapacity>>> {
    let driver = view.csi_driver(&class.provisioner)?;
    if driver.spec.storage_capacity != Some(true) {
        return None;
    }
    let name = class.metadata.name.as_deref();
    let requested_size = size(requested(claim));
    let all = view.objects.csi_storage_capacities.values();
    let is_sufficient = |capacity: &&Arc<CSIStorageCapacity>| {
        let largest = capacity.maximum_volume_size.as_ref();
        let size = largest.or(capacity.capacity.as_ref());
        let size = size.and_then(|size| Quantity::parse(&size.0).ok());
        Some(&*capacity.storage_class_name) == name && size.is_some() && size >= requested_size
    };
    Some(all.filter(is_sufficient).cloned().collect())
}

/// Returns the PVC's storage class name. An empty name requests a PV without a class.
pub(crate) fn class_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    let from_spec = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&claim.metadata, CLASS_ANNOTATION).or(from_spec)
}

fn class_of_volume(volume: &PersistentVolume) -> &str {
    let from_spec = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&volume.metadata, CLASS_ANNOTATION)
        .or(from_spec)
        .unwrap_or_default()
}

/// Returns the default StorageClass. If there are several, the newest wins, as in Kubernetes.
pub(crate) fn default_class(view: &View) -> Option<&str> {
    let classes = view.objects.storage_classes.values();
    let is_default = |class: &&Arc<StorageClass>| {
        let mut marks = DEFAULT_CLASS_ANNOTATIONS.iter();
        marks.any(|mark| annotation(&class.metadata, mark) == Some("true"))
    };
    let default = classes.filter(is_default).max_by(|one, other| {
        let created = |class: &StorageClass| class.metadata.creation_timestamp.clone();
        let by_name = || other.metadata.name.cmp(&one.metadata.name);
        created(one).cmp(&created(other)).then_with(by_name)
    });
    default?.metadata.name.as_deref()
}

pub(crate) fn class_of<'a>(
    view: &'a View,
    claim: &PersistentVolumeClaim,
) -> Option<&'a Arc<StorageClass>> {
    view.storage_class(class_name(claim)?)
}

/// Returns true if the class delays binding until a pod needs the PVC, so that the volume does not constrain the pod's
/// placement.
pub(crate) fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Returns the name of the PVC's PV once binding is complete.
pub(crate) fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    let name = claim.spec.as_ref()?.volume_name.as_deref()?;
    let bound = !name.is_empty() && annotation(&claim.metadata, BIND_COMPLETED).is_some();
    bound.then_some(name)
}

/// Returns the node that the scheduler selected for provisioning the PVC's volume.
pub(crate) fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, SELECTED_NODE).filter(|node| !node.is_empty())
}

pub(crate) fn has_mode(claim: &PersistentVolumeClaim, mode: &str) -> bool {
    let spec = claim.spec.as_ref();
    let modes = spec.and_then(|spec| spec.access_modes.as_ref());
    modes.is_some_and(|modes| modes.iter().any(|value| value == mode))
}

type Amounts = BTreeMap<String, Amount>;

/// Returns the `storage` quantity of a resource list, if present.
pub(crate) fn size(amounts: Option<&Amounts>) -> Option<Quantity> {
    Quantity::parse(&amounts?.get("storage")?.0).ok()
}

pub(crate) fn requested(claim: &PersistentVolumeClaim) -> Option<&Amounts> {
    let resources = claim.spec.as_ref()?.resources.as_ref()?;
    resources.requests.as_ref()
}

pub(crate) fn capacity(volume: &PersistentVolume) -> Option<&Amounts> {
    volume.spec.as_ref()?.capacity.as_ref()
}

/// Returns true if the node matches the PV's node affinity.
pub(crate) fn is_accessible_from(volume: &PersistentVolume, node: &Node) -> bool {
    let affinity = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|required| {
        let mut terms = required.node_selector_terms.iter();
        terms.any(|term| term_matches(term, node))
    })
}

/// Checks that the PV has the size, VolumeAttributesClass, volume mode and access modes that the PVC needs. The errors
/// are worded as in Kubernetes.
fn fits(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), &'static str> {
    let Some((volume_spec, claim_spec)) = volume.spec.as_ref().zip(claim.spec.as_ref()) else {
        return Err("the volume or the claim has no spec");
    };
    if size(capacity(volume)) < size(requested(claim)) {
        return Err("requested PV is too small");
    }
    let offered_class = volume_spec.volume_attributes_class_name.as_deref();
    let requested_class = claim_spec.volume_attributes_class_name.as_deref();
    if offered_class.unwrap_or_default() != requested_class.unwrap_or_default() {
        return Err("volumeAttributesClassName does not match");
    }
    let mode = |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    if mode(&volume_spec.volume_mode) != mode(&claim_spec.volume_mode) {
        return Err("incompatible volumeMode");
    }
    let offered = volume_spec.access_modes.as_deref().unwrap_or_default();
    let mut modes = claim_spec.access_modes.iter().flatten();
    if !modes.all(|mode| offered.contains(mode)) {
        return Err("incompatible accessMode");
    }
    Ok(())
}

/// Checks that a PV can be bound to a PVC. In addition to the checks of [`fits`], their storage classes must match.
pub(crate) fn satisfies(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<(), &'static str> {
    fits(volume, claim)?;
    if class_of_volume(volume) != class_name(claim).unwrap_or_default() {
        return Err("storageClassName does not match");
    }
    Ok(())
}

/// Returns the PVs that could be bound to a PVC, best first. A PV that is reserved for the PVC is the only candidate.
/// Otherwise the available PVs are sorted by fewest access modes and then by size.
pub(crate) fn candidates<'a>(
    view: &'a View,
    claim: &PersistentVolumeClaim,
) -> Vec<&'a Arc<PersistentVolume>> {
    // First look for a PV whose `claimRef` already reserves it for this PVC. The storage class of such a PV does not
    // have to match.
    let reserved = view
        .volumes_for(&ObjectKey::of(&claim.metadata))
        .filter(|volume| volume.metadata.deletion_timestamp.is_none())
        .find(|volume| is_reserved_for_claim(volume, claim) && fits(volume, claim).is_ok());
    if let Some(volume) = reserved {
        return vec![volume];
    }

    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let is_free = |volume: &&Arc<PersistentVolume>| {
        let phase = volume
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        let unclaimed = volume
            .spec
            .as_ref()
            .is_some_and(|spec| spec.claim_ref.is_none());
        unclaimed && phase == Some("Available") && volume.metadata.deletion_timestamp.is_none()
    };
    let mut found: Vec<&Arc<PersistentVolume>> = view
        .objects
        .persistent_volumes
        .values()
        .filter(is_free)
        .filter(|volume| satisfies(volume, claim).is_ok())
        .filter(|volume| {
            selector.is_none_or(|selector| selects(selector, volume.metadata.labels.as_ref()))
        })
        .collect();
    found.sort_by_key(|volume| {
        let modes = volume
            .spec
            .as_ref()
            .and_then(|spec| spec.access_modes.as_ref());
        let bytes = size(capacity(volume)).map(|size| size.nanos());
        (modes.map_or(0, Vec::len), bytes)
    });
    found
}

/// Returns the reason that local-path provisioning cannot satisfy the PVC on any node, if there is one.
pub(crate) fn local_path_error(
    class: &StorageClass,
    claim: &PersistentVolumeClaim,
) -> Option<&'static str> {
    let mount_options = class.mount_options.as_ref();
    if mount_options.is_some_and(|options| !options.is_empty()) {
        return Some("Mount options are not supported by the provisioner");
    }
    let spec = claim.spec.as_ref()?;
    if spec.volume_mode.as_deref() == Some("Block") {
        return Some("local-path volumes do not support volumeMode Block");
    }
    if has_mode(claim, "ReadWriteMany") || has_mode(claim, "ReadOnlyMany") {
        return Some("local-path volumes support only ReadWriteOnce and ReadWriteOncePod");
    }
    if spec.selector.is_some() {
        return Some("claim.spec.selector is not supported for dynamic provisioning");
    }
    if spec.volume_attributes_class_name.is_some() {
        return Some("local-path volumes do not support a VolumeAttributesClass");
    }
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Some("local-path volumes do not support a data source");
    }
    None
}

/// Returns true if a volume for the PVC can be provisioned on the node. An external provisioner is assumed to support
/// every node in the class's allowed topologies.
pub(crate) fn can_provision(
    class: &StorageClass,
    built_in: Option<&Provisioner>,
    claim: &PersistentVolumeClaim,
    node: &Node,
) -> bool {
    let labels = node.metadata.labels.as_ref();
    let has = |key: &str| labels.and_then(|labels| labels.get(key));
    let topologies = class.allowed_topologies.as_deref().unwrap_or_default();
    let allowed = topologies.is_empty()
        || topologies.iter().any(|term| {
            let mut expressions = term.match_label_expressions.iter().flatten();
            expressions.all(|requirement| {
                has(&requirement.key).is_some_and(|value| requirement.values.contains(value))
            })
        });
    allowed
        && match built_in {
            Some(provisioner) => {
                provisioner.directory(claim, node).is_some()
                    && local_path_error(class, claim).is_none()
            }
            None => class.provisioner != NO_PROVISIONER,
        }
}

/// Returns the first PV in `candidates` that the node can access. PVs whose names are in `assigned` are skipped,
/// because other PVCs already use them.
pub(crate) fn first_accessible<'a>(
    candidates: &'a [Arc<PersistentVolume>],
    node: &Node,
    assigned: &BTreeSet<String>,
) -> Option<&'a Arc<PersistentVolume>> {
    candidates.iter().find(|volume| {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        !assigned.contains(name) && is_accessible_from(volume, node)
    })
}

/// Returns a patch that reserves a PV for a PVC by setting its `claimRef`.
pub(crate) fn reserve(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Action {
    let metadata = &claim.metadata;
    let mut patch = json!({
        "metadata": {
            "uid": volume.metadata.uid,
            // The PV's resource version is a precondition, so that only one of two competing PVCs can reserve the PV.
            "resourceVersion": volume.metadata.resource_version,
        },
        "spec": {"claimRef": {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": metadata.namespace,
            "name": metadata.name,
            "uid": metadata.uid,
        }},
    });
    // Do not add the `bound-by-controller` annotation to a PV that a user pre-bound. The controller does not clear the
    // `claimRef` of a PV without this annotation, so the PV stays reserved even if the PVC binds to another PV.
    if !is_reserved_for_claim(volume, claim) {
        patch["metadata"]["annotations"] = json!({BOUND_BY_CONTROLLER: "yes"});
    }
    Action::Patch {
        kind: kinds::PERSISTENT_VOLUME.clone(),
        namespace: String::new(),
        name: volume.metadata.name.clone().unwrap_or_default(),
        subresource: Subresource::Main,
        patch,
    }
}
