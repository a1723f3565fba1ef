//! The errors of the schema check.

use serde_json::Value;

use crate::quantity::QuantityError;
use crate::status::{FieldError, Status};

/// The reason that an object does not match its schema, with the same text as Kubernetes' JSON decoder.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    #[error("json: cannot unmarshal {found} into Go value of type {expected}")]
    NotAnObject {
        found: String,
        expected: &'static str,
    },
    #[error(
        "json: cannot unmarshal {found} into Go struct field {owner}.{path} of type {expected}"
    )]
    WrongType {
        found: String,
        owner: &'static str,
        path: String,
        expected: String,
    },
    #[error("boolean or JSON schema expected")]
    NotBooleanOrSchema,
    #[error("{path}: {error}")]
    InvalidQuantity { path: String, error: QuantityError },
    #[error(
        "{path}: parsing time {text:?} as \"2006-01-02T15:04:05Z07:00\": cannot parse {text:?} as \"2006\""
    )]
    InvalidTime { path: String, text: String },
    #[error("{path}: illegal base64 data at input byte {position}")]
    InvalidBase64 { path: String, position: usize },
    /// The object has unknown or duplicate fields, and `fieldValidation` is `Strict`.
    #[error("strict decoding error: {}", describe_fields(unknown, duplicates).join(", "))]
    Strict {
        unknown: Vec<String>,
        duplicates: Vec<String>,
    },
    #[error("no OpenAPI schema was found for {0}")]
    UnknownType(String),
}

impl SchemaError {
    /// Returns the response to a request whose object, of the type `name` in `version`, has this error.
    pub fn into_status(self, name: &str, version: &str) -> Status {
        match self {
            SchemaError::UnknownType(_) => Status::internal(self.to_string()),
            _ => Status::bad_request(format!(
                "{name} in version {version:?} cannot be handled as a {name}: {self}"
            )),
        }
    }

    /// Returns the response to a patch whose result has this error. As in Kubernetes, it reports the patch as invalid.
    pub fn into_patch_status(self, patch: &Value) -> Status {
        if let SchemaError::UnknownType(_) = self {
            return Status::internal(self.to_string());
        }
        let error = FieldError::invalid("patch", patch.clone(), self.to_string());
        Status::invalid_kind("", "", "", vec![error])
    }
}

/// Returns one message for each unknown field, followed by the parser's messages about duplicate fields.
pub(super) fn describe_fields(unknown: &[String], duplicates: &[String]) -> Vec<String> {
    let unknown = unknown
        .iter()
        .map(|field| format!("unknown field {field:?}"));
    unknown.chain(duplicates.iter().cloned()).collect()
}
