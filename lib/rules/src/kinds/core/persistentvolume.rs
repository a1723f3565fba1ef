//! PersistentVolume: cluster storage whose lifetime is independent of pods.

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, scheduling};

use super::persistentvolumeclaim::{access_modes, class, phase};
use crate::checks::{check_immutable, claim, unsupported_volumes, volume};
use crate::defaulting::{child, default, default_text};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{or, string};

/// The fields of a PersistentVolume's spec that are not a volume source. Any other field, such as `nfs` or `csi`, is a
/// volume source.
const NON_SOURCE_FIELDS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

/// The volume sources that nodes can mount.
const SUPPORTED_SOURCES: [&str; 5] = ["csi", "hostPath", "iscsi", "local", "nfs"];
const RECYCLE_WARNING: &str = "spec.persistentVolumeReclaimPolicy: Recycle is not supported, so a released volume keeps its data and becomes Failed";

pub(in crate::kinds) struct PersistentVolume;

/// Returns the volume sources in a spec, with their types. A valid spec has exactly one.
fn sources(spec: &Value) -> Vec<(&str, &Value)> {
    spec.as_object()
        .into_iter()
        .flatten()
        .filter(|(field, value)| !NON_SOURCE_FIELDS.contains(&field.as_str()) && !value.is_null())
        .map(|(field, value)| (field.as_str(), value))
        .collect()
}

fn check_not_empty(value: &Value, path: &str, errors: &mut Errors) {
    if value == "" {
        errors.push(FieldError::required(path, "an empty string is disallowed"));
    }
}

impl Rules for PersistentVolume {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default_text(spec, "persistentVolumeReclaimPolicy", "Retain");
        default(spec, "volumeMode", "Filesystem");
        if let Some(Value::Object(source)) = spec.get_mut("hostPath") {
            default(source, "type", "");
        }
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let spec = &object["spec"];
        let mut warnings = Vec::new();
        if spec["persistentVolumeReclaimPolicy"] == "Recycle" {
            warnings.push(RECYCLE_WARNING.to_owned());
        }
        warnings.extend(unsupported_volumes::multipath_warning(spec, "spec"));
        for (source, _) in sources(spec) {
            if !SUPPORTED_SOURCES.contains(&source) {
                warnings.push(format!(
                    "spec.{source}: this volume type is not supported, so pods that use it will not start"
                ));
            }
        }
        warnings
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"phase": "Pending"}))
    }

    fn prepare_status(&self, new: &mut Value, _old: &Value) {
        default_text(child(new, "status"), "phase", "Pending");
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            (
                "spec.volumeAttributesClassName",
                FieldFormat::Custom(check_not_empty),
            ),
            (
                "spec.csi.controllerPublishSecretRef.name",
                FieldFormat::SUBDOMAIN,
            ),
            (
                "spec.csi.controllerPublishSecretRef.namespace",
                FieldFormat::LABEL,
            ),
            (
                "spec.csi.controllerExpandSecretRef.name",
                FieldFormat::SUBDOMAIN,
            ),
            (
                "spec.csi.controllerExpandSecretRef.namespace",
                FieldFormat::LABEL,
            ),
            ("spec.csi.nodePublishSecretRef.name", FieldFormat::SUBDOMAIN),
            (
                "spec.csi.nodePublishSecretRef.namespace",
                FieldFormat::LABEL,
            ),
            ("spec.csi.nodeExpandSecretRef.name", FieldFormat::SUBDOMAIN),
            ("spec.csi.nodeExpandSecretRef.namespace", FieldFormat::LABEL),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        claim::access_modes(spec, "spec", "", errors);
        let capacity = &spec["capacity"];
        let storage = &capacity["storage"];
        let resource_count = capacity.as_object().map_or(0, serde_json::Map::len);
        if resource_count == 0 {
            errors.push(FieldError::required("spec.capacity", ""));
        }

        if storage.is_null() || resource_count > 1 {
            errors.push(FieldError::not_supported(
                "spec.capacity",
                capacity.clone(),
                &["storage"],
            ));
        }

        claim::size(storage, "spec.capacity[storage]", errors);
        let policy = text(spec, "persistentVolumeReclaimPolicy");
        let policies = ["Delete", "Recycle", "Retain"];
        if !policy.is_empty() && !policies.contains(&policy) {
            let path = "spec.persistentVolumeReclaimPolicy";
            errors.push(FieldError::not_supported(path, policy, &policies));
        }

        let required = &spec["nodeAffinity"]["required"];
        if !required.is_null() {
            scheduling::node_selector(required, "spec.nodeAffinity.required", errors);
        } else if !spec["nodeAffinity"].is_null() {
            let detail = "must specify required node constraints";
            errors.push(FieldError::required("spec.nodeAffinity.required", detail));
        }

        let sources = sources(spec);
        if sources.is_empty() {
            errors.push(FieldError::required("spec", "must specify a volume type"));
        }
        for (extra, _) in sources.iter().skip(1) {
            let detail = "may not specify more than 1 volume type";
            errors.push(FieldError::forbidden(format!("spec.{extra}"), detail));
        }

        match sources.first() {
            Some(("hostPath", source)) => volume::host_path(source, "spec.hostPath", errors),
            Some(("nfs", source)) => volume::nfs(source, "spec.nfs", errors),
            Some(("iscsi", source)) => volume::iscsi(source, "spec.iscsi", errors),
            Some(("csi", source)) => volume::csi(source, "spec.csi", errors),
            Some(("local", source)) => {
                volume::absolute_path(source, "spec.local", errors);
                if required.is_null() {
                    let detail = "Local volume requires node affinity";
                    errors.push(FieldError::required("spec.nodeAffinity", detail));
                }
            }
            _ => {}
        }
        if !spec["volumeAttributesClassName"].is_null() && spec["csi"].is_null() {
            let detail = "has to be specified when using volumeAttributesClassName";
            errors.push(FieldError::required("spec.csi", detail));
        }
        claim::mode_and_class(spec, "spec", errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let after = &new["spec"];
        let before = &old["spec"];
        if sources(after) != sources(before) {
            let detail = "spec.persistentvolumesource is immutable after creation";
            errors.push(FieldError::forbidden("spec.persistentvolumesource", detail));
        }
        let class = "volumeAttributesClassName";
        if !text(before, class).is_empty() && after[class].is_null() {
            let detail = "update from non-nil value to nil is forbidden";
            errors.push(FieldError::forbidden(format!("spec.{class}"), detail));
        }
        let immutable = "field is immutable";
        check_immutable(after, before, &["volumeMode"], immutable, errors);
        if !before["nodeAffinity"].is_null() {
            check_immutable(after, before, &["nodeAffinity"], immutable, errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Capacity", "The size of the volume."),
            Column::text(
                "Access Modes",
                "The ways in which the volume can be mounted.",
            ),
            Column::text(
                "Reclaim Policy",
                "What happens to the volume when its claim is deleted.",
            ),
            Column::text("Status", "The phase of the volume."),
            Column::text("Claim", "The claim that the volume is bound to."),
            Column::text("StorageClass", "The StorageClass of the volume."),
            Column::text(
                "VolumeAttributesClass",
                "The VolumeAttributesClass of the volume.",
            ),
            Column::text("Reason", "The reason that the volume failed."),
            Column::AGE,
            Column::wide("VolumeMode", "The volume mode: Filesystem or Block."),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let claim = match &spec["claimRef"] {
            Value::Null => String::new(),
            claim => format!("{}/{}", string(claim, "namespace"), string(claim, "name")),
        };
        vec![
            meta::name(object).into(),
            or(string(&spec["capacity"], "storage"), "0").into(),
            access_modes(spec).into(),
            string(spec, "persistentVolumeReclaimPolicy").into(),
            phase(object).into(),
            claim.into(),
            class(object).into(),
            or(string(spec, "volumeAttributesClassName"), "<unset>").into(),
            string(status, "reason").into(),
            age(object, now),
            or(string(spec, "volumeMode"), "<unset>").into(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(spec: Value) -> Value {
        let mut object = json!({"metadata": {"name": "v"}, "spec": spec});
        PersistentVolume.default(&mut object);
        object
    }

    fn error_messages(object: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        PersistentVolume.validate(object, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn volume_needs_one_source_and_local_needs_node_affinity() {
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [
            {"key": "kubernetes.io/hostname", "operator": "In", "values": ["a"]}]}]}});
        let mut spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "local": {"path": "/disk"}, "nodeAffinity": affinity});
        assert_eq!(error_messages(&volume(spec.clone())), Vec::<String>::new());

        let old = volume(spec.clone());
        assert_eq!(old["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        spec["local"]["path"] = "/other".into();
        let mut errors = Errors::new();
        PersistentVolume.validate_update(&volume(spec.clone()), &old, &mut errors);
        assert_eq!(
            errors.iter().map(|error| &error.field).collect::<Vec<_>>(),
            ["spec.persistentvolumesource"]
        );

        let elsewhere = |source: Value| {
            let mut spec =
                json!({"accessModes": ["ReadWriteMany"], "capacity": {"storage": "1Gi"}});
            spec.as_object_mut()
                .unwrap()
                .extend(source.as_object().unwrap().clone());
            error_messages(&volume(spec))
        };
        let share = json!({"nfs": {"server": "s", "path": "/share"}});
        assert_eq!(elsewhere(share), Vec::<String>::new());

        let secret = json!({"name": "s"});
        let disk = json!({"csi": {"driver": "disks.example.com", "nodePublishSecretRef": secret}});
        let expected = [
            "spec.csi.volumeHandle: Required value",
            "spec.csi.nodePublishSecretRef.namespace: Required value",
        ];
        assert_eq!(elsewhere(disk), expected);
        spec["nodeAffinity"] = Value::Null;
        spec["nfs"] = json!({"server": "s", "path": "/"});
        assert_eq!(
            error_messages(&volume(spec)),
            [
                "spec.nfs: Forbidden: may not specify more than 1 volume type",
                "spec.nodeAffinity: Required value: Local volume requires node affinity",
            ]
        );
    }

    fn warnings(source: &str, policy: &str) -> Vec<String> {
        let spec = json!({source: {}, "persistentVolumeReclaimPolicy": policy});
        PersistentVolume.warnings(&json!({"spec": spec}))
    }

    #[test]
    fn only_unsupported_settings_cause_a_warning() {
        assert!(warnings("nfs", "Retain").is_empty());
        assert_eq!(warnings("nfs", "Recycle"), [RECYCLE_WARNING]);
        assert!(warnings("rbd", "Retain")[0].starts_with("spec.rbd: "));
    }
}
