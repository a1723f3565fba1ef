//! Header manipulation: headers to add to and remove from requests and responses.

use std::sync::Arc;

use http::HeaderName;

use crate::format::Format;

/// How a header addition treats an existing header of the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AppendAction {
    /// Appends a value, or adds the header if it is absent.
    #[default]
    AppendIfExistsOrAdd,
    /// Adds the header only if it is absent.
    AddIfAbsent,
    /// Replaces all values, or adds the header if it is absent.
    OverwriteIfExistsOrAdd,
    /// Replaces all values, and does nothing if the header is absent.
    OverwriteIfExists,
}

/// One header to add; the value is a format string with command operators.
#[derive(Clone, Debug, PartialEq)]
pub struct HeaderAddition {
    /// The lowercase header name, which may also be `:path`, `:authority` or `host`.
    pub name: Arc<str>,
    /// The header's `name` in parsed form, for lookups in the request or response headers. It is `None` for `host` and
    /// for pseudo-headers such as `:path`.
    pub key: Option<HeaderName>,
    /// The format string of the value.
    pub value: Format,
    /// How to treat an existing header of the same name.
    pub action: AppendAction,
    /// Whether the header is added even if its value evaluates to an empty string.
    pub keep_empty_value: bool,
}

impl HeaderAddition {
    /// Creates a `HeaderAddition` for the header `name`. `value` uses Envoy's format string syntax.
    ///
    /// # Errors
    /// [`ConfigError::Format`](super::ConfigError::Format) if the value does not parse.
    pub fn new(
        name: &str,
        value: &str,
        action: AppendAction,
    ) -> Result<HeaderAddition, super::ConfigError> {
        let name = name.to_ascii_lowercase();
        let key = if name.starts_with(':') || name == "host" {
            None
        } else {
            HeaderName::from_bytes(name.as_bytes()).ok()
        };
        let value = Format::parse(value).map_err(|reason| super::ConfigError::Format {
            header: name.clone(),
            format: value.to_owned(),
            reason: reason.to_string(),
        })?;
        Ok(HeaderAddition {
            name: Arc::from(name),
            key,
            value,
            action,
            keep_empty_value: false,
        })
    }
}

/// The header changes configured at one level: a route, virtual host, route configuration or weighted cluster. As in
/// Envoy, removals are applied before additions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HeaderChanges {
    /// Headers to add to requests.
    pub request_add: Vec<HeaderAddition>,
    /// Headers to remove from requests.
    pub request_remove: Vec<HeaderName>,
    /// Headers to add to responses.
    pub response_add: Vec<HeaderAddition>,
    /// Headers to remove from responses.
    pub response_remove: Vec<HeaderName>,
}

impl HeaderChanges {
    /// Returns true if there are no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.request_add.is_empty()
            && self.request_remove.is_empty()
            && self.response_add.is_empty()
            && self.response_remove.is_empty()
    }
}
