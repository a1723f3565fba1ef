//! Secret: confidential data such as passwords, tokens and keys.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};
use trireme_model::json::text;
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};

use crate::checks::check_immutable;
use crate::checks::content::{CONTENT_MAX_BYTES, check_key, decoded_bytes, entries, immutable};
use crate::defaulting::default_text;
use crate::kinds::rules::{Grants, Rules, age};
use crate::mesh_fields;
use crate::printing::{Column, cells};

pub(in crate::kinds) struct Secret;

impl Rules for Secret {
    fn default(&self, object: &mut Value) {
        let map = map_mut(object);
        default_text(map, "type", "Opaque");
        // Merge the write-only `stringData` into `data`, overwriting entries with the same key.
        if let Some(Value::Object(plain)) = map.remove("stringData")
            && !plain.is_empty()
        {
            let data = map_mut(map.entry("data").or_insert_with(|| json!({})));
            for (key, value) in plain {
                data.insert(key, BASE64.encode(value.as_str().unwrap_or("")).into());
            }
        }
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let data = &object["data"];
        let mut total_bytes = 0;
        for (key, value) in entries(data) {
            check_key(key, "data", errors);
            total_bytes += decoded_bytes(value).len();
        }
        if total_bytes > CONTENT_MAX_BYTES {
            errors.push(FieldError::too_long("data", CONTENT_MAX_BYTES));
        }
        check_type(object, data, errors);
        errors.extend(crate::checks::mesh_ca::check(object).err());
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        mesh_fields::secret_warnings(&object["data"])
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["type"], "field is immutable", errors);
        immutable(new, old, &["data"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Type", "The type of the Secret."),
            Column::text("Data", "The number of entries."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            cells::string(object, "type").into(),
            cells::entries(object, "data").into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            edit_reads: &["secrets"],
            edit: &["secrets"],
            ..Grants::default()
        }
    }
}

/// Validates the entries that each well-known Secret type requires.
fn check_type(object: &Value, data: &Value, errors: &mut Errors) {
    let required = |key: &str, errors: &mut Errors| {
        if data[key].is_null() {
            errors.push(FieldError::required(format!("data[{key}]"), ""));
        }
    };
    match text(object, "type") {
        "kubernetes.io/service-account-token" => {
            let annotation = "kubernetes.io/service-account.name";
            if text(&object["metadata"]["annotations"], annotation).is_empty() {
                errors.push(FieldError::required(
                    format!("metadata.annotations[{annotation}]"),
                    "",
                ));
            }
        }
        "kubernetes.io/dockercfg" => check_docker_config(data, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => check_docker_config(data, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth" if data["username"].is_null() && data["password"].is_null() => {
            errors.push(FieldError::required("data[username]", ""));
            errors.push(FieldError::required("data[password]", ""));
        }
        "kubernetes.io/ssh-auth" => required("ssh-privatekey", errors),
        "kubernetes.io/tls" => {
            required("tls.crt", errors);
            required("tls.key", errors);
        }
        _ => {}
    }
}

fn check_docker_config(data: &Value, key: &str, errors: &mut Errors) {
    let path = format!("data[{key}]");
    if data[key].is_null() {
        errors.push(FieldError::required(path, ""));
    } else if let Err(error) =
        serde_json::from_slice::<Option<Map<String, Value>>>(&decoded_bytes(&data[key]))
    {
        errors.push(FieldError::invalid(
            path,
            "<secret contents redacted>",
            match error.is_data() {
                // Do not use serde's error message, because it would quote the Secret's content.
                true => "must be a JSON object".to_owned(),
                false => error.to_string(),
            },
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn string_data_becomes_data() {
        let mut object = json!({"data": {"a": "eA==", "b": "eA=="}, "stringData": {"a": "new"}});
        Secret.default(&mut object);
        assert_eq!(
            object,
            json!({"type": "Opaque", "data": {"a": "bmV3", "b": "eA=="}})
        );
    }
}
