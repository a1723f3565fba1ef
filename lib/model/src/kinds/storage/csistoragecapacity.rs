//! CSIStorageCapacity: how much room a driver has for new volumes of a class, and for whom.

use serde_json::Value;

use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Rules};
use crate::meta;
use crate::quantity::Quantity;
use crate::status::FieldError;
use crate::table::Column;
use crate::table::cells::string;
use crate::validate::{fixed, metadata, name, text};

pub static ROW: Row = grouped(
    "storage.k8s.io",
    "io.k8s.api.storage.v1",
    "CSIStorageCapacity",
    "csistoragecapacities",
    "csistoragecapacity",
    "/registry/storage.k8s.io/csistoragecapacities",
    &CsiStorageCapacity,
);

struct CsiStorageCapacity;

impl Rules for CsiStorageCapacity {
    fn check(&self, object: &Value, errors: &mut Errors) {
        let class = text(object, "storageClassName");
        for fault in name::subdomain(class) {
            errors.push(FieldError::invalid("storageClassName", class, fault));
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

    fn check_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        for field in ["nodeTopology", "storageClassName"] {
            fixed(new, old, &[field], "field is immutable", errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("StorageClassName", "What volumes it is for."),
            Column::text("Capacity", "How much there is."),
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
    fn room_changes_and_whom_it_is_for_does_not() {
        let room = |size: &str, class: &str| {
            json!({"metadata": {"name": "r"}, "storageClassName": class, "capacity": size,
                "nodeTopology": {"matchLabels": {"zone": "a"}}})
        };
        let (old, new) = (room("1Gi", "fast"), room("2Gi", "fast"));
        let mut errors = Errors::new();
        CsiStorageCapacity.check(&new, &mut errors);
        CsiStorageCapacity.check_update(&new, &old, &mut errors);
        assert_eq!(errors, []);
        CsiStorageCapacity.check(&room("-1", ""), &mut errors);
        CsiStorageCapacity.check_update(&room("1Gi", "slow"), &old, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        let expected = ["storageClassName", "capacity", "storageClassName"];
        assert_eq!(fields, expected);
    }
}
