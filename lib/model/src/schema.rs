//! Schema checks for incoming objects: field types and unknown fields.
//!
//! The check also normalizes values to the form that Kubernetes stores: nulls are dropped, quantities and timestamps
//! are canonicalized, and unknown fields are pruned or rejected, depending on `fieldValidation`.

mod document;
mod error;
pub mod tree;
mod walk;

pub(crate) use document::parse_error;
pub use document::{decode_text, parse_documents, parse_json, parse_yaml};
pub use error::SchemaError;

use serde_json::Value;

use crate::status::{FieldError, Status};

/// Prefix of Istio's type names. Deprecated syntax in objects of these types is converted to the current syntax before
/// the schema check.
const ISTIO_PACKAGE: &str = "io.istio.";

/// The `fieldValidation` query parameter: how to handle unknown and duplicate fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

impl FieldValidation {
    /// Parses the query parameter. The default is `Warn`.
    pub fn parse(text: &str) -> Result<FieldValidation, Status> {
        match text {
            "Ignore" => Ok(FieldValidation::Ignore),
            "" | "Warn" => Ok(FieldValidation::Warn),
            "Strict" => Ok(FieldValidation::Strict),
            other => {
                let error = FieldError::not_supported(
                    "fieldValidation",
                    other,
                    &["Ignore", "Strict", "Warn"],
                );
                Err(Status::invalid_kind(
                    "meta.k8s.io",
                    "CreateOptions",
                    "",
                    vec![error],
                ))
            }
        }
    }
}

/// Checks a custom resource: `metadata` as for any kind, and the rest with `prune`, which applies the CRD schema and
/// returns the unknown fields. Returns warnings, or the reason for rejecting the object.
pub fn check_custom(
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
    prune: &dyn Fn(&mut Value) -> Vec<String>,
) -> Result<Vec<String>, SchemaError> {
    // Wrap the metadata in a ConfigMap in order to check it. Any built-in type would work, because only the metadata is
    // checked.
    let wrapper = tree::tree().index("io.k8s.api.core.v1.ConfigMap");
    let metadata = object.get_mut("metadata").map(Value::take);
    let mut unknown = Vec::new();
    if let (Some(wrapper), Some(metadata)) = (wrapper, metadata) {
        let mut wrapped = serde_json::json!({ "metadata": metadata });
        unknown = walk::walk(wrapper, &mut wrapped)?;
        if let Some(metadata) = wrapped.get_mut("metadata").map(Value::take) {
            object["metadata"] = metadata;
        }
    }
    unknown.extend(prune(object));
    apply_field_validation(unknown, duplicates, Vec::new(), mode)
}

/// Checks an object against the schema of a built-in type and normalizes it in place. Returns warnings for the client,
/// including the `duplicates` that the parser found. `definition` is the type's OpenAPI name, such as
/// `io.k8s.api.autoscaling.v1.Scale`.
pub fn check_type(
    definition: &str,
    version: &str,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    check_built_in(definition, object, duplicates, mode).map_err(|error| {
        let name = definition.rsplit('.').next().unwrap_or(definition);
        error.into_status(name, version)
    })
}

/// Checks a patched object against the schema of a built-in type, like [`check_type`]. `definition` is the type's
/// OpenAPI name.
pub fn check_patched_type(
    definition: &str,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
    patch: &Value,
) -> Result<Vec<String>, Status> {
    check_built_in(definition, object, duplicates, mode)
        .map_err(|error| error.into_patch_status(patch))
}

/// Checks an object of a built-in type. Returns warnings, or the reason for rejecting the object.
pub fn check_built_in(
    definition: &str,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, SchemaError> {
    let Some(root) = tree::tree().index(definition) else {
        return Err(SchemaError::UnknownType(definition.to_owned()));
    };
    let name = tree::tree().types[root].short_name();
    let legacy_warnings = if definition.starts_with(ISTIO_PACKAGE) {
        crate::istio::normalize(name, object)
    } else {
        Vec::new()
    };
    let unknown = walk::walk(root, object)?;
    apply_field_validation(unknown, duplicates, legacy_warnings, mode)
}

/// Turns unknown and duplicate fields into warnings or an error, according to `mode`.
fn apply_field_validation(
    unknown: Vec<String>,
    duplicates: Vec<String>,
    legacy_warnings: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, SchemaError> {
    match mode {
        FieldValidation::Ignore => Ok(legacy_warnings),
        FieldValidation::Warn => {
            let mut warnings = error::describe_fields(&unknown, &duplicates);
            warnings.extend(legacy_warnings);
            Ok(warnings)
        }
        FieldValidation::Strict if unknown.is_empty() && duplicates.is_empty() => {
            Ok(legacy_warnings)
        }
        FieldValidation::Strict => Err(SchemaError::Strict {
            unknown,
            duplicates,
        }),
    }
}
