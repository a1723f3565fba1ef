//! HTTPChaos: which messages match, and how they change.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::field::{Field, Parsed};

/// Matching a path costs its length times that of the pattern.
const MAX_PATTERN_BYTES: usize = 256;

type Pairs = Vec<(String, String)>;

/// Empty strings and zeros stand for fields that are not set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HttpFault {
    pub port: u16,
    /// True if the response is affected, and false if the request is.
    pub on_response: bool,
    path: String,
    method: String,
    code: u16,
    request_headers: Pairs,
    response_headers: Pairs,
    pub abort: bool,
    pub delay: Duration,
    pub replace_path: String,
    pub replace_method: String,
    pub replace_code: u16,
    pub replace_queries: BTreeMap<String, String>,
    replace_headers: Pairs,
    /// In Base64.
    pub replace_body: Option<String>,
    pub add_queries: Pairs,
    add_headers: Pairs,
    /// A JSON merge patch.
    pub patch_body: Option<Value>,
}

fn header((name, value): &(String, String)) -> Option<(HeaderName, HeaderValue)> {
    Some((name.parse().ok()?, value.parse().ok()?))
}

fn headers(field: &Field) -> Parsed<Pairs> {
    let pairs: Pairs = match field.value.is_object() {
        true => field.read::<BTreeMap<_, _>>()?.into_iter().collect(),
        false => field.read()?,
    };
    field.ensure(
        pairs.iter().all(|it| header(it).is_some()),
        "must be valid HTTP headers",
    )?;
    Ok(pairs)
}

fn method(field: &Field) -> Parsed<String> {
    field.ensure(
        !field.is_set() || field.text().parse::<Method>().is_ok(),
        "must be an HTTP method",
    )?;
    Ok(field.text().to_ascii_uppercase())
}

fn code(field: &Field) -> Parsed<u16> {
    Ok(if field.is_set() {
        field.integer(200..=599, 0)? as u16
    } else {
        0
    })
}

fn has_all(found: &HeaderMap, expected: &Pairs) -> bool {
    expected
        .iter()
        .all(|(name, value)| found.get_all(name).iter().any(|it| it == value))
}

fn matches_wildcards(pattern: &[u8], text: &[u8]) -> bool {
    let mut in_pattern = 0;
    let mut in_text = 0;
    let mut last_star = None;
    while let Some(byte) = text.get(in_text) {
        match (pattern.get(in_pattern), last_star) {
            (Some(b'*'), _) => {
                (last_star, in_pattern) = (Some((in_pattern, in_text)), in_pattern + 1)
            }
            (Some(expected), _) if expected == byte || *expected == b'?' => {
                (in_pattern, in_text) = (in_pattern + 1, in_text + 1)
            }
            (_, Some((star, start))) => (in_pattern, in_text) = (star, start + 1),
            (_, None) => return false,
        }
    }
    pattern[in_pattern..].iter().all(|it| *it == b'*')
}

impl HttpFault {
    pub(crate) fn parse(spec: &Field) -> Parsed<HttpFault> {
        spec.get("tls").unsupported()?;
        let replace = spec.get("replace");
        let patch = spec.get("patch");
        let path = spec.get("path");
        path.ensure(
            path.text().len() <= MAX_PATTERN_BYTES,
            &format!("must have at most {MAX_PATTERN_BYTES} bytes"),
        )?;

        let on_response = spec.get("target").text() == "Response";
        let other_target = match on_response {
            true => vec![
                replace.get("path"),
                replace.get("method"),
                replace.get("queries"),
                patch.get("queries"),
            ],
            false => vec![
                spec.get("code"),
                spec.get("response_headers"),
                replace.get("code"),
            ],
        };
        for field in other_target {
            field.ensure(!field.is_set(), "does not apply to this target")?;
        }

        let new_path = replace.get("path");
        let body = patch.get("body").get("value");
        let is_path =
            new_path.text().starts_with('/') && new_path.text().parse::<http::Uri>().is_ok();
        new_path.ensure(is_path || !new_path.is_set(), "must be an absolute path")?;

        let patch_body = body
            .is_set()
            .then(|| serde_json::from_str(body.text()))
            .transpose();
        Ok(HttpFault {
            port: spec.get("port").integer(1..=65535, 0)? as u16,
            on_response,
            path: path.read()?,
            method: method(&spec.get("method"))?,
            code: code(&spec.get("code"))?,
            request_headers: headers(&spec.get("request_headers"))?,
            response_headers: headers(&spec.get("response_headers"))?,
            abort: spec.get("abort").read()?,
            delay: spec.get("delay").duration(Duration::ZERO)?,
            replace_path: new_path.read()?,
            replace_method: method(&replace.get("method"))?,
            replace_code: code(&replace.get("code"))?,
            replace_queries: replace.get("queries").read()?,
            replace_headers: headers(&replace.get("headers"))?,
            replace_body: replace.get("body").read()?,
            add_queries: patch.get("queries").read()?,
            add_headers: headers(&patch.get("headers"))?,
            patch_body: patch_body
                .map_err(|error| body.invalid(format!("must be JSON: {error}")))?,
        })
    }

    pub fn matches_request(&self, method: &Method, path: &str, headers: &HeaderMap) -> bool {
        (self.method.is_empty() || self.method == method.as_str())
            && (self.path.is_empty() || matches_wildcards(self.path.as_bytes(), path.as_bytes()))
            && has_all(headers, &self.request_headers)
    }

    pub fn matches_response(&self, code: u16, headers: &HeaderMap) -> bool {
        (self.code == 0 || self.code == code) && has_all(headers, &self.response_headers)
    }

    pub fn change_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in self.replace_headers.iter().filter_map(header) {
            headers.insert(name, value);
        }
        for (name, value) in self.add_headers.iter().filter_map(header) {
            headers.append(name, value);
        }
    }
}
