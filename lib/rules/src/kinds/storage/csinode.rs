//! CSINode: the CSI drivers that a node reports as installed.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name, not_negative};

use crate::checks::{index_by, volume};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::list;

/// Maximum length of the node ID that a driver reports.
const MAX_NODE_ID_BYTES: usize = 192;

pub(in crate::kinds) struct CsiNode;

impl Rules for CsiNode {
    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[("spec.drivers[].topologyKeys", FieldFormat::Set)];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let drivers = items(&object["spec"]["drivers"]);
        let mut seen = BTreeSet::new();
        for (index, driver) in drivers.iter().enumerate() {
            let path = format!("spec.drivers[{index}]");
            volume::driver(driver, &path, "name", errors);
            if !seen.insert(driver["name"].as_str()) {
                let name = driver["name"].clone();
                errors.push(FieldError::duplicate(format!("{path}.name"), name));
            }
            let id = text(driver, "nodeID");
            if id.is_empty() {
                errors.push(FieldError::required(format!("{path}.nodeID"), ""));
            } else if id.len() > MAX_NODE_ID_BYTES {
                let path = format!("{path}.nodeID");
                errors.push(FieldError::too_long(path, MAX_NODE_ID_BYTES));
            }
            let allocatable = format!("{path}.allocatable");
            not_negative(&driver["allocatable"], &allocatable, &["count"], errors);
            for key in items(&driver["topologyKeys"]) {
                for problem in name::qualified(key.as_str().unwrap_or_default()) {
                    let path = format!("{path}.topologyKeys");
                    errors.push(FieldError::invalid(path, key.clone(), problem));
                }
            }
        }
    }

    /// A CSI driver's node ID and topology keys are immutable: to change them, remove the driver's entry and add it
    /// again. The driver's volume limit can change.
    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let stored = index_by(&old["spec"]["drivers"], "name");
        for driver in items(&new["spec"]["drivers"]) {
            let differs = |before: &Value| {
                before["nodeID"] != driver["nodeID"]
                    || items(&before["topologyKeys"]) != items(&driver["topologyKeys"])
            };
            if stored
                .get(text(driver, "name"))
                .copied()
                .is_some_and(differs)
            {
                let detail = "field is immutable";
                errors.push(FieldError::invalid("spec.drivers", driver.clone(), detail));
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::integer("Drivers", "The number of CSI drivers on the node."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            list(&object["spec"], "drivers").len().into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn drivers_are_unique_and_have_a_node_id() {
        let node = json!({"metadata": {"name": "n"}, "spec": {"drivers": [
            {"name": "a.example.com", "nodeID": "1", "topologyKeys": ["topology.a/node"]},
            {"name": "a.example.com", "nodeID": "", "allocatable": {"count": -1}, "topologyKeys": ["a b"]},
        ]}});
        let mut errors = Errors::new();
        CsiNode.validate(&node, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        let expected = [
            "spec.drivers[1].name",
            "spec.drivers[1].nodeID",
            "spec.drivers[1].allocatable.count",
            "spec.drivers[1].topologyKeys",
        ];
        assert_eq!(fields, expected);
        let cells = CsiNode.cells(&node, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(cells[1], 2);
    }
}
