//! The validation that the controllers share with the API server: names, labels, field formats and scheduling
//! constraints. `trireme-rules` validates whole objects.

mod crd;
pub mod field_format;
pub mod metadata;
pub mod name;
pub mod scheduling;

pub use crd::{APPROVAL_ANNOTATION, definition_approval, is_protected_group};
pub use field_format::{FieldFormat, FieldFormats};
pub use metadata::ANNOTATIONS_MAX_BYTES;

use base64::Engine;
use serde_json::Value;

use crate::json::text;
use crate::status::{Errors, FieldError};

/// Reports an error for each of `fields` whose value is negative.
pub fn not_negative(value: &Value, path: &str, fields: &[&str], errors: &mut Errors) {
    for field in fields {
        if let Some(number) = value[*field].as_i64().filter(|number| *number < 0) {
            let detail = "must be greater than or equal to 0";
            errors.push(FieldError::invalid(
                format!("{path}.{field}").trim_start_matches('.'),
                number,
                detail,
            ));
        }
    }
}

/// Reports an error if a string field is empty or not one of `allowed`.
pub fn one_of(value: &Value, path: &str, field: &str, allowed: &[&str], errors: &mut Errors) {
    match text(value, field) {
        "" => errors.push(FieldError::required(format!("{path}.{field}"), "")),
        actual if allowed.contains(&actual) => {}
        actual => errors.push(FieldError::not_supported(
            format!("{path}.{field}"),
            actual,
            allowed,
        )),
    }
}

/// Returns true if a base64-encoded CA bundle contains at least one PEM certificate.
pub fn is_bundle(bundle: &str) -> bool {
    let engine = &base64::engine::general_purpose::STANDARD;
    let text = engine
        .decode(bundle)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let block = text.as_deref().and_then(|text| {
        let (_, rest) = text.split_once("-----BEGIN CERTIFICATE-----")?;
        let (block, _) = rest.split_once("-----END CERTIFICATE-----")?;
        engine
            .decode(block.split_whitespace().collect::<String>())
            .ok()
    });
    // A DER certificate starts with the ASN.1 SEQUENCE tag.
    block.is_some_and(|block| block.first() == Some(&0x30))
}
