//! Validation of a pod's `resourceClaims` and of its containers' references to them.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use super::field_cursor::{FieldCursor, check_unique};
use crate::checks::index_by;

/// Validates the resource claims of the pod spec at `path`.
pub fn check(value: &Value, path: &str, errors: &mut Errors) {
    let spec = FieldCursor {
        value,
        path: path.to_owned(),
    };
    let claims = spec.if_set("resourceClaims");
    let claims = claims.map_or_else(Vec::new, |claims| claims.set("name", usize::MAX, errors));
    for claim in &claims {
        let sources = ["resourceClaimName", "resourceClaimTemplateName"];
        claim.exactly_one(&sources, errors);
        for source in sources.iter().filter_map(|source| claim.if_set(source)) {
            source.name(name::subdomain, errors);
        }
    }

    let names = index_by(&value["resourceClaims"], "name");
    for list in ["initContainers", "containers"] {
        for (index, container) in items(&value[list]).iter().enumerate() {
            let Some(value) = container["resources"].get("claims") else {
                continue;
            };
            let path = format!("{path}.{list}[{index}].resources.claims");
            let references = FieldCursor { value, path }.list(usize::MAX, errors);
            check_unique(&references, &["name", "request"], errors);
            for reference in references {
                reference
                    .field("request")
                    .optional_name(name::label, errors);
                let name = &reference.value["name"];
                if !names.contains_key(name.as_str().unwrap_or_default()) {
                    errors.push(FieldError {
                        detail: "must be one of the names in pod.spec.resourceClaims".to_owned(),
                        ..FieldError::not_found(reference.path, name.clone())
                    });
                }
            }
        }
    }
}
