//! VolumeAttributesClass: volume parameters that a CSI driver can modify while the volume is in use.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::string;

/// Limits on the number and the total size of a VolumeAttributesClass's parameters. A StorageClass has the same limits.
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_BYTES: usize = 256 * 1024;

pub(in crate::kinds) struct VolumeAttributesClass;

impl Rules for VolumeAttributesClass {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let driver = text(object, "driverName");
        if driver.is_empty() {
            errors.push(FieldError::required("driverName", ""));
        } else {
            for problem in name::qualified(&driver.to_lowercase()) {
                errors.push(FieldError::invalid("driverName", driver, problem));
            }
        }

        let Some(parameters) = object["parameters"]
            .as_object()
            .filter(|parameters| !parameters.is_empty())
        else {
            let detail = "must contain at least one key/value pair";
            errors.push(FieldError::required("parameters", detail));
            return;
        };
        if parameters.len() > MAX_PARAMETERS {
            let count = parameters.len();
            errors.push(FieldError::too_many("parameters", count, MAX_PARAMETERS));
        }

        if parameters.contains_key("") {
            let detail = "field can not be empty.";
            errors.push(FieldError::invalid("parameters", "", detail));
        }
        let value_bytes = |value: &Value| value.as_str().map_or(0, str::len);
        let bytes = parameters.iter();
        let bytes: usize = bytes
            .map(|(key, value)| key.len() + value_bytes(value))
            .sum();
        if bytes > MAX_PARAMETERS_BYTES {
            errors.push(FieldError::too_long("parameters", MAX_PARAMETERS_BYTES));
        }
    }

    /// The driver and parameters are immutable, because existing volumes were configured from them.
    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        for field in ["driverName", "parameters"] {
            if new[field] != old[field] {
                let detail = format!("updates to {field} are forbidden.");
                errors.push(FieldError::forbidden(field, detail));
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("DriverName", "The CSI driver that the class applies to."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            string(object, "driverName").into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn parameters_are_required_and_immutable() {
        let class = json!({"metadata": {"name": "quick"}, "driverName": "disks.example.com",
            "parameters": {"iops": "3000"}});
        let mut errors = Errors::new();
        VolumeAttributesClass.validate(&class, &mut errors);
        VolumeAttributesClass.validate_update(&class, &class, &mut errors);
        assert_eq!(errors, []);
        let mut changed = class.clone();
        changed["driverName"] = "".into();
        changed["parameters"] = json!({});
        VolumeAttributesClass.validate(&changed, &mut errors);
        VolumeAttributesClass.validate_update(&changed, &class, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(
            fields,
            ["driverName", "parameters", "driverName", "parameters"]
        );
    }
}
