//! The error of deserialization and serialization.

use std::fmt;

use crate::libyaml::SyntaxError;

/// A position in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub(crate) line: u64,
    pub(crate) column: u64,
}

impl Location {
    pub(crate) const START: Location = Location { line: 1, column: 1 };

    /// Returns the line number, starting at 1.
    pub fn line(&self) -> usize {
        self.line as usize
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "line {} column {}", self.line, self.column)
    }
}

/// The reason why YAML cannot be read as a type, or why a value cannot be written.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    message: String,
    location: Option<Location>,
}

impl Error {
    pub fn location(&self) -> Option<Location> {
        self.location
    }

    /// Adds the path and the location of a node, unless the error already has those of a node inside it.
    pub(crate) fn at(mut self, path: Option<&dyn fmt::Display>, location: Location) -> Error {
        if self.location.is_some() {
            return self;
        }
        if let Some(path) = path {
            self.message = format!("{path}: {}", self.message);
        }
        if location != Location::START {
            self.message += &format!(" at {location}");
        }
        self.location = Some(location);
        self
    }
}

impl From<SyntaxError> for Error {
    fn from(error: SyntaxError) -> Error {
        // As for the other errors, the start of the input is not named.
        let at_start = format!(" at {}", Location::START);
        let message = error
            .message
            .strip_suffix(&at_start)
            .unwrap_or(&error.message);
        Error {
            message: message.to_owned(),
            location: Some(error.location),
        }
    }
}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Error {
        Error {
            message: message.to_string(),
            location: None,
        }
    }
}
