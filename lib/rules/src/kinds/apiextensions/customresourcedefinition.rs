//! CustomResourceDefinition (CRD). The kinds that a CRD defines are built in [`trireme_model::kinds::custom`].

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::kinds::{DEFINITION_FINALIZER, set_definition_condition};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};

use crate::checks::crd;
use crate::defaulting::{child, default, default_text, text as field};
use crate::kinds::rules::Rules;

pub(in crate::kinds) struct CustomResourceDefinition;

/// Returns the name of the CRD's storage version.
fn storage_version(object: &Value) -> Option<&str> {
    let mut versions = items(&object["spec"]["versions"]).iter();
    versions.find(|version| version["storage"] == true)?["name"].as_str()
}

/// Adds the current storage version to `status.storedVersions`.
fn record_stored_version(object: &mut Value) {
    let Some(version) = storage_version(object).map(Value::from) else {
        return;
    };
    let stored = child(object, "status")
        .entry("storedVersions")
        .or_insert_with(|| json!([]));
    if let Some(stored) = stored.as_array_mut()
        && !stored.contains(&version)
    {
        stored.push(version);
    }
}

impl Rules for CustomResourceDefinition {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        let conversion = spec
            .entry("conversion")
            .or_insert_with(|| json!({"strategy": "None"}));
        if let Some(service) = conversion.pointer_mut("/webhook/clientConfig/service")
            && service.is_object()
        {
            default(map_mut(service), "port", 443);
        }
        if let Some(names) = spec.get_mut("names").and_then(Value::as_object_mut) {
            let kind = field(names, "kind").to_owned();
            default_text(names, "singular", &kind.to_lowercase());
            if !kind.is_empty() {
                default_text(names, "listKind", &format!("{kind}List"));
            }
        }
        if items(&object["status"]["storedVersions"]).is_empty() {
            record_stored_version(object);
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn requires_resource_version(&self) -> bool {
        true
    }

    fn initial_status(&self, object: &Value) -> Option<Value> {
        let version = storage_version(object);
        Some(json!({"storedVersions": version.into_iter().collect::<Vec<_>>()}))
    }

    fn prepare_update(&self, new: &mut Value, _old: &Value) {
        record_stored_version(new);
    }

    /// Runs when a CRD is deleted. Adds the cleanup finalizer, which keeps the CRD until all of its custom resources
    /// have been deleted.
    fn prepare_delete(&self, object: &mut Value, now: jiff::Timestamp) {
        let mut finalizers = meta::finalizers(object);
        if !finalizers.iter().any(|one| one == DEFINITION_FINALIZER) {
            finalizers.push(DEFINITION_FINALIZER.to_owned());
            meta::set_finalizers(object, &finalizers);
        }
        let message =
            "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
        let reason = "InstanceDeletionPending";
        set_definition_condition(object, "Terminating", "True", reason, message, now);
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        crd::check(object, errors);
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let expected = format!("{}.{}", text(&spec["names"], "plural"), text(spec, "group"));
        let name = meta::name(object);
        if !name.is_empty() && name != expected {
            let detail = "must be spec.names.plural+\".\"+spec.group";
            errors.push(FieldError::invalid("metadata.name", name, detail));
        }
        crd::check_approval(object, None, errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        crd::check_update(new, old, errors);
        crd::check_approval(new, Some(old), errors);
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        let names = &new["status"]["acceptedNames"];
        crd::check_names(names, "status.acceptedNames", errors);
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        crd::unknown_formats(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_versions_accumulate() {
        let mut object = json!({"spec": {"names": {"kind": "Backup"}, "versions": [{"name": "v1", "storage": true}]}});
        CustomResourceDefinition.default(&mut object);
        assert_eq!(object["status"]["storedVersions"], json!(["v1"]));
        assert_eq!(
            object["spec"]["names"],
            json!({"kind": "Backup", "listKind": "BackupList", "singular": "backup"})
        );
        assert_eq!(object["spec"]["conversion"]["strategy"], "None");
        let old = object.clone();
        object["spec"]["versions"] =
            json!([{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]);
        CustomResourceDefinition.prepare_update(&mut object, &old);
        assert_eq!(object["status"]["storedVersions"], json!(["v1", "v2"]));
    }

    #[test]
    fn deletion_waits_for_custom_resources() {
        let mut object =
            json!({"status": {"conditions": [{"type": "Established", "status": "True"}]}});
        let now = jiff::Timestamp::UNIX_EPOCH;
        CustomResourceDefinition.prepare_delete(&mut object, now);
        CustomResourceDefinition.prepare_delete(&mut object, now);
        assert_eq!(meta::finalizers(&object), [DEFINITION_FINALIZER]);
        let conditions = items(&object["status"]["conditions"]);
        assert_eq!(conditions.len(), 2);
        assert_eq!(conditions[1]["reason"], "InstanceDeletionPending");
    }
}
