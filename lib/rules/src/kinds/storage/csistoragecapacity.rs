//! CSIStorageCapacity: the capacity that a CSI driver has for new volumes of a StorageClass in one topology segment.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, name};

use crate::checks::check_immutable;
use crate::kinds::rules::Rules;
use crate::printing::Column;
use crate::printing::cells::string;

pub(in crate::kinds) struct CsiStorageCapacity;

impl Rules for CsiStorageCapacity {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let class = text(object, "storageClassName");
        for problem in name::subdomain(class) {
            errors.push(FieldError::invalid("storageClassName", class, problem));
        }
        let size = Quantity::parse(text(object, "capacity"));
        if size.is_ok_and(|size| size.is_negative()) {
            let detail = "must be greater than or equal to 0";
            errors.push(FieldError::invalid(
                "capacity",
                object["capacity"].clone(),
                detail,
            ));
        }
        if !object["nodeTopology"].is_null() {
            metadata::selector(&object["nodeTopology"], "nodeTopology", errors);
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        for field in ["nodeTopology", "storageClassName"] {
            check_immutable(new, old, &[field], "field is immutable", errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "StorageClassName",
                "The StorageClass that the capacity applies to.",
            ),
            Column::text("Capacity", "The available capacity."),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            string(object, "storageClassName").into(),
            string(object, "capacity").into(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn capacity_is_mutable_but_class_is_not() {
        let capacity = |size: &str, class: &str| {
            json!({"metadata": {"name": "r"}, "storageClassName": class, "capacity": size,
                "nodeTopology": {"matchLabels": {"zone": "a"}}})
        };
        let old = capacity("1Gi", "fast");
        let new = capacity("2Gi", "fast");
        let mut errors = Errors::new();
        CsiStorageCapacity.validate(&new, &mut errors);
        CsiStorageCapacity.validate_update(&new, &old, &mut errors);
        assert_eq!(errors, []);
        CsiStorageCapacity.validate(&capacity("-1", ""), &mut errors);
        CsiStorageCapacity.validate_update(&capacity("1Gi", "slow"), &old, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        let expected = ["storageClassName", "capacity", "storageClassName"];
        assert_eq!(fields, expected);
    }
}
