//! Who the user is: JSON Web Tokens (RFC 7519), found, judged and passed on as by Envoy's `jwt_authn`.
//!
//! Headers that tell the application of claims are taken from every request first, so that no client writes them.
//! Keys come with the configuration; nothing that a token says of keys (`jwk`, `jku`, `x5c`) is looked at.

mod keys;
mod reading;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCESS_CONTROL_REQUEST_METHOD, COOKIE, ORIGIN};
use http::{HeaderValue, Method};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use trireme_jwt::Token;

pub use keys::Keys;
pub use reading::Fault;

use crate::config::{Issuer, Requirement, TokenPlace, TokenRules};
use crate::head::{self, RequestHead};
use crate::metadata::Metadata;
use crate::rewrite;
use crate::route::{first_parameter, matches_route};

/// Under which name claims are in a request's metadata.
pub const FILTER: &str = "envoy.filters.http.jwt_authn";

/// Judges a request's tokens, and changes it as their issuers say. True if its route is to be looked for again.
///
/// # Errors
/// Why the request is refused.
pub fn check(
    rules: &TokenRules,
    head: &mut RequestHead,
    metadata: &mut Metadata,
    unix_s: u64,
) -> Result<bool, Fault> {
    for issuer in &rules.issuers {
        let of_claims = issuer.claim_headers.iter().map(|(name, _)| name);
        for name in of_claims.chain(&issuer.payload_header) {
            head.headers.remove(name);
        }
    }
    if rules.spares_preflights && is_preflight(head) {
        return Ok(false);
    }
    let Some((_, requirement)) = rules
        .rules
        .iter()
        .find(|(matches, _)| matches_route(matches, head, 0))
    else {
        return Ok(false);
    };
    let mut check = Check {
        issuers: &rules.issuers,
        head,
        metadata,
        unix_s,
        routes_anew: false,
    };
    check.meets(requirement)?;
    Ok(check.routes_anew)
}

fn is_preflight(head: &RequestHead) -> bool {
    let has = |name| head.headers.get(name).is_some_and(|it| !it.is_empty());
    head.method == Method::OPTIONS && has(ORIGIN) && has(ACCESS_CONTROL_REQUEST_METHOD)
}

struct Check<'a> {
    issuers: &'a [Arc<Issuer>],
    head: &'a mut RequestHead,
    metadata: &'a mut Metadata,
    unix_s: u64,
    routes_anew: bool,
}

impl Check<'_> {
    fn meets(&mut self, requirement: &Requirement) -> Result<(), Fault> {
        match requirement {
            Requirement::Issuer(issuer) => self.tokens(std::slice::from_ref(issuer), false),
            Requirement::All(all) => all.iter().try_for_each(|it| self.meets(it)),
            Requirement::Any(some) => self.any(some),
            Requirement::GoodOrMissing | Requirement::Whatever => {
                match self.tokens(self.issuers, *requirement == Requirement::Whatever) {
                    Err(Fault::Missing) => Ok(()),
                    other => other,
                }
            }
        }
    }

    /// Among others, the lenient requirements only excuse how those have failed.
    fn any(&mut self, some: &[Requirement]) -> Result<(), Fault> {
        let strict = some
            .iter()
            .filter(|it| !matches!(it, Requirement::GoodOrMissing | Requirement::Whatever));
        let mut worst = None;
        for requirement in strict {
            let Err(fault) = self.meets(requirement) else {
                return Ok(());
            };
            // That a token is not this issuer's says least of it.
            if !matches!(fault, Fault::Missing | Fault::Issuer)
                || matches!(worst, None | Some(Fault::Missing))
            {
                worst = Some(fault);
            }
        }
        match (worst, some.contains(&Requirement::Whatever)) {
            (None, true) => self.meets(&Requirement::Whatever),
            (None, false) => self.meets(&Requirement::GoodOrMissing),
            (Some(_), true) => Ok(()),
            (Some(Fault::Missing), _) if some.contains(&Requirement::GoodOrMissing) => Ok(()),
            (Some(fault), _) => Err(fault),
        }
    }

    /// Every token in these issuers' places must be good, or an application might go by the one that is not.
    fn tokens(&mut self, issuers: &[Arc<Issuer>], lenient: bool) -> Result<(), Fault> {
        let mut found: Vec<(&TokenPlace, String)> = Vec::new();
        for place in issuers.iter().flat_map(|issuer| &issuer.places) {
            if found.iter().all(|(known, _)| *known != place) {
                found.extend(find(place, self.head).map(|text| (place, text)));
            }
        }
        if found.is_empty() {
            return Err(Fault::Missing);
        }
        for (place, text) in found.iter().rev() {
            let here = issuers.iter().filter(|it| it.places.contains(place));
            match judge(here.map(|it| &**it), text, self.unix_s) {
                Ok((issuer, token)) => self.accept(issuer, place, text, &token),
                Err(_) if lenient => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(())
    }

    fn accept(&mut self, issuer: &Issuer, place: &TokenPlace, text: &str, token: &Token) {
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
        match place {
            _ if issuer.forward => {}
            TokenPlace::Header(name, _) => drop(headers.remove(name)),
            TokenPlace::Parameter(name) => rewrite::set_parameter(self.head, name, None),
            TokenPlace::Cookie(_) => {}
        }
        if let Some(key) = &issuer.metadata_key {
            let mut claims = token.claims().clone();
            for name in &issuer.listed_claims {
                if let Some(text) = token.claims()[&**name].as_str() {
                    Arc::make_mut(&mut claims)[&**name] =
                        text.split(' ').filter(|it| !it.is_empty()).collect();
                }
            }
            self.metadata.set(FILTER, key.clone(), claims);
        }
        self.routes_anew |= issuer.routes_anew;
    }
}

/// The signature comes last: it costs most.
fn judge<'a>(
    issuers: impl Iterator<Item = &'a Issuer> + Clone,
    text: &str,
    unix_s: u64,
) -> Result<(&'a Issuer, Arc<Token>), Fault> {
    let digest = keys::digest(text);
    let token = match issuers.clone().find_map(|it| it.keys.remembered(&digest)) {
        Some(token) => token,
        None => Arc::new(reading::read(text)?),
    };
    let named = |name: Option<&str>| issuers.clone().find(|it| it.name.as_deref() == name);
    let issuer = named(token.issuer())
        .or_else(|| named(None))
        .ok_or(Fault::Issuer)?;
    reading::is_valid_at(&token, unix_s, issuer.clock_skew_s)?;
    reading::is_for(&token, &issuer.audiences)?;
    issuer.keys.verify(text, digest, &token)?;
    Ok((issuer, token))
}

fn find(place: &TokenPlace, head: &RequestHead) -> Option<String> {
    match place {
        TokenPlace::Header(name, prefix) => {
            let value = head::joined(&head.headers, name)?;
            if prefix.is_empty() {
                return Some(value.into_owned());
            }
            let (_, rest) = value.split_once(&**prefix)?;
            let foreign = |it: char| !it.is_ascii_alphanumeric() && !"-_.".contains(it);
            Some(rest.trim_start_matches(foreign).to_owned())
        }
        TokenPlace::Parameter(name) => {
            // The application decodes names, too.
            let query = head.path.query()?;
            let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
            let written = names.find(|it| percent_decode_str(it).eq(name.bytes()))?;
            Some(
                percent_decode_str(first_parameter(query, written)?)
                    .decode_utf8_lossy()
                    .into_owned(),
            )
        }
        TokenPlace::Cookie(name) => head.headers.get_all(COOKIE).find_map(|line| {
            let line = String::from_utf8_lossy(line.as_bytes());
            let mut cookies = line
                .split(';')
                .filter_map(|it| it.trim_start().split_once('='));
            let (_, value) = cookies.find(|(named, _)| *named == &**name)?;
            Some(value.trim_matches('"').to_owned())
        }),
    }
}

/// None for what is empty, and for what no header may hold.
fn header_value(claim: &Value) -> Option<HeaderValue> {
    let text = match claim {
        Value::Null => return None,
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => claim.to_string(),
        Value::Array(_) | Value::Object(_) => STANDARD.encode(claim.to_string()),
    };
    HeaderValue::try_from(text).ok().filter(|it| !it.is_empty())
}
