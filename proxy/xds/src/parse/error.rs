//! Why a resource is refused: the field, the reason, the object.

use std::fmt;

use trireme_proxy_core::config::ConfigError;

use crate::pb::envoy::config::core::v3::Metadata;
use crate::{Kind, UnpackError, metadata};

/// A resource that cannot be applied. Its text is the NACK's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    /// None where the resource is of a type that is not known.
    pub kind: Option<Kind>,
    pub resource: String,
    /// Path of the field in Envoy's message; empty for the whole.
    pub field: String,
    pub reason: String,
    /// The Kubernetes object that caused that part of the resource, as its metadata names it.
    pub object: Option<String>,
}

impl ParseError {
    pub(super) fn new(kind: Kind, resource: &str, field_error: FieldError) -> ParseError {
        ParseError {
            kind: Some(kind),
            resource: resource.to_owned(),
            field: field_error.field(),
            reason: field_error.reason,
            object: field_error.object,
        }
    }

    pub(super) fn malformed(kind: Kind, error: UnpackError) -> ParseError {
        ParseError {
            kind: Some(kind),
            resource: String::new(),
            field: String::new(),
            reason: error.to_string(),
            object: None,
        }
    }

    pub(super) fn unknown_type(url: &str) -> ParseError {
        ParseError {
            kind: None,
            resource: String::new(),
            field: String::new(),
            reason: format!("resources of type {url:?} are not known"),
            object: None,
        }
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(kind) = self.kind {
            write!(f, "{kind} {:?}: ", self.resource)?;
        }
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.reason)?;
        if let Some(object) = &self.object {
            write!(f, " (caused by {object})")?;
        }
        Ok(())
    }
}

impl std::error::Error for ParseError {}

/// A refusal on its way up from the field where it arose.
#[derive(Debug)]
pub(super) struct FieldError {
    /// The field's path, innermost first.
    path: Vec<String>,
    reason: String,
    object: Option<String>,
}

pub(super) type ParseResult<T> = Result<T, FieldError>;

impl FieldError {
    fn field(&self) -> String {
        let mut field = String::new();
        for part in self.path.iter().rev() {
            if !field.is_empty() && !part.starts_with('[') {
                field.push('.');
            }
            field.push_str(part);
        }
        field
    }
}

impl From<ConfigError> for FieldError {
    fn from(error: ConfigError) -> FieldError {
        reason(error.to_string())
    }
}

impl From<UnpackError> for FieldError {
    fn from(error: UnpackError) -> FieldError {
        reason(error.to_string())
    }
}

/// A refusal of the value at hand.
pub(super) fn reason(reason: impl Into<String>) -> FieldError {
    FieldError {
        path: Vec::new(),
        reason: reason.into(),
        object: None,
    }
}

/// A refusal of a field of the message at hand.
pub(super) fn invalid_field(field: &str, message: impl Into<String>) -> FieldError {
    FieldError {
        path: vec![field.to_owned()],
        reason: message.into(),
        object: None,
    }
}

/// Refuses a field that is set and that we do not honour.
pub(super) fn unsupported(set: bool, field: &str) -> ParseResult<()> {
    if set {
        return Err(invalid_field(field, "is not supported by this proxy"));
    }
    Ok(())
}

/// The same for the first of several.
pub(super) fn reject_any_set(fields: &[(bool, &str)]) -> ParseResult<()> {
    fields
        .iter()
        .try_for_each(|(set, field)| unsupported(*set, field))
}

/// Where a refusal arose, added on its way up.
pub(super) trait At<T> {
    fn at(self, field: &str) -> ParseResult<T>;
    /// In the element of this index (and name, where it has one) of a list.
    fn at_element(self, field: &str, index: usize, name: &str) -> ParseResult<T>;
    /// The innermost object that is named wins.
    fn caused_by(self, metadata: Option<&Metadata>) -> ParseResult<T>;
}

impl<T, E: Into<FieldError>> At<T> for Result<T, E> {
    fn at(self, field: &str) -> ParseResult<T> {
        self.map_err(|error| {
            let mut field_error = error.into();
            field_error.path.push(field.to_owned());
            field_error
        })
    }

    fn at_element(self, field: &str, index: usize, name: &str) -> ParseResult<T> {
        self.map_err(|error| {
            let mut field_error = error.into();
            field_error.path.push(if name.is_empty() {
                format!("{field}[{index}]")
            } else {
                format!("{field}[{name}]")
            });
            field_error
        })
    }

    fn caused_by(self, metadata: Option<&Metadata>) -> ParseResult<T> {
        self.map_err(|error| {
            let mut field_error = error.into();
            if field_error.object.is_none() {
                field_error.object = metadata::object(metadata).map(str::to_owned);
            }
            field_error
        })
    }
}

/// Reads each element of a list.
pub(super) fn each<M, T>(
    field: &str,
    list: &[M],
    mut read: impl FnMut(&M) -> ParseResult<T>,
) -> ParseResult<Vec<T>> {
    let mut out = Vec::with_capacity(list.len());
    for (index, element) in list.iter().enumerate() {
        out.push(read(element).at_element(field, index, "")?);
    }
    Ok(out)
}
