//! RequestAuthentication validation: JWKS sources and token locations.

use serde_json::Value;
use trireme_model::istio::{JwtRule, RequestAuthenticationSpec};

use super::authorization_policy::check_target;
use super::{Report, header, item_path};

pub fn check(spec: &RequestAuthenticationSpec, report: &mut Report) {
    check_target(spec, report);
    for (index, rule) in spec.jwt_rules.iter().enumerate() {
        check_rule(rule, &item_path("spec", "jwtRules", index), report);
    }
}

fn is_url(text: &str) -> bool {
    let rest = text
        .strip_prefix("https://")
        .or(text.strip_prefix("http://"));
    let host = rest.and_then(|rest| rest.split(['/', '?']).next());
    host.is_some_and(|host| !host.is_empty() && !host.contains('@'))
        && !text.contains(char::is_whitespace)
}

pub(super) fn check_rule(rule: &JwtRule, path: &str, report: &mut Report) {
    if !rule.jwks.is_empty() {
        let set: Value = serde_json::from_str(&rule.jwks).unwrap_or_default();
        if !set["keys"][0]["kty"].is_string() {
            let detail = r#"must be a JSON Web Key Set: {"keys": [{"kty": ...}]}"#;
            report.invalid(format!("{path}.jwks"), "", detail);
        }
    } else if rule.jwks_uri.is_empty() {
        if !is_url(&rule.issuer) {
            let detail = "jwksUri or jwks is required, because the issuer is not a URL that supports OIDC discovery";
            report.required(format!("{path}.jwksUri"), detail);
        }
    } else if !is_url(&rule.jwks_uri) {
        report.invalid(
            format!("{path}.jwksUri"),
            rule.jwks_uri.as_str(),
            "must be https://HOST/PATH or http://HOST/PATH",
        );
    }

    for (noun, values) in [
        ("an audience", &rule.audiences),
        ("a parameter", &rule.from_params),
        ("a cookie", &rule.from_cookies),
        ("a claim", &rule.space_delimited_claims),
    ] {
        if values.iter().any(String::is_empty) {
            report.invalid(path, "", format!("the name of {noun} must not be empty"));
        }
    }

    let input_headers = rule.from_headers.iter().map(|header| &header.name);
    let output_headers = rule
        .output_claim_to_headers
        .iter()
        .map(|output| &output.header);
    let payload = Some(&rule.output_payload_to_header).filter(|name| !name.is_empty());
    for name in input_headers.chain(output_headers).chain(payload) {
        if !header::is_name(name) || header::is_authority(name) {
            report.invalid(
                path,
                name.as_str(),
                "must be a valid HTTP header name other than Host",
            );
        }
    }
}
