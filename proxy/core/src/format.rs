//! Envoy's format strings: text with command operators such as `%REQ(:authority)%`, used by
//! header additions, access logs and local replies.

mod certificate;
mod operator;
mod parse;
mod strftime;

use std::fmt::Write as _;
use std::sync::Arc;

pub use certificate::CertificateField;
pub use operator::{Operator, StreamInfo};
pub use strftime::strftime;

/// A parsed format string.
#[derive(Clone, Debug, PartialEq)]
pub struct Format {
    segments: Vec<Segment>,
}

#[derive(Clone, Debug, PartialEq)]
enum Segment {
    Text(Arc<str>),
    Operator {
        operator: Operator,
        max_length: Option<usize>,
    },
}

/// The error for a format string that is not valid in Envoy's command operator syntax.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The string ends within an operator's name.
    #[error("no closing % after {0:?}")]
    UnterminatedName(String),
    /// An opening `%` is followed by this text instead of an operator's name.
    #[error("missing operator name before {0:?}")]
    MissingName(String),
    /// The named operator's argument has no closing parenthesis.
    #[error("missing closing parenthesis after {0}(")]
    UnterminatedArgument(String),
    /// The named operator has no closing `%`.
    #[error("no closing % after {0}")]
    UnterminatedOperator(String),
    /// An operator's maximum length is not a number.
    #[error("length {length:?} of {operator} is not a number")]
    InvalidLength {
        /// The operator's name.
        operator: String,
        /// The text in place of the length.
        length: String,
    },
    /// The named operator reads a header, but has no argument.
    #[error("{0} requires a header name in parentheses")]
    MissingHeaderName(String),
    /// Envoy has no operator of this name.
    #[error("unknown operator {0}")]
    UnknownOperator(String),
}

impl Format {
    /// Parses Envoy's format string syntax, in which `%%` is a literal percent sign.
    ///
    /// # Errors
    /// Fails if an operator is unterminated, is unknown or has an invalid argument.
    pub fn parse(text: &str) -> Result<Format, FormatError> {
        parse::parse_segments(text).map(|segments| Format { segments })
    }

    /// Creates a format that consists of literal text.
    #[must_use]
    pub fn text(text: &str) -> Format {
        Format {
            segments: vec![Segment::Text(Arc::from(text))],
        }
    }

    /// Returns the literal text if the format has no operators.
    #[must_use]
    pub fn as_text(&self) -> Option<&str> {
        match self.segments.as_slice() {
            [] => Some(""),
            [Segment::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// If the format string is a single command operator such as `%RESPONSE_CODE%`, with no other text, returns that
    /// operator. JSON access logs write such a value with its own type instead of as a string.
    #[must_use]
    pub fn as_operator(&self) -> Option<&Operator> {
        match self.segments.as_slice() {
            [Segment::Operator { operator, .. }] => Some(operator),
            _ => None,
        }
    }

    /// Evaluates the format string for the request described by `info`, and appends the result to `out`. The text
    /// `absent` replaces each value that is missing. Callers pass `-` for access logs and an empty string for headers.
    pub fn write(&self, info: &StreamInfo<'_>, absent: &str, out: &mut String) {
        for segment in &self.segments {
            match segment {
                Segment::Text(text) => out.push_str(text),
                Segment::Operator {
                    operator,
                    max_length,
                } => {
                    let start = out.len();
                    if !operator.write(info, out) {
                        out.truncate(start);
                        out.push_str(absent);
                    } else if let Some(max) = *max_length
                        && out.len() - start > max
                    {
                        let mut end = start + max;
                        while !out.is_char_boundary(end) {
                            end -= 1;
                        }
                        out.truncate(end);
                    }
                }
            }
        }
    }

    /// Returns the formatted string, with missing values left empty.
    #[must_use]
    pub fn render(&self, info: &StreamInfo<'_>) -> String {
        let mut out = String::new();
        self.write(info, "", &mut out);
        out
    }
}

/// Envoy's default access log format.
pub const DEFAULT_ACCESS_LOG: &str = "[%START_TIME%] \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" %RESPONSE_CODE% %RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \"%REQ(X-REQUEST-ID)%\" \"%REQ(:AUTHORITY)%\" \"%UPSTREAM_HOST%\"\n";

/// Appends `value` to `out`. The result is ignored, because writing to a string cannot fail.
fn put(out: &mut String, value: impl std::fmt::Display) {
    let _ = write!(out, "{value}");
}
