//! The request head that routing and filters inspect and modify.

use std::borrow::Cow;

use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method};

use crate::headers::Headers;

/// The head of an HTTP request: everything except the body. The proxy moves the `host` header out of the header list
/// into the `authority` field, so that the value is stored only once.
#[derive(Clone, Debug)]
pub struct RequestHead {
    /// The request method.
    pub method: Method,
    /// Whether the request's `:scheme` is `https`.
    pub https: bool,
    /// The `host` or `:authority` header, or empty if the request has neither.
    pub authority: HeaderValue,
    /// The path and query.
    pub path: PathAndQuery,
    /// The request headers, except for `host` and the pseudo-headers, which have their own fields.
    pub headers: Headers,
}

impl RequestHead {
    /// Creates the head of a plaintext GET request. Tests use this function, and so does the code that explains how a
    /// request would be routed. Returns `None` if `authority` or `path` is invalid.
    #[must_use]
    pub fn get(authority: &str, path: &str) -> Option<RequestHead> {
        Some(RequestHead {
            method: Method::GET,
            https: false,
            authority: HeaderValue::from_str(authority).ok()?,
            path: PathAndQuery::try_from(path).ok()?,
            headers: Headers::new(),
        })
    }

    /// Returns the authority as a string. The string is empty if the authority is missing or contains characters other
    /// than visible ASCII.
    #[must_use]
    #[inline]
    pub fn authority(&self) -> &str {
        self.authority.to_str().unwrap_or("")
    }

    /// Returns the scheme: `https` or `http`.
    #[must_use]
    #[inline]
    pub fn scheme(&self) -> &'static str {
        if self.https { "https" } else { "http" }
    }

    /// Returns the first value of a header or pseudo-header, given its lowercase name.
    #[must_use]
    #[inline]
    pub fn first(&self, name: &str) -> Option<&str> {
        match self.pseudo(name) {
            Some(value) => Some(value).filter(|value| !value.is_empty()),
            None => self.headers.get(name).and_then(|value| value.to_str().ok()),
        }
    }

    /// Returns all values of the header `key`, joined by commas. If `key` is `None`, returns the value of the
    /// pseudo-header `name`.
    #[must_use]
    #[inline]
    pub fn joined(&self, name: &str, key: Option<&HeaderName>) -> Option<Cow<'_, str>> {
        match key {
            Some(key) => joined(&self.headers, key),
            None => self
                .pseudo(name)
                .filter(|value| !value.is_empty())
                .map(Cow::Borrowed),
        }
    }

    /// Returns the value of a pseudo-header or of `host`, or `None` if `name` is any other header.
    #[must_use]
    #[inline]
    pub fn pseudo(&self, name: &str) -> Option<&str> {
        Some(match name {
            ":path" => self.path.as_str(),
            ":method" => self.method.as_str(),
            ":authority" | "host" => self.authority(),
            ":scheme" => self.scheme(),
            _ => return None,
        })
    }

    /// Returns true if `content-type` is `application/grpc` or starts with `application/grpc+`.
    #[must_use]
    #[inline]
    pub fn is_grpc(&self) -> bool {
        self.headers
            .get(http::header::CONTENT_TYPE)
            .is_some_and(|value| is_grpc_type(value.as_bytes()))
    }
}

/// Returns true for a gRPC content type, by the same rule as Envoy.
#[inline]
pub fn is_grpc_type(value: &[u8]) -> bool {
    const GRPC: &[u8] = b"application/grpc";
    value.starts_with(GRPC) && (value.len() == GRPC.len() || value[GRPC.len()] == b'+')
}

/// Returns all values of a header.
pub fn values<'a>(headers: &'a Headers, key: &HeaderName) -> impl Iterator<Item = Cow<'a, str>> {
    headers.get_all(key).map(text)
}

/// Returns all values of a header, joined by commas.
#[inline]
pub fn joined<'a>(headers: &'a Headers, key: &HeaderName) -> Option<Cow<'a, str>> {
    join(values(headers, key))
}

fn join<'a>(mut values: impl Iterator<Item = Cow<'a, str>>) -> Option<Cow<'a, str>> {
    let first = values.next()?;
    let mut all = match values.next() {
        None => return Some(first),
        Some(second) => format!("{first},{second}"),
    };
    for value in values {
        all.push(',');
        all.push_str(&value);
    }
    Some(Cow::Owned(all))
}

fn text(value: &HeaderValue) -> Cow<'_, str> {
    String::from_utf8_lossy(value.as_bytes())
}
