//! Validation shared by ConfigMaps and Secrets: keys, total size and immutability.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

/// Maximum total size of the values of a ConfigMap or Secret.
pub(crate) const CONTENT_MAX_BYTES: usize = 1024 * 1024;

pub(crate) fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

pub(crate) fn decoded_bytes(value: &Value) -> Vec<u8> {
    value
        .as_str()
        .and_then(|text| BASE64.decode(text).ok())
        .unwrap_or_default()
}

pub(crate) fn check_key(key: &str, path: &str, errors: &mut Errors) {
    for message in name::config_key(key) {
        errors.push(FieldError::invalid(format!("{path}[{key}]"), key, message));
    }
}

/// If the stored ConfigMap or Secret has `immutable: true`, rejects changes to that flag and to the data `fields`.
pub(crate) fn immutable(new: &Value, old: &Value, fields: &[&str], errors: &mut Errors) {
    if old["immutable"].as_bool() != Some(true) {
        return;
    }
    let detail = "field is immutable when `immutable` is set";
    if new["immutable"].as_bool() != Some(true) {
        errors.push(FieldError::forbidden("immutable", detail));
    }
    for field in fields {
        let count = |object: &Value| object[*field].as_object().map_or(0, serde_json::Map::len);
        if new[*field] != old[*field] && !(count(new) == 0 && count(old) == 0) {
            errors.push(FieldError::forbidden(*field, detail));
        }
    }
}
