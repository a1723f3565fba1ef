//! Attach/detach controller: creates a VolumeAttachment for a CSI or iSCSI volume on each node where a pod needs the volume, and
//! deletes the VolumeAttachment when no pod on that node needs the volume any more.
//!
//! The reconciliation key is the PV name. The CSI driver's external attacher acts on the VolumeAttachment, and the node
//! waits for the result. See [`status_name`] for how a volume in use is protected from being detached.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::{ISCSI_ATTACHER, attachment_name, is_attachment_name, status_name};
use trireme_reconcile::{
    Absent, Action, EventRecord, Intent, ObjectKey, Plan, Propagation, Subresource,
};

use super::Controller;
use crate::pod::{Pod, is_finished, is_held, node_of, phase_of};
use crate::references::{attached_volume, claim_of_volume, claims_of};
use crate::storage::{bound_volume, csi_source};
use crate::view::{Object, View};

const NAME: &str = "attachdetach-controller";

/// Taint that an operator sets after confirming that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// How long to wait for an unhealthy node to unmount a volume before force-detaching it, as in Kubernetes.
const FORCE_DETACH_TIMEOUT: SignedDuration = SignedDuration::from_mins(6);

pub(crate) struct AttachDetachController;

/// The pods that need a volume, by node name.
type PodsByNode<'a> = BTreeMap<&'a str, Vec<&'a Arc<Pod>>>;

/// A PersistentVolume that is backed by a CSI driver or by iSCSI. `in_status` is the name that identifies the volume in a node's
/// `volumesAttached` and `volumesInUse`.
struct Disk<'a> {
    volume: &'a PersistentVolume,
    name: &'a str,
    driver: &'a str,
    handle: &'a str,
    in_status: String,
}

impl<'a> Disk<'a> {
    fn of(volume: &'a PersistentVolume) -> Option<Disk<'a>> {
        let name = volume.metadata.name.as_deref()?;
        let disk = |driver, handle| Disk {
            volume,
            name,
            driver,
            handle,
            in_status: status_name(driver, handle),
        };
        match csi_source(volume) {
            Some(source) => Some(disk(&source.driver, &source.volume_handle)),
            None => volume
                .spec
                .as_ref()?
                .iscsi
                .as_ref()
                .map(|_| disk(ISCSI_ATTACHER, name)),
        }
    }
}

impl Controller for AttachDetachController {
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
        let sides = [before, after].into_iter().flatten();
        if kind == kinds::PERSISTENT_VOLUME {
            return sides.map(Object::key).collect();
        }
        if kind == kinds::CSI_DRIVER {
            let names: Vec<String> = sides.map(|driver| driver.key().name.clone()).collect();
            let volumes = view.objects.persistent_volumes.iter();
            let uses_driver = |volume: &PersistentVolume| {
                csi_source(volume).is_some_and(|disk| names.contains(&disk.driver))
            };
            return volumes
                .filter(|(_, volume)| uses_driver(volume))
                .map(|(key, _)| key.clone())
                .collect();
        }

        if kind == kinds::NODE {
            return match (before, after) {
                (Some(Object::Node(before)), Some(Object::Node(after)))
                    if attach_relevant_state(before) == attach_relevant_state(after) =>
                {
                    Vec::new()
                }
                _ => sides
                    .take(1)
                    .flat_map(|node| attached_to(view, &node.key().name))
                    .collect(),
            };
        }

        let volume = |name: &str| ObjectKey::cluster(name);
        sides
            .flat_map(|side| match side {
                Object::VolumeAttachment(attachment) => vec![volume(attached_volume(attachment))],
                Object::PersistentVolumeClaim(claim) => {
                    bound_volume(claim).map(volume).into_iter().collect()
                }
                Object::Pod(pod) if node_of(pod).is_some() => claims_of(pod)
                    .filter_map(|(claim, _)| bound_volume(view.claim(&claim)?).map(volume))
                    .collect(),
                _ => Vec::new(),
            })
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(disk) = view.volume(&key.name).and_then(|volume| Disk::of(volume)) else {
            // The PV no longer exists. The CSI attacher blocks the normal deletion of an attached PV, so any
            // VolumeAttachments that remain are from a PV that was force-deleted. Delete them.
            let remaining = view.attachments_of(&key.name);
            let is_managed = |attachment: &&Arc<VolumeAttachment>| {
                let name = attachment.metadata.name.as_deref();
                attachment.metadata.deletion_timestamp.is_none()
                    && name.is_some_and(is_attachment_name)
            };
            for attachment in remaining.filter(is_managed) {
                plan.push(delete_attachment(
                    attachment,
                    "the PV was deleted".to_owned(),
                ));
            }
            return plan;
        };

        let users = users(view, &disk);
        for attachment in view.attachments_of(&key.name) {
            if attachment.metadata.deletion_timestamp.is_some() {
                continue;
            }
            match users.get(&*attachment.spec.node_name) {
                Some(pods) => report_attach_result(view, &disk, attachment, pods, &mut plan),
                None => detach(view, &disk, attachment, &mut plan),
            }
        }
        attach(view, &disk, &users, &mut plan);
        plan
    }
}

/// Returns the fields of a node that affect attaching and detaching.
fn attach_relevant_state(node: &Node) -> impl PartialEq + '_ {
    let status = node.status.as_ref();
    (
        status.and_then(|status| status.volumes_attached.as_ref()),
        status.and_then(|status| status.volumes_in_use.as_ref()),
        node.spec.as_ref().and_then(|spec| spec.taints.as_ref()),
        not_ready_since(node),
    )
}

/// Returns the PVs that have a VolumeAttachment for the node.
fn attached_to(view: &View, node: &str) -> Vec<ObjectKey> {
    let attachments = view.objects.volume_attachments.values();
    attachments
        .filter(|attachment| attachment.spec.node_name == node)
        .map(|attachment| ObjectKey::cluster(attached_volume(attachment)))
        .collect()
}

fn users<'a>(view: &'a View, disk: &Disk<'_>) -> PodsByNode<'a> {
    let mut users = PodsByNode::new();
    let driver = view.csi_driver(disk.driver);
    if driver.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
        return users;
    }
    let Some(claim) = claim_of_volume(disk.volume) else {
        return users;
    };
    let is_bound = view.claim(&claim).and_then(|claim| bound_volume(claim)) == Some(disk.name);
    for pod in view.pods_mounting(&claim).filter(|_| is_bound) {
        let is_awaiting_start = is_held(pod) && phase_of(pod) == "Pending";
        if let Some(node) = node_of(pod).filter(|_| !is_finished(pod) && !is_awaiting_start) {
            users.entry(node).or_default().push(pod);
        }
    }
    users
}

/// Returns true if the volume may be attached to several nodes at once.
fn allows_multi_attach(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.as_ref();
    let modes = spec.and_then(|spec| spec.access_modes.as_ref());
    let is_many = |mode: &String| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
    modes.is_some_and(|modes| modes.iter().any(is_many))
}

/// Creates a VolumeAttachment for every node that needs the volume, unless the volume's access modes forbid attaching
/// it to another node.
fn attach(view: &View, disk: &Disk<'_>, users: &PodsByNode<'_>, plan: &mut Plan) {
    let mut attached_nodes: Vec<&str> = view
        .attachments_of(disk.name)
        .map(|attachment| &*attachment.spec.node_name)
        .collect();
    let waiting = |attached_nodes: &[&str]| -> Option<(String, String)> {
        let holder = attached_nodes
            .first()
            .filter(|_| !allows_multi_attach(disk.volume))?;
        let names = users.get(*holder).map(|pods| {
            let names = pods.iter().filter_map(|pod| pod.metadata.name.as_deref());
            names.collect::<Vec<_>>().join(", ")
        });
        let cause = match names {
            Some(names) => format!("Volume is already used by pod(s) {names}"),
            None => "Volume is already exclusively attached to one node and can't be attached to \
                     another"
                .to_owned(),
        };
        Some(((*holder).to_owned(), cause))
    };
    for (node, pods) in users {
        if attached_nodes.contains(node) {
            continue;
        }
        if let Some((holder, cause)) = waiting(&attached_nodes) {
            let message = format!("Multi-Attach error for volume {:?} {cause}", disk.name);
            emit_attach_failure(
                pods,
                &message,
                &format!("the volume is attached to node {holder}"),
                plan,
            );
            continue;
        }

        let attachment = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "VolumeAttachment",
            "metadata": {"name": attachment_name(disk.driver, disk.handle, node)},
            "spec": {
                "attacher": disk.driver,
                "nodeName": node,
                "source": {"persistentVolumeName": disk.name},
            },
        });
        plan.push(Intent::new(
            NAME,
            format!("a pod on node {node} needs the volume"),
            Action::Create {
                kind: kinds::VOLUME_ATTACHMENT.clone(),
                namespace: String::new(),
                object: attachment,
            },
        ));
        attached_nodes.push(node);
    }
}

/// Emits a `FailedAttachVolume` event on each of the pods.
fn emit_attach_failure(pods: &[&Arc<Pod>], message: &str, cause: &str, plan: &mut Plan) {
    for pod in pods {
        let event = EventRecord::warning(kinds::POD, &pod.metadata, "FailedAttachVolume", message);
        plan.push(Intent::new(NAME, cause, Action::Record).with_event(event));
    }
}

fn is_reported_attached(node: &Node, disk: &Disk<'_>) -> bool {
    let attached = node
        .status
        .as_ref()
        .and_then(|status| status.volumes_attached.as_ref());
    attached.is_some_and(|attached| attached.iter().any(|volume| volume.name == disk.in_status))
}

/// Returns a patch that adds the volume to the node's `status.volumesAttached` if `listed` is true, and otherwise
/// removes the volume from that list. The entry allows the node to mount the volume.
fn patch_volumes_attached(node: &Node, disk: &Disk<'_>, listed: bool) -> Action {
    let metadata = &node.metadata;
    let status = node.status.as_ref();
    let attached = status.and_then(|status| status.volumes_attached.as_ref());
    let others = attached
        .into_iter()
        .flatten()
        .filter(|volume| volume.name != disk.in_status);
    let mut list: Vec<Value> = others
        .map(|volume| json!({"name": volume.name, "devicePath": volume.device_path}))
        .collect();
    if listed {
        list.push(json!({"name": disk.in_status, "devicePath": ""}));
    }

    let list = if list.is_empty() {
        Value::Null
    } else {
        Value::from(list)
    };
    Action::Patch {
        kind: kinds::NODE.clone(),
        namespace: String::new(),
        name: metadata.name.clone().unwrap_or_default(),
        subresource: Subresource::Status,
        // Use the Node's resource version as a precondition, because the node may have reported the volume as in use
        // since it was read.
        patch: json!({
            "metadata": {"uid": metadata.uid, "resourceVersion": metadata.resource_version},
            "status": {"volumesAttached": list},
        }),
    }
}

/// Reports the result that the CSI external attacher recorded in a VolumeAttachment. A successful attach is added to
/// the node's `status.volumesAttached`. A failure is reported as events on the pods that need the volume.
fn report_attach_result(
    view: &View,
    disk: &Disk<'_>,
    attachment: &VolumeAttachment,
    pods: &[&Arc<Pod>],
    plan: &mut Plan,
) {
    let is_attached = attachment
        .status
        .as_ref()
        .is_some_and(|status| status.attached);
    if disk.driver == ISCSI_ATTACHER && !is_attached {
        return plan.push(mark_attached(attachment));
    }
    let Some(status) = &attachment.status else {
        return;
    };
    let node = view.node(&attachment.spec.node_name);
    if status.attached {
        let Some(node) = node.filter(|node| !is_reported_attached(node, disk)) else {
            return;
        };
        let mut intent = Intent::new(
            NAME,
            format!("volume {} is attached to the node", disk.name),
            patch_volumes_attached(node, disk, true),
        );
        if let Some(pod) = pods.first() {
            let message = format!("AttachVolume.Attach succeeded for volume {:?} ", disk.name);
            let kind = kinds::POD;
            let reason = "SuccessfulAttachVolume";
            intent = intent.with_event(EventRecord::normal(kind, &pod.metadata, reason, message));
        }
        plan.push(intent);
    } else if let Some(error) = &status.attach_error {
        let cause = error
            .message
            .as_deref()
            .unwrap_or("the CSI driver gave no error message");
        let message = format!(
            "AttachVolume.Attach failed for volume {:?} : {cause}",
            disk.name
        );
        emit_attach_failure(pods, &message, cause, plan);
    }
}

fn mark_attached(attachment: &VolumeAttachment) -> Intent {
    let metadata = &attachment.metadata;
    let action = Action::Patch {
        kind: kinds::VOLUME_ATTACHMENT.clone(),
        namespace: String::new(),
        name: metadata.name.clone().unwrap_or_default(),
        subresource: Subresource::Status,
        patch: json!({"metadata": {"uid": metadata.uid}, "status": {"attached": true}}),
    };
    Intent::new(NAME, "the node logs in to the iSCSI target itself", action)
}

/// Returns when the node stopped being ready, or `None` if it is ready.
fn not_ready_since(node: &Node) -> Option<jiff::Timestamp> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let ready = conditions
        .iter()
        .find(|condition| condition.type_ == "Ready")?;
    let since = ready
        .last_transition_time
        .as_ref()
        .filter(|_| ready.status != "True")?;
    Some(since.0)
}

/// Detaches a volume that no pod on the node needs, once the node has unmounted it or is considered lost.
fn detach(view: &View, disk: &Disk<'_>, attachment: &VolumeAttachment, plan: &mut Plan) {
    let name = &attachment.spec.node_name;
    let Some(node) = view.node(name) else {
        let mut intent = delete_attachment(attachment, format!("node {name} no longer exists"));
        intent.absent.push(Absent {
            kind: kinds::NODE.clone(),
            namespace: String::new(),
            name: name.clone(),
            uid: String::new(),
        });
        return plan.push(intent);
    };

    let in_use = node
        .status
        .as_ref()
        .and_then(|status| status.volumes_in_use.as_ref());
    if in_use.is_some_and(|in_use| in_use.contains(&disk.in_status))
        && !can_force_detach(view, node, plan)
    {
        return;
    }

    if is_reported_attached(node, disk) {
        let cause = format!("no pod on the node needs volume {}", disk.name);
        plan.push(Intent::new(
            NAME,
            cause,
            patch_volumes_attached(node, disk, false),
        ));
    }
    let cause = format!("no pod on node {name} needs the volume");
    plan.push(delete_attachment(attachment, cause).in_wave(1));
}

/// Returns true if volumes may be force-detached from the node without waiting for it to unmount them.
fn can_force_detach(view: &View, node: &Node, plan: &mut Plan) -> bool {
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    if taints.any(|taint| taint.key == OUT_OF_SERVICE) {
        return true;
    }
    let Some(since) = not_ready_since(node) else {
        return false;
    };
    let elapsed = view.now().duration_since(since);
    if elapsed < FORCE_DETACH_TIMEOUT {
        plan.requeue(FORCE_DETACH_TIMEOUT - elapsed);
    }
    elapsed >= FORCE_DETACH_TIMEOUT
}

fn delete_attachment(attachment: &VolumeAttachment, cause: String) -> Intent {
    let metadata = &attachment.metadata;
    Intent::new(
        NAME,
        cause,
        Action::Delete {
            kind: kinds::VOLUME_ATTACHMENT.clone(),
            namespace: String::new(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: None,
            grace_seconds: None,
            propagation: Propagation::Background,
        },
    )
}
