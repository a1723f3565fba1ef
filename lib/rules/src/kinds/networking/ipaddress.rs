//! IPAddress: records that an IP address is allocated and which object it belongs to, so that the address is not
//! allocated to a second Service.

use std::net::IpAddr;

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use crate::checks::check_immutable;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::string;

/// The fields of `spec.parentRef`.
const PARENT_FIELDS: [&str; 4] = ["group", "resource", "namespace", "name"];

pub(in crate::kinds) struct IpAddress;

impl Rules for IpAddress {
    /// The name of an IPAddress object must be the canonical form of the address. Each address then has exactly one
    /// name, so it cannot be allocated twice.
    fn validate_name(&self, name: &str) -> Vec<String> {
        match name
            .parse::<IpAddr>()
            .map(|address| address.to_canonical().to_string())
        {
            Ok(canonical) if canonical == name => Vec::new(),
            Ok(canonical) => vec![format!("must be in canonical form ({canonical:?})")],
            Err(_) => name::address(name),
        }
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let parent = &object["spec"]["parentRef"];
        if parent.is_null() {
            errors.push(FieldError::required("spec.parentRef", ""));
            return;
        }
        for field in PARENT_FIELDS {
            let value = text(parent, field);
            let path = format!("spec.parentRef.{field}");
            let problems = match (field, value) {
                ("resource" | "name", "") => {
                    errors.push(FieldError::required(path, ""));
                    continue;
                }
                (_, "") => continue,
                ("group", _) => name::subdomain(value),
                _ => name::path_segment(value),
            };
            for problem in problems {
                errors.push(FieldError::invalid(path.as_str(), value, problem));
            }
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        // `spec.parentRef` is immutable. Compare its fields as strings, so that an empty `group` equals a missing
        // `group`.
        let after = &new["spec"]["parentRef"];
        let before = &old["spec"]["parentRef"];
        if PARENT_FIELDS
            .iter()
            .any(|field| text(after, field) != text(before, field))
        {
            check_immutable(
                new,
                old,
                &["spec", "parentRef"],
                "field is immutable",
                errors,
            );
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("ParentRef", "The object that the address is allocated to."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let parent = &object["spec"]["parentRef"];
        let parts = PARENT_FIELDS.map(|part| string(parent, part));
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        vec![
            meta::name(object).into(),
            parts.join("/").into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_is_shown_with_its_service() {
        let parent =
            json!({"group": "", "resource": "services", "namespace": "default", "name": "web"});
        let object = json!({"metadata": {"name": "10.43.0.9"}, "spec": {"parentRef": parent}});
        let cells = IpAddress.cells(&object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(
            cells[..2],
            ["10.43.0.9", "services/default/web"].map(Value::from)
        );
    }
}
