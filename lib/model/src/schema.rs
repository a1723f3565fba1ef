//! Types and unknown fields of incoming objects.
//!
//! The check also brings values into the one form Kubernetes stores: nulls are dropped, quantities and times are
//! written canonically, and unknown fields are pruned (or refused, as `fieldValidation` says).

#[cfg(test)]
mod arbitrary;
mod document;
mod structural;
pub mod tree;
mod walk;

pub use document::{parse_documents, parse_json, parse_yaml};
pub(crate) use structural::{ListType, Rule, SchemaType, field_path, shape};
pub use structural::{Part, Structural};

use serde_json::Value;

use crate::kinds::Kind;
use crate::status::{FieldError, Status};

/// Start of the names of Istio's types, whose old spellings are brought to today's before the check.
const ISTIO_PACKAGE: &str = "io.istio.";

/// The form of a kind's objects.
#[derive(Clone, Copy, Debug)]
pub enum Schema<'a> {
    /// A type of this program, by its index in the [`tree`].
    Type(usize),
    /// What a definition says.
    Structural(&'a Structural),
    /// Nothing is known of it.
    Unknown,
}

/// What to do about unknown and repeated fields: the query parameter `fieldValidation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

impl FieldValidation {
    /// Reads the query parameter; the server's default is to warn.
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

/// Checks an object of a kind of the table. Returns warnings for the client; the object is normalised in place.
pub fn check(
    kind: &Kind,
    object: &mut Value,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    check_parsed(kind, object, Vec::new(), mode)
}

/// As [`check`], with the duplicates that [`parse_json`] or [`parse_yaml`] found.
pub fn check_parsed(
    kind: &Kind,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, Status> {
    if let Schema::Structural(schema) = kind.schema() {
        return check_custom(schema, object, duplicates, mode).map_err(|error| {
            let (name, version) = (kind.kind(), kind.version());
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

/// Objects of a definition: their metadata is as everywhere, the rest as the schema says. Answers with warnings, or with why
/// the object is refused.
fn check_custom(
    schema: &Structural,
    object: &mut Value,
    duplicates: Vec<String>,
    mode: FieldValidation,
) -> Result<Vec<String>, String> {
    // A type with nothing but metadata that matters here.
    let wrapper = tree::tree().index("io.k8s.api.core.v1.ConfigMap");
    let metadata = object.get_mut("metadata").map(Value::take);
    let mut unknown = Vec::new();
    if let (Some(wrapper), Some(metadata)) = (wrapper, metadata) {
        let mut whole = serde_json::json!({ "metadata": metadata });
        unknown = walk::walk(wrapper, &mut whole)?;
        if let Some(metadata) = whole.get_mut("metadata").map(Value::take) {
            object["metadata"] = metadata;
        }
    }
    unknown.extend(schema.prune(object));
    schema.drop_nulls(object);
    apply_field_validation(unknown, duplicates, Vec::new(), mode)
}

/// As [`check_parsed`], for any type in the tree by its OpenAPI name (`io.k8s.api.autoscaling.v1.Scale`).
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

/// As [`check_parsed`], for what a patch made of an object: the patch is at fault, so it is named, as in Kubernetes.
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

/// As [`check_patched`], for any type in the tree by its OpenAPI name.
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

fn invalid_patch(patch: &Value, why: String) -> Status {
    let error = FieldError::invalid("patch", patch.clone(), why);
    Status::invalid_kind("", "", "", vec![error])
}

fn root(definition: &str) -> Result<(usize, &'static str), Status> {
    match tree::tree().index(definition) {
        Some(root) => Ok((root, tree::tree().types[root].short_name())),
        None => Err(Status::internal(format!("no schema for {definition}"))),
    }
}

/// Answers with warnings, or with why the object is refused.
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

/// What comes of unknown and repeated fields.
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
    let warned = |mut problems: Vec<String>| {
        problems.extend(legacy_warnings);
        problems
    };
    match mode {
        FieldValidation::Ignore => Ok(warned(Vec::new())),
        FieldValidation::Warn => Ok(warned(problems)),
        FieldValidation::Strict if problems.is_empty() => Ok(warned(Vec::new())),
        FieldValidation::Strict => Err(format!("strict decoding error: {}", problems.join(", "))),
    }
}
