//! Errors for rejected xDS resources. Each error identifies the invalid field and gives the reason. It also names the
//! Kubernetes object from which the resource was generated.

use std::fmt;

use trireme_proxy_core::config::ConfigError;

use crate::pb::envoy::config::core::v3::Metadata;
use crate::{Kind, UnpackError, metadata};

/// Error for an xDS resource that cannot be applied. Its `Display` text is sent in the NACK.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    /// The resource type, or `None` if the type is unknown.
    pub kind: Option<Kind>,
    pub resource: String,
    /// Path of the field in the Envoy message. Empty if the error applies to the whole resource.
    pub field: String,
    pub reason: String,
    /// The Kubernetes object, such as a VirtualService, that produced the invalid part of the xDS resource. It is taken
    /// from the resource's metadata.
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
            reason: format!("unknown resource type {url:?}"),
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

/// A field-level error that accumulates its field path as it propagates to the top-level resource.
#[derive(Debug)]
pub(super) struct FieldError {
    /// Segments of the field path, innermost first.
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

/// Creates a parse error with an empty field path. The callers add the path as the error propagates.
pub(super) fn reason(reason: impl Into<String>) -> FieldError {
    FieldError {
        path: Vec::new(),
        reason: reason.into(),
        object: None,
    }
}

/// Creates an error for a field of the message being parsed.
pub(super) fn invalid_field(field: &str, message: impl Into<String>) -> FieldError {
    FieldError {
        path: vec![field.to_owned()],
        reason: message.into(),
        object: None,
    }
}

/// Returns an error for the unsupported `field` if `set` is true.
pub(super) fn unsupported(set: bool, field: &str) -> ParseResult<()> {
    if set {
        return Err(invalid_field(field, "is not supported by this proxy"));
    }
    Ok(())
}

/// Returns an error for the first unsupported field that is set. Each element of `fields` is a flag that tells whether
/// a field is set, and the name of that field.
pub(super) fn reject_any_set(fields: &[(bool, &str)]) -> ParseResult<()> {
    fields
        .iter()
        .try_for_each(|(set, field)| unsupported(*set, field))
}

/// Adds location context to an error as it propagates.
pub(super) trait ErrorContext<T> {
    fn at(self, field: &str) -> ParseResult<T>;
    /// Adds a list element to the error's path. The element is identified by `name`, or by `index` if it has no name.
    fn at_element(self, field: &str, index: usize, name: &str) -> ParseResult<T>;
    /// Attributes the error to the Kubernetes object, such as a VirtualService, that `metadata` names. If the error is
    /// already attributed to an object by a more deeply nested message, that object is kept.
    fn caused_by(self, metadata: Option<&Metadata>) -> ParseResult<T>;
}

impl<T, E: Into<FieldError>> ErrorContext<T> for Result<T, E> {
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

/// Parses each element of a list, adding the element's index to any error.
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
