//! JWT authentication (RFC 7519): extracts, verifies and forwards tokens like Envoy's `jwt_authn` filter.
//!
//! Verified claims can be passed to the application in request headers. Those headers are first removed from every
//! request, so that clients cannot spoof them. Verification keys come only from the configuration. The `jwk`, `jku` and
//! `x5c` headers of a token are ignored.

mod parse;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCESS_CONTROL_REQUEST_METHOD, COOKIE, ORIGIN};
use http::{HeaderValue, Method};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use trireme_jwt::Token;

use crate::config::{Issuer, JwtAuthentication, Requirement, TokenLocation, first_parameter};
use crate::head::{self, RequestHead};
use crate::metadata::Metadata;
use crate::route::matches_route;
use crate::{jwks, rewrite};

pub use parse::JwtError;

/// The dynamic metadata namespace in which claims are stored.
pub const FILTER: &str = "envoy.filters.http.jwt_authn";

/// Verifies the JWTs in a request. The JWT provider of each token specifies how the request is then modified, for
/// example by copying claims to headers. Returns true if the provider's settings require route matching to run again.
///
/// # Errors
/// Returns the reason why the request is rejected.
pub fn authenticate(
    rules: &JwtAuthentication,
    head: &mut RequestHead,
    metadata: &mut Metadata,
    unix_s: u64,
) -> Result<bool, JwtError> {
    for issuer in &rules.issuers {
        let claim_headers = issuer.claim_headers.iter().map(|(name, _)| name);
        for name in claim_headers.chain(&issuer.payload_header) {
            head.headers.remove(name);
        }
    }

    if rules.bypass_cors_preflight && is_preflight(head) {
        return Ok(false);
    }
    let Some((_, requirement)) = rules
        .rules
        .iter()
        .find(|(matches, _)| matches_route(matches, head, 0))
    else {
        return Ok(false);
    };

    let mut verifier = Verifier {
        issuers: &rules.issuers,
        head,
        metadata,
        unix_s,
        clear_route_cache: false,
    };
    verifier.verify_requirement(requirement)?;
    Ok(verifier.clear_route_cache)
}

fn is_preflight(head: &RequestHead) -> bool {
    let has = |name| {
        head.headers
            .get(name)
            .is_some_and(|value| !value.is_empty())
    };
    head.method == Method::OPTIONS && has(ORIGIN) && has(ACCESS_CONTROL_REQUEST_METHOD)
}

struct Verifier<'a> {
    issuers: &'a [Arc<Issuer>],
    head: &'a mut RequestHead,
    metadata: &'a mut Metadata,
    unix_s: u64,
    clear_route_cache: bool,
}

impl Verifier<'_> {
    fn verify_requirement(&mut self, requirement: &Requirement) -> Result<(), JwtError> {
        match requirement {
            Requirement::Issuer(issuer) => self.verify_tokens(std::slice::from_ref(issuer), false),
            Requirement::All(all) => all
                .iter()
                .try_for_each(|requirement| self.verify_requirement(requirement)),
            Requirement::Any(requirements) => self.verify_any(requirements),
            Requirement::AllowMissing | Requirement::AllowMissingOrFailed => {
                match self.verify_tokens(
                    self.issuers,
                    *requirement == Requirement::AllowMissingOrFailed,
                ) {
                    Err(JwtError::Missing) => Ok(()),
                    other => other,
                }
            }
        }
    }

    /// Evaluates Envoy's `requires_any`: a list of JWT requirements of which at least one must be met. The special
    /// entries `AllowMissing` and `AllowMissingOrFailed` normally only determine which failures of the other
    /// requirements are tolerated. These two entries are evaluated as requirements only if the list contains nothing
    /// else.
    fn verify_any(&mut self, requirements: &[Requirement]) -> Result<(), JwtError> {
        let strict = requirements.iter().filter(|requirement| {
            !matches!(
                requirement,
                Requirement::AllowMissing | Requirement::AllowMissingOrFailed
            )
        });
        let mut reported_error = None;
        for requirement in strict {
            let Err(error) = self.verify_requirement(requirement) else {
                return Ok(());
            };
            // A missing token and an unknown issuer are the least specific errors, so they do not replace a more
            // specific error from an earlier requirement.
            if !matches!(error, JwtError::Missing | JwtError::Issuer)
                || matches!(reported_error, None | Some(JwtError::Missing))
            {
                reported_error = Some(error);
            }
        }

        match (
            reported_error,
            requirements.contains(&Requirement::AllowMissingOrFailed),
        ) {
            (None, true) => self.verify_requirement(&Requirement::AllowMissingOrFailed),
            (None, false) => self.verify_requirement(&Requirement::AllowMissing),
            (Some(_), true) => Ok(()),
            (Some(JwtError::Missing), _) if requirements.contains(&Requirement::AllowMissing) => {
                Ok(())
            }
            (Some(error), _) => Err(error),
        }
    }

    /// Verifies the tokens found in all token locations of `issuers`. Every token must be valid, because the
    /// application might otherwise use an invalid token.
    fn verify_tokens(&mut self, issuers: &[Arc<Issuer>], lenient: bool) -> Result<(), JwtError> {
        let mut found: Vec<(&TokenLocation, String)> = Vec::new();
        for location in issuers.iter().flat_map(|issuer| &issuer.locations) {
            if found.iter().all(|(existing, _)| *existing != location) {
                found.extend(extract_token(location, self.head).map(|text| (location, text)));
            }
        }
        if found.is_empty() {
            return Err(JwtError::Missing);
        }
        for (location, text) in found.iter().rev() {
            let candidates = issuers
                .iter()
                .filter(|issuer| issuer.locations.contains(location));
            match verify_token(candidates.map(|issuer| &**issuer), text, self.unix_s) {
                Ok((issuer, token)) => self.accept(issuer, location, text, &token),
                Err(_) if lenient => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn accept(&mut self, issuer: &Issuer, location: &TokenLocation, text: &str, token: &Token) {
        let headers = &mut self.head.headers;
        if let Some(name) = &issuer.payload_header
            && let Some(Ok(payload)) = text.split('.').nth(1).map(HeaderValue::from_str)
        {
            headers.append(name, payload);
        }

        for (name, path) in &issuer.claim_headers {
            let claim = path
                .iter()
                .try_fold(&**token.claims(), |value, key| value.get(&**key));
            if let Some(value) = claim.and_then(header_value) {
                headers.append(name, value);
            }
        }

        match location {
            _ if issuer.forward => {}
            TokenLocation::Header(name, _) => drop(headers.remove(name)),
            TokenLocation::Parameter(name) => rewrite::set_parameter(self.head, name, None),
            TokenLocation::Cookie(_) => {}
        }

        if let Some(key) = &issuer.metadata_key {
            let mut claims = token.claims().clone();
            for name in &issuer.space_delimited_claims {
                if let Some(text) = token.claims()[&**name].as_str() {
                    Arc::make_mut(&mut claims)[&**name] =
                        text.split(' ').filter(|part| !part.is_empty()).collect();
                }
            }
            self.metadata.set(FILTER, key.clone(), claims);
        }
        self.clear_route_cache |= issuer.clear_route_cache;
    }
}

/// Verifies one token and returns it with its issuer. The signature is checked last, because that is the most expensive
/// step.
fn verify_token<'a>(
    issuers: impl Iterator<Item = &'a Issuer> + Clone,
    text: &str,
    unix_s: u64,
) -> Result<(&'a Issuer, Arc<Token>), JwtError> {
    let digest = jwks::digest(text);
    let token = match issuers
        .clone()
        .find_map(|issuer| issuer.keys.cached(&digest))
    {
        Some(token) => token,
        None => Arc::new(parse::parse_token(text)?),
    };
    let by_name = |name: Option<&str>| {
        issuers
            .clone()
            .find(|issuer| issuer.name.as_deref() == name)
    };
    let issuer = by_name(token.issuer())
        .or_else(|| by_name(None))
        .ok_or(JwtError::Issuer)?;
    parse::check_validity_period(&token, unix_s, issuer.clock_skew_s)?;
    parse::check_audience(&token, &issuer.audiences)?;
    issuer.keys.verify(text, digest, &token)?;
    Ok((issuer, token))
}

fn extract_token(location: &TokenLocation, head: &RequestHead) -> Option<String> {
    match location {
        TokenLocation::Header(name, prefix) => {
            let value = head::joined(&head.headers, name)?;
            if prefix.is_empty() {
                return Some(value.into_owned());
            }
            let (_, rest) = value.split_once(&**prefix)?;
            let is_not_token_char =
                |character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character);
            Some(rest.trim_start_matches(is_not_token_char).to_owned())
        }
        TokenLocation::Parameter(name) => {
            // Compare the query parameter names after percent-decoding, because the application also decodes the names.
            let query = head.path.query()?;
            let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
            let raw_name = names.find(|raw_name| percent_decode_str(raw_name).eq(name.bytes()))?;
            Some(
                percent_decode_str(first_parameter(query, raw_name)?)
                    .decode_utf8_lossy()
                    .into_owned(),
            )
        }
        TokenLocation::Cookie(name) => head.headers.get_all(COOKIE).find_map(|line| {
            let line = String::from_utf8_lossy(line.as_bytes());
            let mut cookies = line
                .split(';')
                .filter_map(|cookie| cookie.trim_start().split_once('='));
            let (_, value) = cookies.find(|(by_name, _)| *by_name == &**name)?;
            Some(value.trim_matches('"').to_owned())
        }),
    }
}

/// Converts a claim to a header value. Returns `None` if the claim is null, empty or not a valid header value.
fn header_value(claim: &Value) -> Option<HeaderValue> {
    let text = match claim {
        Value::Null => return None,
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => claim.to_string(),
        Value::Array(_) | Value::Object(_) => STANDARD.encode(claim.to_string()),
    };
    HeaderValue::try_from(text)
        .ok()
        .filter(|value| !value.is_empty())
}
