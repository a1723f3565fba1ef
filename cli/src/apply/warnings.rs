//! Finds the results of a server-side apply that would surprise a user of `kubectl apply`.

use serde_json::Value;
use trireme_client::v2;
use trireme_rules::apply::has_client_side_manager;

pub fn for_result(manifest: &Value, result: &v2::OperationResult) -> Vec<String> {
    let content = result
        .object
        .as_ref()
        .and_then(|object| object.content.as_ref());
    let Some(v2::object::Content::Json(json)) = content else {
        return Vec::new();
    };
    let stored = serde_json::from_slice(json).unwrap_or_default();

    let mut warnings = Vec::new();
    find_emptied_nulls(manifest, &stored, "", &mut warnings);
    // Release 0.2.0 ignores `migrate_client_side`.
    if has_client_side_manager(&stored) {
        warnings.push(
            "the server did not take over the fields of `kubectl apply`, so removed fields remain; \
             upgrade the servers and run the command again"
                .to_owned(),
        );
    }
    warnings
}

/// Warns about each null that was stored as an empty string. A client-side apply would have left out its key.
fn find_emptied_nulls(manifest: &Value, stored: &Value, path: &str, warnings: &mut Vec<String>) {
    match manifest {
        Value::Null if stored == "" => warnings.push(format!(
            "{path} is null, which is stored as an empty string; remove the key to leave it unset"
        )),
        Value::Object(fields) => {
            for (name, value) in fields {
                let stored_name = match (path, name.as_str()) {
                    ("", "stringData") => "data",
                    (_, name) => name,
                };
                find_emptied_nulls(
                    value,
                    &stored[stored_name],
                    &format!("{path}.{name}"),
                    warnings,
                );
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                find_emptied_nulls(item, &stored[index], &format!("{path}[{index}]"), warnings);
            }
        }
        _ => {}
    }
}
