//! The errors of the protobuf codec.

use serde_json::Value;

use super::MAX_DEPTH;

/// The reason that a message cannot be decoded, or that a JSON value cannot be encoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("protobuf: unexpected EOF")]
    UnexpectedEof,
    #[error("protobuf: unexpected EOF or integer overflow")]
    InvalidVarint,
    #[error("protobuf: illegal tag")]
    IllegalTag,
    #[error("protobuf: illegal wire type {0}")]
    IllegalWireType(u64),
    #[error("protobuf: wrong wire type for a message or string: {wire_type}")]
    NotBytes { wire_type: &'static str },
    #[error("protobuf: wrong wire type for a number: {wire_type}")]
    NotANumber { wire_type: &'static str },
    #[error("protobuf: string is not valid UTF-8: {0}")]
    InvalidUtf8(#[from] std::str::Utf8Error),
    #[error("protobuf: messages are nested too deeply: the limit is {MAX_DEPTH} levels")]
    TooDeep,
    #[error("protobuf: duplicate field")]
    DuplicateField,
    #[error("embedded JSON: {0}")]
    EmbeddedJson(#[from] serde_json::Error),
    #[error(transparent)]
    InvalidTime(#[from] jiff::Error),
    #[error(transparent)]
    InvalidBase64(#[from] base64::DecodeError),
    #[error("expected a list or map")]
    NotACollection,
    #[error("number out of range")]
    NumberOutOfRange,
    #[error("unexpected value {0}")]
    UnexpectedValue(Value),
    #[error("{field}: {error}")]
    InField {
        field: &'static str,
        error: Box<CodecError>,
    },
}

impl CodecError {
    /// Adds the name of the field in which the error occurred.
    pub(super) fn in_field(self, field: &'static str) -> CodecError {
        CodecError::InField {
            field,
            error: Box::new(self),
        }
    }
}
