//! CSI volumes: derives the arguments of driver calls from API objects, following the kubelet's rules for the Container
//! Storage Interface.
//!
//! Access mode names are those of the CSI specification.

use std::collections::BTreeMap;

use crate::{EventRecord, Outcome};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, Pod, SecretReference, Volume,
};
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_model::volumes::digest;

/// A CSI volume, with everything needed to call its driver.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CsiVolume {
    /// The PersistentVolume's name, or the volume name for an inline volume.
    pub name: String,
    pub driver: String,
    /// The volume handle, which is the driver's ID for the volume.
    pub handle: String,
    /// True for an inline ephemeral volume, which is deleted with its pod.
    pub inline: bool,
    /// True for a raw block volume.
    #[serde(default)]
    pub block: bool,
    pub fs_type: String,
    pub attributes: BTreeMap<String, String>,
    pub mount_options: Vec<String>,
    pub access_modes: Vec<String>,
    pub read_only: bool,
    /// The Secret that is passed to the CSI driver's `NodeStageVolume` call. Likewise, `publish_secret` is passed to
    /// `NodePublishVolume`, and `expand_secret` to `NodeExpandVolume`.
    pub stage_secret: Option<SecretReference>,
    pub publish_secret: Option<SecretReference>,
    pub expand_secret: Option<SecretReference>,
}

/// A CSI driver does not support a volume's lifecycle mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeModeError {
    #[error("volume mode {mode:?} not supported by driver {driver} (no CSIDriver object)")]
    NoDriverObject { mode: &'static str, driver: String },
    #[error("volume mode {mode:?} not supported by driver {driver} (only supports {supported:?})")]
    Unsupported {
        mode: &'static str,
        driver: String,
        supported: Vec<String>,
    },
}

impl CsiVolume {
    /// Builds the volume from a PersistentVolume. Returns `None` if the PersistentVolume has no CSI source.
    pub fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<CsiVolume> {
        let spec = volume.spec.as_ref()?;
        let source = spec.csi.as_ref()?;
        Some(CsiVolume {
            name: volume.metadata.name.clone().unwrap_or_default(),
            driver: source.driver.clone(),
            handle: source.volume_handle.clone(),
            inline: false,
            block: spec.volume_mode.as_deref() == Some("Block"),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            read_only,
            stage_secret: source.node_stage_secret_ref.clone(),
            publish_secret: source.node_publish_secret_ref.clone(),
            expand_secret: source.node_expand_secret_ref.clone(),
        })
    }

    /// Builds the volume from a pod's inline volume. Returns `None` if it is not a CSI volume.
    pub fn inline(pod: &Pod, volume: &Volume) -> Option<CsiVolume> {
        let source = volume.csi.as_ref()?;
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let secret = source.node_publish_secret_ref.as_ref();
        Some(CsiVolume {
            name: volume.name.clone(),
            driver: source.driver.clone(),
            handle: format!("csi-{}", digest(&format!("{uid}{}", volume.name))),
            inline: true,
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            access_modes: vec!["ReadWriteOnce".to_owned()],
            read_only: source.read_only == Some(true),
            publish_secret: secret.map(|secret| SecretReference {
                name: Some(secret.name.clone()),
                namespace: pod.metadata.namespace.clone(),
            }),
            ..CsiVolume::default()
        })
    }

    /// Checks that the driver supports the volume's lifecycle mode. Without a CSIDriver object, only persistent volumes
    /// are allowed.
    pub fn check(&self, driver: Option<&CSIDriverSpec>) -> Result<(), VolumeModeError> {
        let mode = if self.inline {
            "Ephemeral"
        } else {
            "Persistent"
        };

        let Some(driver) = driver else {
            return match self.inline {
                true => Err(VolumeModeError::NoDriverObject {
                    mode,
                    driver: self.driver.clone(),
                }),
                false => Ok(()),
            };
        };
        let modes = driver.volume_lifecycle_modes.clone().unwrap_or_default();
        match modes.iter().any(|supported| supported == mode) {
            true => Ok(()),
            false => Err(VolumeModeError::Unsupported {
                mode,
                driver: self.driver.clone(),
                supported: modes,
            }),
        }
    }

    /// Returns true if the volume must be attached to the node before it is mounted.
    pub fn requires_attach(&self, driver: Option<&CSIDriverSpec>) -> bool {
        !self.inline && driver.is_none_or(|driver| driver.attach_required != Some(false))
    }

    /// Returns the CSI name of the volume's first access mode. `single_node_multi_writer` is true if the driver has the
    /// `SINGLE_NODE_MULTI_WRITER` capability.
    pub fn access_mode(&self, single_node_multi_writer: bool) -> &'static str {
        match (
            self.access_modes.first().map(String::as_str),
            single_node_multi_writer,
        ) {
            (Some("ReadOnlyMany"), _) => "MULTI_NODE_READER_ONLY",
            (Some("ReadWriteMany"), _) => "MULTI_NODE_MULTI_WRITER",
            (Some("ReadWriteOncePod"), true) => "SINGLE_NODE_SINGLE_WRITER",
            (_, true) => "SINGLE_NODE_MULTI_WRITER",
            (_, false) => "SINGLE_NODE_WRITER",
        }
    }

    /// Returns true if the node should apply `fsGroup` to the volume. The result is only relevant if the CSI driver
    /// does not apply `fsGroup` itself.
    pub fn needs_fs_group(&self, driver: Option<&CSIDriverSpec>) -> bool {
        let policy = driver.and_then(|driver| driver.fs_group_policy.as_deref());
        let one_node = |mode: &String| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod";
        !self.read_only
            && !self.block
            && match policy {
                Some("None") => false,
                Some("File") => true,
                _ => !self.fs_type.is_empty() && self.access_modes.iter().any(one_node),
            }
    }

    /// Returns the volume context for `NodePublishVolume`, with pod information if the driver sets `podInfoOnMount`.
    pub fn volume_context(
        &self,
        pod: &Pod,
        driver: Option<&CSIDriverSpec>,
    ) -> BTreeMap<String, String> {
        let mut context = self.attributes.clone();
        if driver.is_some_and(|driver| driver.pod_info_on_mount == Some(true)) {
            let metadata = &pod.metadata;
            let account = pod.spec.as_ref().map(|spec| &spec.service_account_name);
            let ephemeral = Some(self.inline.to_string());
            for (name, value) in [
                ("pod.name", &metadata.name),
                ("pod.namespace", &metadata.namespace),
                ("pod.uid", &metadata.uid),
                ("serviceAccount.name", account.unwrap_or(&None)),
                ("ephemeral", &ephemeral),
            ] {
                let value = value.clone().unwrap_or_default();
                context.insert(format!("csi.storage.k8s.io/{name}"), value);
            }
        }
        context
    }
}

/// Returns true if the node status lists the volume in both `volumesInUse` and `volumesAttached`.
pub fn may_mount(node: &Node, name: &str) -> bool {
    let Some(status) = &node.status else {
        return false;
    };
    let mut used = status.volumes_in_use.iter().flatten();
    let mut attached = status.volumes_attached.iter().flatten();
    used.any(|volume| volume == name) && attached.any(|volume| volume.name == name)
}

/// The gRPC code with which a driver reports that a node cannot attach another volume.
const RESOURCE_EXHAUSTED: i32 = 8;

/// Returns true if an attachment failed on the node's volume limit, and the driver allows that limit to be updated.
/// Without an update, the pod's replacement could be scheduled to the same node.
pub fn exceeds_attach_limit(attachment: &VolumeAttachment, driver: Option<&CSIDriverSpec>) -> bool {
    let status = attachment.status.as_ref();
    let code = status.and_then(|status| status.attach_error.as_ref()?.error_code);
    let period = driver.and_then(|driver| driver.node_allocatable_update_period_seconds);
    code == Some(RESOURCE_EXHAUSTED) && period.is_some()
}

/// Returns the outcome and the event of a pod whose volume exceeds the node's attachment limit.
pub(crate) fn attach_limit_failure(volume: &str) -> (Outcome, EventRecord) {
    const REASON: &str = "VolumeAttachmentLimitExceeded";
    let message = format!("Cannot attach volume {volume:?}: the node is at its attachment limit");
    let outcome = Outcome {
        phase: "Failed".to_owned(),
        reason: REASON.to_owned(),
        message: format!("Pod was rejected: {message}"),
    };
    (outcome, EventRecord::warning(REASON, message, None))
}

/// The values of a PVC's `status.allocatedResourceStatuses` that mean that the CSI controller has expanded the volume,
/// but the node has not yet expanded its file system.
const NODE_RESIZE_STATES: [&str; 2] = ["NodeResizePending", "NodeResizeInProgress"];
/// The PVC conditions that are removed once the file system is expanded.
const RESIZE_CONDITIONS: [&str; 4] = [
    "FileSystemResizePending",
    "Resizing",
    "ControllerResizeError",
    "NodeResizeError",
];

/// Returns true if the controller has expanded a PVC's volume and the node must expand the file system.
pub fn needs_node_expansion(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else {
        return false;
    };
    let states = status.allocated_resource_statuses.as_ref();
    let state = states.and_then(|states| states.get("storage"));
    let mut conditions = status.conditions.iter().flatten();
    match state {
        Some(state) => NODE_RESIZE_STATES.contains(&state.as_str()),
        // Older versions of the external-resizer set only the condition.
        None => conditions.any(|condition| {
            condition.type_ == "FileSystemResizePending" && condition.status == "True"
        }),
    }
}

/// Returns the status patch for a PVC whose expansion failed on the node (KEP-1790). An infeasible expansion is left to
/// the external-resizer, which can restart it with another size.
///
/// Returns `None` if the resizer does not track the expansion's state, or if the PVC already reports such a failure.
/// Every update of the PVC triggers a retry, so writing each new message would bypass the backoff.
pub fn expansion_failure_patch(
    claim: &Value,
    is_infeasible: bool,
    message: &str,
    now: Timestamp,
) -> Option<Value> {
    let status = &claim["status"];
    let old_state = status["allocatedResourceStatuses"]["storage"].as_str()?;
    let state = match is_infeasible {
        true => "NodeResizeInfeasible",
        false => "NodeResizeInProgress",
    };
    if state == old_state {
        return None;
    }

    let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    conditions.retain(|condition| condition["type"] != "NodeResizeError");
    conditions.push(json!({
        "type": "NodeResizeError",
        "status": "True",
        "lastTransitionTime": trireme_model::meta::timestamp(now),
        "message": message,
    }));
    Some(json!({
        "metadata": {"resourceVersion": claim["metadata"]["resourceVersion"]},
        "status": {"allocatedResourceStatuses": {"storage": state}, "conditions": conditions},
    }))
}

/// Returns the status patch for a PVC whose file system was expanded to `capacity`.
pub fn expanded_status_patch(claim: &Value, capacity: &str) -> Value {
    let conditions = claim.pointer("/status/conditions");
    let conditions = conditions.and_then(Value::as_array).into_iter().flatten();
    let remaining: Vec<&Value> = conditions
        .filter(|condition| {
            !RESIZE_CONDITIONS
                .iter()
                .any(|name| condition["type"] == *name)
        })
        .collect();
    json!({
        "metadata": {"resourceVersion": claim["metadata"]["resourceVersion"]},
        "status": {
            "capacity": {"storage": capacity},
            "allocatedResourceStatuses": {"storage": null},
            "conditions": if remaining.is_empty() { Value::Null } else { json!(remaining) },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).expect("parse the object")
    }

    fn volume(modes: &[&str], fs_type: &str) -> CsiVolume {
        let volume: PersistentVolume = read(json!({"metadata": {"name": "pv"}, "spec": {
            "accessModes": modes, "mountOptions": ["noatime"],
            "csi": {"driver": "d", "volumeHandle": "h", "fsType": fs_type,
                "volumeAttributes": {"a": "1"}}}}));
        CsiVolume::persistent(&volume, false).expect("a CSI volume")
    }

    fn pod() -> Pod {
        read(
            json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"containers": [], "serviceAccountName": "s", "volumes": [
                {"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "key"}}}]}}),
        )
    }

    fn inline() -> CsiVolume {
        let pod = pod();
        let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_ref());
        CsiVolume::inline(&pod, &volumes.expect("one")[0]).expect("a CSI volume")
    }

    #[test]
    fn inline_volume_has_unique_handle() {
        let volume = inline();
        // The digest is the output of `printf uv | sha256sum`: the pod UID followed by the volume name.
        let digest = "e6184ce10e266134fdcfa401e8f1a95005bcd4f18d16b62b757323e2833fe9a9";
        assert_eq!(volume.handle, format!("csi-{digest}"));
        assert_eq!(volume.access_mode(false), "SINGLE_NODE_WRITER");
        let secret = volume.publish_secret.expect("a publish secret");
        assert_eq!(secret.namespace.as_deref(), Some("n"));
    }

    #[test]
    fn honors_csi_driver_spec() {
        let of = |modes: Value| read(json!({"volumeLifecycleModes": modes}));
        let claimed = volume(&["ReadWriteOnce"], "");
        let inline_volume = inline();
        assert_eq!(claimed.check(None), Ok(()));
        let error = inline_volume
            .check(None)
            .expect_err("an inline volume requires a CSIDriver object")
            .to_string();
        let expected = "volume mode \"Ephemeral\" not supported by driver d (no CSIDriver object)";
        assert_eq!(error, expected);
        let both: CSIDriverSpec = of(json!(["Persistent", "Ephemeral"]));
        assert_eq!(
            (claimed.check(Some(&both)), inline_volume.check(Some(&both))),
            (Ok(()), Ok(()))
        );
        assert!(
            inline_volume
                .check(Some(&of(json!(["Persistent"]))))
                .is_err()
        );
        assert!(claimed.requires_attach(None) && !inline_volume.requires_attach(None));
        let no_attach: CSIDriverSpec = read(json!({"attachRequired": false}));
        assert!(!claimed.requires_attach(Some(&no_attach)));
    }

    #[test]
    fn maps_access_modes_to_csi() {
        let of = |mode: &str, single_node_multi_writer| {
            volume(&[mode], "").access_mode(single_node_multi_writer)
        };
        assert_eq!(of("ReadWriteOnce", false), "SINGLE_NODE_WRITER");
        assert_eq!(of("ReadWriteOncePod", false), "SINGLE_NODE_WRITER");
        assert_eq!(of("ReadWriteOnce", true), "SINGLE_NODE_MULTI_WRITER");
        assert_eq!(of("ReadWriteOncePod", true), "SINGLE_NODE_SINGLE_WRITER");
        assert_eq!(of("ReadOnlyMany", true), "MULTI_NODE_READER_ONLY");
        assert_eq!(of("ReadWriteMany", false), "MULTI_NODE_MULTI_WRITER");
    }

    #[test]
    fn fs_group_applies_to_single_node_volumes() {
        let of = |policy: &str| -> CSIDriverSpec { read(json!({"fsGroupPolicy": policy})) };
        let usual = volume(&["ReadWriteOnce"], "ext4");
        assert!(usual.needs_fs_group(None));
        assert!(!usual.needs_fs_group(Some(&of("None"))));
        assert!(!volume(&["ReadWriteOnce"], "").needs_fs_group(None));
        let shared = volume(&["ReadWriteMany"], "ext4");
        assert!(!shared.needs_fs_group(None));
        assert!(shared.needs_fs_group(Some(&of("File"))));
        let read_only = CsiVolume {
            read_only: true,
            ..usual
        };
        assert!(!read_only.needs_fs_group(Some(&of("File"))));
        let device = CsiVolume {
            read_only: false,
            block: true,
            ..read_only
        };
        assert!(!device.needs_fs_group(Some(&of("File"))));
    }

    #[test]
    fn pod_info_on_mount_adds_pod_context() {
        let with_pod_info: CSIDriverSpec = read(json!({"podInfoOnMount": true}));
        let volume = volume(&["ReadWriteOnce"], "");
        assert_eq!(
            volume.volume_context(&pod(), None),
            BTreeMap::from([("a".into(), "1".into())])
        );
        let context = volume.volume_context(&pod(), Some(&with_pod_info));
        let expected = [
            ("a", "1"),
            ("csi.storage.k8s.io/ephemeral", "false"),
            ("csi.storage.k8s.io/pod.name", "p"),
            ("csi.storage.k8s.io/pod.namespace", "n"),
            ("csi.storage.k8s.io/pod.uid", "u"),
            ("csi.storage.k8s.io/serviceAccount.name", "s"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(context, BTreeMap::from(expected));
    }

    #[test]
    fn mount_requires_in_use_and_attached() {
        let node = |used: &[&str], attached: &[&str]| -> Node {
            let attached: Vec<Value> = attached
                .iter()
                .map(|name| json!({"name": name, "devicePath": ""}))
                .collect();
            read(json!({"status": {"volumesInUse": used, "volumesAttached": attached}}))
        };
        assert!(may_mount(&node(&["v"], &["v", "w"]), "v"));
        assert!(!may_mount(&node(&[], &["v"]), "v"));
        assert!(!may_mount(&node(&["v"], &["w"]), "v"));
    }

    #[test]
    fn pvc_status_triggers_node_expansion() {
        let claim = |status: Value| json!({"metadata": {"resourceVersion": "7"}, "status": status});
        let is_due = |status: Value| needs_node_expansion(&read(claim(status)));
        let state = |state: &str| json!({"allocatedResourceStatuses": {"storage": state}});
        let waiting = json!({"type": "FileSystemResizePending", "status": "True"});
        let other = json!({"type": "Other", "status": "True"});
        assert!(is_due(state("NodeResizePending")));
        assert!(!is_due(state("ControllerResizeInProgress")));
        assert!(is_due(json!({"conditions": [waiting]})));
        assert!(!is_due(json!({"conditions": [other]})));
        let patch = expanded_status_patch(&claim(json!({"conditions": [waiting, other]})), "2Gi");
        assert_eq!(patch["status"]["conditions"], json!([other]));
        assert_eq!(patch["status"]["capacity"]["storage"], "2Gi");
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        assert!(expanded_status_patch(&claim(json!({})), "2Gi")["status"]["conditions"].is_null());
    }

    #[test]
    fn failed_expansion_is_retried_unless_infeasible() {
        let pending = json!({"metadata": {"resourceVersion": "7"}, "status": {
            "allocatedResourceStatuses": {"storage": "NodeResizePending"},
            "conditions": [{"type": "FileSystemResizePending", "status": "True"}]}});
        let now = Timestamp::UNIX_EPOCH;
        for is_infeasible in [false, true] {
            let failed =
                expansion_failure_patch(&pending, is_infeasible, "first", now).expect("a patch");
            assert_eq!(failed["status"]["conditions"][1]["type"], "NodeResizeError");
            assert!(expansion_failure_patch(&failed, is_infeasible, "second", now).is_none());
            assert!(expanded_status_patch(&failed, "2Gi")["status"]["conditions"].is_null());
            assert_eq!(needs_node_expansion(&read(failed)), !is_infeasible);
        }
    }

    #[test]
    fn attach_limit_requires_resource_exhausted_and_an_update_period() {
        let failed = |code: i32| -> VolumeAttachment {
            read(
                json!({"metadata": {}, "spec": {"attacher": "d", "nodeName": "n", "source": {}},
                "status": {"attached": false, "attachError": {"errorCode": code}}}),
            )
        };
        let driver: CSIDriverSpec = read(json!({"nodeAllocatableUpdatePeriodSeconds": 10}));
        assert!(exceeds_attach_limit(&failed(8), Some(&driver)));
        assert!(!exceeds_attach_limit(&failed(13), Some(&driver)));
        assert!(!exceeds_attach_limit(&failed(8), None));
    }
}
