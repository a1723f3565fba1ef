//! StorageClass: the provisioner and parameters for dynamically provisioned volumes.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::is_default_class;
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name};

use crate::checks::check_immutable;
use crate::defaulting::default;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::string;

const MODES: [&str; 2] = ["Immediate", "WaitForFirstConsumer"];
const POLICIES: [&str; 2] = ["Delete", "Retain"];
const MAX_PARAMETERS: usize = 512;

pub(in crate::kinds) struct StorageClass;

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
    use serde_json::json;
    use trireme_model::kinds::DEFAULT_CLASS_ANNOTATIONS;

    use super::*;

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
