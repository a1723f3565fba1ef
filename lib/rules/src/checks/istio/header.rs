//! Validation of HTTP header names and values.

use std::sync::OnceLock;

use regex::Regex;
use trireme_model::istio::{HeaderOperations, Headers};

use super::Report;
use super::host::Check;
use crate::mesh_fields::{self, Operator};

const PSEUDO: [&str; 5] = [":method", ":scheme", ":authority", ":path", ":status"];

/// Returns true if the name is an RFC 7230 token.
pub fn is_name(name: &str) -> bool {
    static PATTERN: OnceLock<Option<Regex>> = OnceLock::new();
    PATTERN
        .get_or_init(|| Regex::new(r"\A[!#$%&'*+\-.^_`|~A-Za-z0-9]+\z").ok())
        .as_ref()
        .is_some_and(|pattern| pattern.is_match(name))
}

/// Checks a header name in a route's match condition. Besides a regular header name, it may be an HTTP/2 pseudo-header
/// or a JWT claim in Istio's `@request.auth.claims...` syntax.
pub fn check_match_name(name: &str) -> Check {
    if name.is_empty() {
        return Err("header name cannot be empty".to_owned());
    }
    if PSEUDO.contains(&name) || is_claim(name) || is_name(name) {
        return Ok(());
    }
    Err(format!("header name {name} is not a valid header name"))
}

/// Returns true if the name refers to a JWT claim.
pub fn is_claim(name: &str) -> bool {
    trireme_model::istio::claim_of_header(name).is_some()
}

pub fn is_authority(name: &str) -> bool {
    name.eq_ignore_ascii_case("host") || name.eq_ignore_ascii_case(":authority")
}

fn check_request_header_name(name: &str) -> Check {
    if name.is_empty() {
        return Err("header name cannot be empty".to_owned());
    }
    if name.starts_with(':') && !is_authority(name) {
        return Err(format!(
            "invalid header {name:?}: header cannot have \":\" prefix"
        ));
    }
    check_token(name.trim_start_matches(':'))
}

fn check_token(name: &str) -> Check {
    match is_name(name) {
        true => Ok(()),
        false => Err(format!("header name {name} is not a valid header name")),
    }
}

fn check_modifiable_name(name: &str) -> Check {
    if name.is_empty() {
        return Err("header name cannot be empty".to_owned());
    }
    if name.eq_ignore_ascii_case("host") {
        return Err(format!("invalid header {name:?}: cannot set Host header"));
    }
    if name.starts_with(':') {
        return Err(format!(
            "invalid header {name:?}: header cannot have \":\" prefix"
        ));
    }
    check_token(name)
}

/// Validates the header operations of a route or destination.
pub fn operations(headers: Option<&Headers>, path: &str, report: &mut Report) {
    let Some(headers) = headers else { return };
    let mut side =
        |side: Option<&HeaderOperations>, direction: &str, name_check: fn(&str) -> Check| {
            let Some(side) = side else { return };
            for (field, pairs) in [("add", &side.add), ("set", &side.set)] {
                for (name, text) in pairs {
                    let path = format!("{path}.headers.{direction}.{field}[{name}]");
                    report.check(&path, text.as_str(), name_check(name));
                    report.check(&path, text.as_str(), value(text));
                }
            }
            for (index, name) in side.remove.iter().enumerate() {
                let path = format!("{path}.headers.{direction}.remove[{index}]");
                report.check(&path, name.as_str(), check_modifiable_name(name));
            }
        };
    side(
        headers.request.as_ref(),
        "request",
        check_request_header_name,
    );
    side(headers.response.as_ref(), "response", check_modifiable_name);
}

/// Checks a header value, which may contain Envoy variables: `%NAME%`, `%NAME(argument)%` or `%NAME(["argument"])%`.
/// `%%` is a literal percent sign.
pub fn value(text: &str) -> Check {
    if text
        .bytes()
        .any(|byte| byte < 0x20 && byte != b'\t' || byte == 0x7f)
    {
        return Err(format!("header value configuration {text} is invalid"));
    }
    variables(text).map_err(|detail| format!("header value configuration: {detail}"))?;
    mesh_fields::operators(text)
        .iter()
        .try_for_each(Operator::check)
}

fn variables(text: &str) -> Check {
    let invalid = |detail: &str| Err(format!("invalid header configuration. {detail}"));
    let mut rest = text;
    while let Some(at) = rest.find('%') {
        let open = &rest[at + 1..];
        if open.is_empty() {
            return invalid("Un-escaped %");
        }
        if let Some(after) = open.strip_prefix('%') {
            rest = after;
            continue;
        }

        let unterminated = format!("Un-terminated variable expression '{text}'");
        let Some(end) = open.find(['%', '(']) else {
            return invalid(&unterminated);
        };
        let after = &open[end + 1..];
        if open.as_bytes()[end] == b'%' {
            rest = after;
            continue;
        }

        let Some(close) = after.find(')') else {
            return invalid(&unterminated);
        };
        let Some(percent) = after[close + 1..].find(|character| character != ' ') else {
            return invalid(&unterminated);
        };
        let after = &after[close + 1 + percent..];
        match after.strip_prefix('%') {
            Some(after) => rest = after,
            None => return invalid("Expecting '%' or whitespace after"),
        }
    }
    Ok(())
}
