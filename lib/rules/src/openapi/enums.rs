//! OpenAPI enum types (KEP-2887): publishes the values of Kubernetes' enum fields. Validation does not use them.

use serde_json::Value;

/// One line for each field: its type, its name, and its comma-separated values, of which one may be empty. `enums.py`
/// generates the table.
const TABLE: &str = include_str!("enums.txt");
/// The prefix that the table omits from type names.
const TYPE_PREFIX: &str = "io.k8s.api.";

/// Adds `enum` to the properties of the definition `name`. In a list or a map, it applies to the elements.
pub(super) fn add_values(name: &str, definition: &mut Value) {
    let Some(type_name) = name.strip_prefix(TYPE_PREFIX) else {
        return;
    };
    let fields = TABLE.lines().filter_map(|line| {
        line.strip_prefix(type_name)?
            .strip_prefix(' ')?
            .split_once(' ')
    });
    for (field, values) in fields {
        let Some(property) = definition.pointer_mut(&format!("/properties/{field}")) else {
            continue;
        };
        let element = match property["type"].as_str() {
            Some("array") => &mut property["items"],
            Some("object") => &mut property["additionalProperties"],
            _ => property,
        };
        element["enum"] = values.split(',').collect();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use trireme_model::kinds::Kinds;

    use crate::openapi::definitions::{definitions, to_v3};
    use crate::openapi::{v2, v2_protobuf};

    #[test]
    fn v3_has_the_values_of_strings_lists_and_maps() {
        let definitions = definitions();
        let property = |type_name: &str, field: &str| {
            let name = format!("io.k8s.api.core.v1.{type_name}");
            to_v3(&name, &definitions[&name], &mut Vec::new())["properties"][field].clone()
        };

        let policy = property("Container", "imagePullPolicy");
        assert_eq!(policy["enum"], json!(["Always", "IfNotPresent", "Never"]));
        assert_eq!(property("HostPathVolumeSource", "type")["enum"][0], "");
        assert!(property("Container", "image")["enum"].is_null());

        let modes = property("PersistentVolumeClaimStatus", "accessModes");
        assert_eq!(modes["items"]["enum"][0], "ReadOnlyMany");
        let statuses = property("PersistentVolumeClaimStatus", "allocatedResourceStatuses");
        assert!(statuses["additionalProperties"]["enum"].is_array());
    }

    #[test]
    fn v2_has_the_values_in_json_and_protobuf() {
        let kinds = Kinds::built_in();
        let document: Value = serde_json::from_slice(&v2(&kinds).bytes).unwrap();
        let container = &document["definitions"]["io.k8s.api.core.v1.Container"];
        let policy = &container["properties"]["imagePullPolicy"];
        assert_eq!(policy["enum"], json!(["Always", "IfNotPresent", "Never"]));

        // `Schema.enum` (field 20), which contains `Any.yaml` (field 2).
        let field: &[u8] = b"\xa2\x01\x11\x12\x0f\"IfNotPresent\"\n";
        let protobuf = v2_protobuf(&kinds);
        assert!(protobuf.windows(field.len()).any(|bytes| bytes == field));
    }
}
