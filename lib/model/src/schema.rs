//! Schema checks for incoming objects: field types and unknown fields.
//!
//! The check also normalizes values to the form that Kubernetes stores: nulls are dropped, quantities and timestamps
//! are canonicalized, and unknown fields are pruned or rejected, depending on `fieldValidation`.

#[cfg(test)]
mod arbitrary;
mod document;
mod structural;
pub mod tree;
mod walk;

pub use document::{decode_text, parse_documents, parse_json, parse_yaml};
pub(crate) use structural::{ListType, Rule, SchemaType, field_path, shape};
pub use structural::{Part, Structural};

use serde_json::Value;

use crate::kinds::Kind;
use crate::status::{FieldError, Status};

/// Prefix of Istio's type names. Deprecated syntax in objects of these types is converted to the current syntax before
/// the schema check.
const ISTIO_PACKAGE: &str = "io.istio.";

/// The schema of a kind.
#[derive(Clone, Copy, Debug)]
pub enum Schema<'a> {
    /// The schema of a built-in type. The value is the type's index in the table of built-in types ([`tree`]).
    Type(usize),
    /// The structural schema from a CRD.
    Structural(&'a Structural),
    /// No schema is available.
    Unknown,
}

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
                let error = crate::status::FieldError::not_supported(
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

/// Checks an object against its kind's schema and normalizes it in place. Returns warnings for the client.
pub fn check(
    kind: &Kind,
    object: &mut Value,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    check_parsed(kind, object, Vec::new(), mode)
}

/// Checks an object against its kind's schema, like [`check`]. Also reports the duplicate fields that [`parse_json`] or
/// [`parse_yaml`] found.
pub fn check_parsed(
    kind: &Kind,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    if let Schema::Structural(schema) = kind.schema() {
        return check_custom(schema, object, duplicates, mode).map_err(|error| {
            let name = kind.kind();
            let version = kind.version();
            Status::bad_request(format!(
                "{name} in version {version:?} cannot be handled as a {name}: {error}"
            ))
        });
    }
    check_type(
        &kind.openapi_name(),
        kind.version(),
        object,
        duplicates,
        mode,
    )
}

/// Checks a custom resource: `metadata` as for any kind, and the rest against the CRD schema. Returns warnings, or the
/// reason for rejecting the object.
fn check_custom(
    schema: &Structural,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, String> {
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
    unknown.extend(schema.prune(object));
    schema.drop_nulls(object);
    apply_field_validation(unknown, duplicates, Vec::new(), mode)
}

/// Checks an object against the schema of a built-in type, like [`check_parsed`]. `definition` is the type's OpenAPI
/// name, such as `io.k8s.api.autoscaling.v1.Scale`.
pub fn check_type(
    definition: &str,
    version: &str,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    let (root, name) = root(definition)?;
    check_built_in(definition, root, object, duplicates, mode).map_err(|error| {
        Status::bad_request(format!(
            "{name} in version {version:?} cannot be handled as a {name}: {error}"
        ))
    })
}

/// Checks a patched object against its kind's schema, like [`check_parsed`]. As in Kubernetes, an error reports the
/// patch as invalid.
pub fn check_patched(
    kind: &Kind,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
    patch: &Value,
) -> Result<Vec<String>, Status> {
    if let Schema::Structural(schema) = kind.schema() {
        return check_custom(schema, object, duplicates, mode)
            .map_err(|error| invalid_patch(patch, error));
    }
    check_patched_type(&kind.openapi_name(), object, duplicates, mode, patch)
}

/// Checks a patched object against the schema of a built-in type, like [`check_patched`]. `definition` is the type's
/// OpenAPI name.
pub fn check_patched_type(
    definition: &str,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
    patch: &Value,
) -> Result<Vec<String>, Status> {
    let (root, _) = root(definition)?;
    check_built_in(definition, root, object, duplicates, mode)
        .map_err(|error| invalid_patch(patch, error))
}

fn invalid_patch(patch: &Value, reason: String) -> Status {
    let error = FieldError::invalid("patch", patch.clone(), reason);
    Status::invalid_kind("", "", "", vec![error])
}

fn root(definition: &str) -> Result<(usize, &'static str), Status> {
    match tree::tree().index(definition) {
        Some(root) => Ok((root, tree::tree().types[root].short_name())),
        None => Err(Status::internal(format!(
            "no OpenAPI schema was found for {definition}"
        ))),
    }
}

/// Checks an object of a built-in type. Returns warnings, or the reason for rejecting the object.
fn check_built_in(
    definition: &str,
    root: usize,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, String> {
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
) -> Result<Vec<String>, String> {
    let mut problems: Vec<String> = unknown
        .into_iter()
        .map(|field| format!("unknown field {field:?}"))
        .collect();
    problems.extend(duplicates);
    let with_legacy_warnings = |mut problems: Vec<String>| {
        problems.extend(legacy_warnings);
        problems
    };
    match mode {
        FieldValidation::Ignore => Ok(with_legacy_warnings(Vec::new())),
        FieldValidation::Warn => Ok(with_legacy_warnings(problems)),
        FieldValidation::Strict if problems.is_empty() => Ok(with_legacy_warnings(Vec::new())),
        FieldValidation::Strict => Err(format!("strict decoding error: {}", problems.join(", "))),
    }
}
