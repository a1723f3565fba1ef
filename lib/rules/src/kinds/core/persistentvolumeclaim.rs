//! PersistentVolumeClaim: a request for persistent storage.

use serde_json::{Map, Value, json};
use trireme_model::meta;
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats};

use crate::checks::claim;
use crate::checks::resources::RESOURCE_LIST;
use crate::defaulting::{child, default};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, or, string};

/// The legacy annotation that predates `spec.storageClassName`.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

pub(in crate::kinds) struct PersistentVolumeClaim;

/// Checks the keys of a map by resource name. `storage` is the only built-in resource of a claim.
fn check_resource_names(resources: &Value, path: &str, errors: &mut Errors) {
    for name in resources.as_object().into_iter().flat_map(Map::keys) {
        let is_built_in = !name.contains('/') || name.contains("kubernetes.io/");
        if is_built_in && name != "storage" {
            errors.push(FieldError::not_supported(path, name.as_str(), &["storage"]));
        }
    }
}

impl Rules for PersistentVolumeClaim {
    fn default(&self, object: &mut Value) {
        default(child(object, "spec"), "volumeMode", "Filesystem");
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"phase": "Pending"}))
    }

    fn prepare_create(&self, object: &mut Value) {
        sync_data_sources(child(object, "spec"), false);
    }

    /// If an update of a PersistentVolumeClaim sets only one of `dataSource` and `dataSourceRef`, copies it to the
    /// other field. A client that knows only one of the two fields drops the other when it writes the claim back.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        let had_source = ["dataSource", "dataSourceRef"]
            .iter()
            .any(|field| !old["spec"][field].is_null());
        sync_data_sources(child(new, "spec"), had_source);
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("status.capacity", RESOURCE_LIST),
            ("status.allocatedResources", RESOURCE_LIST),
            (
                "status.allocatedResources",
                FieldFormat::Custom(check_resource_names),
            ),
            (
                "status.allocatedResourceStatuses",
                FieldFormat::Custom(check_resource_names),
            ),
            (
                "status.allocatedResourceStatuses.storage",
                FieldFormat::OneOf(&[
                    "ControllerResizeInProgress",
                    "ControllerResizeInfeasible",
                    "NodeResizeInProgress",
                    "NodeResizeInfeasible",
                    "NodeResizePending",
                ]),
            ),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        claim::spec(&object["spec"], "spec", errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        if meta::annotation(new, CLASS_ANNOTATION) != meta::annotation(old, CLASS_ANNOTATION) {
            errors.push(FieldError::invalid(
                format!("metadata.annotations[{CLASS_ANNOTATION}]"),
                meta::annotation(new, CLASS_ANNOTATION).unwrap_or_default(),
                "field is immutable",
            ));
        }
        if immutable_spec(new, old) != immutable_spec(old, old) {
            let detail = "spec is immutable after creation except resources.requests and \
                          volumeAttributesClassName for bound claims";
            errors.push(FieldError::forbidden("spec", detail));
        }
        let has = size(&old["status"]["capacity"]);
        let requested = size(&new["spec"]["resources"]["requests"]);
        let before = size(&old["spec"]["resources"]["requests"]);
        if requested < before && requested <= has {
            let detail = "field can not be less than status.capacity";
            errors.push(FieldError::forbidden(
                "spec.resources.requests.storage",
                detail,
            ));
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Status", "The phase of the claim."),
            Column::text("Volume", "The volume that the claim is bound to."),
            Column::text("Capacity", "The size of the bound volume."),
            Column::text("Access Modes", "The access modes of the bound volume."),
            Column::text("StorageClass", "The StorageClass of the claim."),
            Column::text(
                "VolumeAttributesClass",
                "The VolumeAttributesClass of the claim.",
            ),
            Column::AGE,
            Column::wide("VolumeMode", "The volume mode: Filesystem or Block."),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let volume = string(spec, "volumeName");
        let (capacity, modes) = match volume {
            "" => ("", String::new()),
            _ => (
                or(string(&status["capacity"], "storage"), "0"),
                access_modes(status),
            ),
        };
        vec![
            meta::name(object).into(),
            phase(object).into(),
            volume.into(),
            capacity.into(),
            modes.into(),
            class(object).into(),
            or(string(spec, "volumeAttributesClassName"), "<unset>").into(),
            age(object, now),
            or(string(spec, "volumeMode"), "<unset>").into(),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["persistentvolumeclaims", "persistentvolumeclaims/status"],
            edit: &["persistentvolumeclaims"],
            ..Grants::default()
        }
    }
}

/// Keeps a PersistentVolumeClaim's `dataSource` and `dataSourceRef` in sync. As in Kubernetes, a `dataSource` is
/// dropped if it refers to neither a PersistentVolumeClaim nor a VolumeSnapshot. It is kept if the stored claim already
/// had a data source (`had_source`).
fn sync_data_sources(spec: &mut Map<String, Value>, had_source: bool) {
    let is_empty = |field: &str| spec.get(field).is_none_or(Value::is_null);
    let is_known = |source: &Value| {
        matches!(
            (string(source, "apiGroup"), string(source, "kind")),
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        )
    };
    if !had_source && is_empty("dataSourceRef") && !spec.get("dataSource").is_some_and(is_known) {
        spec.remove("dataSource");
    }
    for (from, to) in [
        ("dataSource", "dataSourceRef"),
        ("dataSourceRef", "dataSource"),
    ] {
        let source = spec.get(from).filter(|source| !source.is_null());
        if let Some(source) = source.cloned()
            && string(&source, "namespace").is_empty()
        {
            default(spec, to, source);
        }
    }
}

/// Returns the StorageClass of a claim or volume, from the legacy annotation or the spec.
pub(super) fn class(object: &Value) -> &str {
    let class_name = string(&object["spec"], "storageClassName");
    meta::annotation(object, CLASS_ANNOTATION).unwrap_or(class_name)
}

/// Returns the phase in the status, or `Terminating` for an object that is being deleted.
pub(super) fn phase(object: &Value) -> &str {
    match meta::deletion_timestamp(object) {
        Some(_) => "Terminating",
        None => string(&object["status"], "phase"),
    }
}

/// Returns the access modes in abbreviated form, such as `RWO,ROX`.
pub(super) fn access_modes(spec_or_status: &Value) -> String {
    let short = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let has = |mode: &str| {
        list(spec_or_status, "accessModes")
            .iter()
            .any(|listed| listed == mode)
    };
    let short = short.iter().filter(|(mode, _)| has(mode));
    let short: Vec<&str> = short.map(|(_, short)| *short).collect();
    short.join(",")
}

fn size(amounts: &Value) -> Option<Quantity> {
    Quantity::parse(amounts["storage"].as_str()?).ok()
}

/// Returns a PersistentVolumeClaim's spec without the fields that an update may change, for comparison with the stored
/// claim `old`. The volume name and the storage class can each be set once. The size and the volume attributes class
/// can change once the claim is bound.
fn immutable_spec(object: &Value, old: &Value) -> Value {
    let mut spec = object["spec"].clone();
    let before = &old["spec"];
    let bound = old["status"]["phase"] == "Bound";
    let same_size = size(&spec["resources"]["requests"]) == size(&before["resources"]["requests"]);
    if bound || same_size {
        spec["resources"]["requests"]["storage"] = Value::Null;
    }
    if bound && !spec["volumeAttributesClassName"].is_null() {
        spec["volumeAttributesClassName"] = before["volumeAttributesClassName"].clone();
    }
    if string(before, "volumeName").is_empty() {
        spec["volumeName"] = Value::Null;
    }
    let annotated = meta::annotation(old, CLASS_ANNOTATION);
    let is_allowed_class = |class: &Value| annotated.is_none_or(|class_name| class == class_name);
    if before["storageClassName"].is_null() && is_allowed_class(&spec["storageClassName"]) {
        spec["storageClassName"] = Value::Null;
    }
    // Remove the null fields, including those that were cleared above, so that null and absent fields compare as equal.
    if let Some(spec) = spec.as_object_mut() {
        spec.retain(|_, value| !value.is_null());
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(spec: &Value, phase: &str) -> Value {
        let mut object = json!({"metadata": {"name": "data"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        for (field, value) in spec.as_object().unwrap() {
            object["spec"][field] = value.clone();
        }
        PersistentVolumeClaim.default(&mut object);
        object["status"] = json!({"phase": phase, "capacity": {"storage": "1Gi"}});
        object
    }

    fn invalid_fields(new: &Value, old: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        PersistentVolumeClaim.validate(new, &mut errors);
        PersistentVolumeClaim.validate_update(new, old, &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn volume_and_class_are_set_once_and_bound_claims_expand() {
        let plain = claim(&json!({}), "Pending");
        let with_class = claim(
            &json!({"volumeName": "v", "storageClassName": "fast"}),
            "Pending",
        );
        assert_eq!(invalid_fields(&with_class, &plain), Vec::<String>::new());
        assert_eq!(invalid_fields(&plain, &with_class), ["spec"]);
        let size = |size: &str| json!({"resources": {"requests": {"storage": size}}});
        let larger = claim(&size("2Gi"), "Pending");
        assert_eq!(invalid_fields(&larger, &plain), ["spec"]);
        assert_eq!(
            invalid_fields(&claim(&size("1024Mi"), "Pending"), &plain),
            Vec::<String>::new()
        );
        let bound = claim(&json!({}), "Bound");
        assert_eq!(invalid_fields(&larger, &bound), Vec::<String>::new());
        let smaller = claim(&size("500Mi"), "Bound");
        assert_eq!(
            invalid_fields(&smaller, &bound),
            ["spec.resources.requests.storage"]
        );
        let other_modes = claim(&json!({"accessModes": ["ReadWriteMany"]}), "Bound");
        assert_eq!(invalid_fields(&other_modes, &bound), ["spec"]);
    }

    #[test]
    fn data_source_and_data_source_ref_stay_in_sync() {
        let snapshot =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
        let disk = json!({"kind": "PersistentVolumeClaim", "name": "disk"});
        let foreign = json!({"apiGroup": "example.com", "kind": "Backup", "name": "b"});
        let created = |source: Value| {
            let mut object = claim(&source, "Pending");
            PersistentVolumeClaim.prepare_create(&mut object);
            object
        };
        for source in [&snapshot, &disk] {
            for field in ["dataSource", "dataSourceRef"] {
                let object = created(json!({field: source}));
                assert_eq!(object["spec"]["dataSource"], *source);
                assert_eq!(object["spec"]["dataSourceRef"], *source);
                assert_eq!(invalid_fields(&object, &object), Vec::<String>::new());
            }
        }

        assert_eq!(
            created(json!({"dataSourceRef": foreign}))["spec"]["dataSource"],
            foreign
        );
        assert!(created(json!({"dataSource": foreign}))["spec"]["dataSourceRef"].is_null());

        // Simulate an older client that knows only `dataSource`, and therefore drops `dataSourceRef` when it updates
        // the claim. The update must be accepted.
        let old = created(json!({"dataSourceRef": foreign}));
        let mut new = claim(&json!({"dataSource": foreign}), "Pending");
        PersistentVolumeClaim.prepare_update(&mut new, &old);
        assert_eq!(invalid_fields(&new, &old), Vec::<String>::new());

        let mut errors = Errors::new();
        let two = claim(&json!({"dataSource": disk, "dataSourceRef": snapshot}), "");
        PersistentVolumeClaim.validate(&two, &mut errors);
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            messages,
            ["spec: Invalid value: {}: must match dataSourceRef"]
        );
    }

    #[test]
    fn invalid_claim_reports_each_field() {
        let mut errors = Errors::new();
        let object = json!({"spec": {"accessModes": ["ReadWriteOncePod", "Often"],
            "resources": {"requests": {"storage": "0"}}, "volumeMode": "Tape"}});
        PersistentVolumeClaim.validate(&object, &mut errors);
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            messages,
            [
                "spec.accessModes: Unsupported value: \"Often\": supported values: \"ReadOnlyMany\", \
                 \"ReadWriteMany\", \"ReadWriteOnce\", \"ReadWriteOncePod\"",
                "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
                "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
                "spec.volumeMode: Unsupported value: \"Tape\": supported values: \"Block\", \"Filesystem\"",
            ]
        );
    }
}
