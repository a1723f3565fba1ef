//! StorageClass: the provisioner and parameters for dynamically provisioned volumes.

use serde_json::Value;

use crate::defaults::default;
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Rules, age};
use crate::meta::{self, map_mut};
use crate::status::FieldError;
use crate::table::Column;
use crate::table::cells::string;
use crate::validate::{FieldFormat, FieldFormats, check_immutable, items, name, text};

pub static ROW: Row = Row {
    short_names: &["sc"],
    namespaced: false,
    ..grouped(
        "storage.k8s.io",
        "io.k8s.api.storage.v1",
        "StorageClass",
        "storageclasses",
        "storageclass",
        "/registry/storage.k8s.io/storageclasses",
        &StorageClass,
    )
};

/// The annotations that mark the default StorageClass, which applies to PersistentVolumeClaims that specify no class.
/// The beta annotation is still honoured.
pub const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

const MODES: [&str; 2] = ["Immediate", "WaitForFirstConsumer"];
const POLICIES: [&str; 2] = ["Delete", "Retain"];
const MAX_PARAMETERS: usize = 512;

/// Returns true if this is a default StorageClass.
pub fn is_default_class(class: &Value) -> bool {
    let mut annotations = DEFAULT_CLASS_ANNOTATIONS.iter();
    annotations.any(|marker| meta::annotation(class, marker) == Some("true"))
}

struct StorageClass;

impl Rules for StorageClass {
    fn default(&self, object: &mut Value) {
        let class = map_mut(object);
        default(class, "reclaimPolicy", "Delete");
        default(class, "volumeBindingMode", "Immediate");
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("allowedTopologies", FieldFormat::Set),
            (
                "allowedTopologies[].matchLabelExpressions",
                FieldFormat::Keyed("key"),
            ),
            (
                "allowedTopologies[].matchLabelExpressions[].values",
                FieldFormat::Set,
            ),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let provisioner = text(object, "provisioner");
        if provisioner.is_empty() {
            errors.push(FieldError::required("provisioner", ""));
        } else {
            for problem in name::qualified(&provisioner.to_lowercase()) {
                errors.push(FieldError::invalid("provisioner", provisioner, problem));
            }
        }

        let parameters = object["parameters"].as_object();
        let count = parameters.map_or(0, serde_json::Map::len);
        if count > MAX_PARAMETERS {
            let error = FieldError::too_many("parameters", count, MAX_PARAMETERS);
            errors.push(error);
        }

        if parameters.is_some_and(|parameters| parameters.contains_key("")) {
            let detail = "field can not be empty.";
            errors.push(FieldError::invalid("parameters", "", detail));
        }
        let policy = text(object, "reclaimPolicy");
        if !policy.is_empty() && !POLICIES.contains(&policy) {
            let error = FieldError::not_supported("reclaimPolicy", policy, &POLICIES);
            errors.push(error);
        }

        let mode = text(object, "volumeBindingMode");
        if !MODES.contains(&mode) {
            errors.push(FieldError::not_supported("volumeBindingMode", mode, &MODES));
        }
        for (index, term) in items(&object["allowedTopologies"]).iter().enumerate() {
            let path = format!("allowedTopologies[{index}].matchLabelExpressions");
            if items(&term["matchLabelExpressions"]).is_empty() {
                errors.push(FieldError::required(path.clone(), ""));
            }
            for (index, expression) in items(&term["matchLabelExpressions"]).iter().enumerate() {
                let path = format!("{path}[{index}]");
                for problem in name::qualified(text(expression, "key")) {
                    let key = text(expression, "key");
                    errors.push(FieldError::invalid(format!("{path}.key"), key, problem));
                }
                if items(&expression["values"]).is_empty() {
                    errors.push(FieldError::required(format!("{path}.values"), ""));
                }
            }
        }
    }

    /// Rejects changes to a StorageClass's provisioning settings, because existing volumes were created from them.
    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        for field in ["parameters", "provisioner", "reclaimPolicy"] {
            if new[field] != old[field] {
                let detail = format!("updates to {field} are forbidden.");
                errors.push(FieldError::forbidden(field, detail));
            }
        }
        let immutable = "field is immutable";
        check_immutable(new, old, &["volumeBindingMode"], immutable, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Provisioner", "The provisioner that creates the volumes."),
            Column::text(
                "ReclaimPolicy",
                "What happens to a volume when its claim is deleted.",
            ),
            Column::text(
                "VolumeBindingMode",
                "When volumes are provisioned and bound.",
            ),
            Column::text("AllowVolumeExpansion", "Whether claims can be expanded."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let marker = match is_default_class(object) {
            true => " (default)",
            false => "",
        };
        vec![
            format!("{}{marker}", meta::name(object)).into(),
            string(object, "provisioner").into(),
            string(object, "reclaimPolicy").into(),
            string(object, "volumeBindingMode").into(),
            (object["allowVolumeExpansion"] == true).into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn provisioning_is_immutable_but_expansion_is_not() {
        let mut class = json!({"metadata": {"name": "c", "annotations": {DEFAULT_CLASS_ANNOTATIONS[0]: "true"}},
            "provisioner": "example.com/disks"});
        StorageClass.default(&mut class);
        let mut errors = Errors::new();
        StorageClass.validate(&class, &mut errors);
        assert_eq!(errors, []);
        let now = jiff::Timestamp::UNIX_EPOCH;
        let cells = StorageClass.cells(&class, now);
        let expected_cells = ["c (default)", "example.com/disks", "Delete", "Immediate"];
        assert_eq!(cells[..4], expected_cells.map(Value::from));
        let mut changed = class.clone();
        changed["allowVolumeExpansion"] = true.into();
        StorageClass.validate_update(&changed, &class, &mut errors);
        assert_eq!(errors, []);
        changed["provisioner"] = "example.com/other".into();
        changed["volumeBindingMode"] = "WaitForFirstConsumer".into();
        StorageClass.validate_update(&changed, &class, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["provisioner", "volumeBindingMode"]);
    }
}
