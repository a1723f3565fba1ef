//! HTTPChaos: selects HTTP requests or responses, and aborts, delays or modifies them.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::field::{Field, FieldResult};
use crate::wildcard::matches_wildcards;

/// Matching a path costs its length times that of the pattern.
const MAX_PATTERN_BYTES: usize = 256;
/// The serialized value of a status code that is not set.
const NO_STATUS_CODE: u16 = 0;
/// The methods that an experiment with the target `Request` can select.
const STANDARD_METHODS: [&str; 9] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
];

/// Names with their values. A name can occur more than once.
type Pairs = Vec<(String, String)>;

/// The fault of an HTTPChaos.
///
/// The struct is the wire format between the controller and the nodes. In that format, a string that is not set is
/// empty, and a status code that is not set is 0.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HttpFault {
    /// The destination port of the intercepted TCP connections.
    pub port: u16,
    /// True if the fault applies to the requests that the pod sends, as well as to those that it receives.
    #[serde(default)]
    pub outbound: bool,
    /// True if the fault applies to the response, and false if it applies to the request.
    pub on_response: bool,

    /// The pattern that the request's path must match. `*` matches any bytes, and `?` matches one byte.
    path: String,
    /// The method that the request must have.
    method: String,
    /// The status code that the response must have.
    code: u16,
    /// The headers that the request must have.
    request_headers: Pairs,
    /// The headers that the response must have.
    response_headers: Pairs,

    /// True if the connection is closed instead of forwarding the message.
    pub abort: bool,
    /// The time to wait before forwarding the message.
    pub delay: Duration,

    /// The request's new path, or an empty string to keep the path.
    pub replace_path: String,
    /// The request's new method, or an empty string to keep the method.
    pub replace_method: String,
    /// The response's new status code, or 0 to keep the status code.
    pub replace_code: u16,
    /// Query parameters that replace the request's parameters of the same name.
    pub replace_queries: BTreeMap<String, String>,
    /// Headers that replace the message's headers of the same name.
    replace_headers: Pairs,
    /// The message's new body, in Base64.
    pub replace_body: Option<String>,

    /// Query parameters to append to the request, as names with their values.
    pub add_queries: Pairs,
    /// Headers to append to the message.
    add_headers: Pairs,
    /// A JSON merge patch for the message's body.
    pub patch_body: Option<Value>,
}

impl HttpFault {
    pub(crate) fn parse(spec: &Field) -> FieldResult<HttpFault> {
        spec.get("tls").reject_as_unsupported()?;

        for name in ["path", "method", "delay"] {
            let field = spec.get(name);
            field.ensure(field.is_set() || !field.is_present(), "must not be empty")?;
        }

        let path = spec.get("path");
        path.ensure(
            path.text().len() <= MAX_PATTERN_BYTES,
            &format!("must have at most {MAX_PATTERN_BYTES} bytes"),
        )?;

        let on_response = spec.get("target").one_of(&["Request", "Response"])? == "Response";
        let method = spec.get("method");
        if method.is_set() && !on_response {
            method.one_of(&STANDARD_METHODS)?;
        }

        let inapplicable_fields = if on_response {
            request_only_fields(spec)
        } else {
            response_only_fields(spec)
        };
        for field in inapplicable_fields {
            field.forbid("does not apply to this target")?;
        }

        let replace = spec.get("replace");
        let patch = spec.get("patch");
        Ok(HttpFault {
            port: spec.get("port").integer(1..=u16::MAX.into())? as u16,
            outbound: true,
            on_response,
            path: path.deserialize()?,
            method: parse_method(&method)?,
            code: parse_status_code(&spec.get("code"))?,
            request_headers: parse_headers(&spec.get("request_headers"))?,
            response_headers: parse_headers(&spec.get("response_headers"))?,
            abort: spec.get("abort").deserialize()?,
            delay: spec.get("delay").duration()?.unwrap_or_default(),
            replace_path: parse_new_path(&replace.get("path"))?,
            replace_method: parse_method(&replace.get("method"))?,
            replace_code: parse_status_code(&replace.get("code"))?,
            replace_queries: replace.get("queries").deserialize()?,
            replace_headers: parse_headers(&replace.get("headers"))?,
            replace_body: replace.get("body").deserialize()?,
            add_queries: patch.get("queries").deserialize()?,
            add_headers: parse_headers(&patch.get("headers"))?,
            patch_body: patch.get("body").optional(parse_body_patch)?,
        })
    }

    /// Returns true if a request has the method, the path and the headers that the fault selects.
    pub fn matches_request(&self, method: &Method, path: &str, headers: &HeaderMap) -> bool {
        (self.method.is_empty() || self.method == method.as_str())
            && (self.path.is_empty() || matches_wildcards(self.path.as_bytes(), path.as_bytes()))
            && contains_all(headers, &self.request_headers)
    }

    /// Returns true if a response has the status code and the headers that the fault selects. The fault applies only if
    /// the request also [matches](Self::matches_request).
    pub fn matches_response(&self, code: u16, headers: &HeaderMap) -> bool {
        (self.code == NO_STATUS_CODE || self.code == code)
            && contains_all(headers, &self.response_headers)
    }

    /// Replaces and appends the headers of a matching message.
    pub fn change_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in self.replace_headers.iter().filter_map(to_header) {
            headers.insert(name, value);
        }
        for (name, value) in self.add_headers.iter().filter_map(to_header) {
            headers.append(name, value);
        }
    }
}

/// Returns the fields that apply only if `target` is `Request`.
fn request_only_fields<'a>(spec: &Field<'a>) -> Vec<Field<'a>> {
    let replace = spec.get("replace");
    vec![
        replace.get("path"),
        replace.get("method"),
        replace.get("queries"),
        spec.get("patch").get("queries"),
    ]
}

/// Returns the fields that apply only if `target` is `Response`.
fn response_only_fields<'a>(spec: &Field<'a>) -> Vec<Field<'a>> {
    vec![
        spec.get("code"),
        spec.get("response_headers"),
        spec.get("replace").get("code"),
    ]
}

/// Parses `replace.path`, in which an empty string means `/`.
fn parse_new_path(field: &Field) -> FieldResult<String> {
    let path = field.text();
    if field.is_present() && path.is_empty() {
        return Ok("/".to_owned());
    }

    let is_absolute = path.starts_with('/') && path.parse::<Uri>().is_ok();
    field.ensure(is_absolute || !field.is_set(), "must be an absolute path")?;
    Ok(path.to_owned())
}

fn parse_method(field: &Field) -> FieldResult<String> {
    let is_method = field.text().parse::<Method>().is_ok();
    field.ensure(is_method || !field.is_set(), "must be an HTTP method")?;
    Ok(field.text().to_owned())
}

fn parse_status_code(field: &Field) -> FieldResult<u16> {
    let code = field.optional_integer(200..=599)?;
    Ok(code.map_or(NO_STATUS_CODE, |code| code as u16))
}

/// Parses headers, which Chaos Mesh writes as a map in some fields and as a list of pairs in others.
fn parse_headers(field: &Field) -> FieldResult<Pairs> {
    let pairs: Pairs = if field.is_map() {
        field.deserialize::<BTreeMap<_, _>>()?.into_iter().collect()
    } else {
        field.deserialize()?
    };

    let are_valid = pairs.iter().all(|pair| to_header(pair).is_some());
    field.ensure(are_valid, "must be valid HTTP headers")?;
    Ok(pairs)
}

fn parse_body_patch(body: &Field) -> FieldResult<Value> {
    body.get("type").one_of(&["JSON"])?;

    let value = body.get("value");
    serde_json::from_str(value.text())
        .map_err(|error| value.error(format!("must be JSON: {error}")))
}

/// Returns `None` if the name or the value is not valid in an HTTP header.
fn to_header((name, value): &(String, String)) -> Option<(HeaderName, HeaderValue)> {
    Some((name.parse().ok()?, value.parse().ok()?))
}

fn contains_all(headers: &HeaderMap, expected: &Pairs) -> bool {
    expected.iter().all(|(name, expected_value)| {
        let mut values = headers.get_all(name).iter();
        values.any(|value| value == expected_value)
    })
}
