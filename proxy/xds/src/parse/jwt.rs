//! Envoy's `jwt_authn`, with keys that come in the configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::http::header::AUTHORIZATION;
use trireme_proxy_core::config::{Issuer, Requirement, TokenPlace, TokenRules};
use trireme_proxy_core::token::Keys;

use super::refusal::{At, Outcome, each, none_of, reason, refused, unsupported};
use super::route::route_match;
use super::value::{header_name, inline, optional_header_name, text, texts};
use crate::pb::envoy::extensions::filters::http::jwt_authn::v3 as proto;

/// Envoy's default.
const CLOCK_SKEW_S: u64 = 60;

type Issuers<'a> = BTreeMap<&'a str, Arc<Issuer>>;

pub(super) fn rules(message: &proto::JwtAuthentication) -> Outcome<TokenRules> {
    use proto::requirement_rule::RequirementType;
    none_of(&[
        (message.filter_state_rules.is_some(), "filter_state_rules"),
        (message.strip_failure_response, "strip_failure_response"),
    ])?;
    let mut issuers = Issuers::new();
    for (name, provider) in &message.providers {
        issuers.insert(
            name,
            Arc::new(issuer(provider).at_element("providers", 0, name)?),
        );
    }
    let rules = each("rules", &message.rules, |rule| {
        let matches = rule
            .r#match
            .as_ref()
            .ok_or_else(|| refused("match", "must be given"))?;
        none_of(&[
            (matches.runtime_fraction.is_some(), "runtime_fraction"),
            (!matches.dynamic_metadata.is_empty(), "dynamic_metadata"),
        ])?;
        let asked = match &rule.requirement_type {
            None => &proto::JwtRequirement::default(),
            Some(RequirementType::Requires(asked)) => asked,
            Some(RequirementType::RequirementName(name)) => {
                let unknown = || {
                    refused(
                        "requirement_name",
                        format!("{name:?} is not in requirement_map"),
                    )
                };
                message.requirement_map.get(name).ok_or_else(unknown)?
            }
        };
        Ok((
            route_match(matches).at("match")?,
            requirement(asked, &issuers).at("requires")?,
        ))
    })?;
    Ok(TokenRules {
        issuers: issuers.into_values().collect(),
        rules,
        spares_preflights: message.bypass_cors_preflight,
    })
}

fn requirement(message: &proto::JwtRequirement, issuers: &Issuers<'_>) -> Outcome<Requirement> {
    use proto::jwt_requirement::RequiresType;
    let several = |field: &str, list: &[proto::JwtRequirement]| match list {
        [] => Err(refused(field, "must not be empty")),
        _ => each("requirements", list, |it| requirement(it, issuers)).at(field),
    };
    Ok(match &message.requires_type {
        None => Requirement::All(Vec::new()),
        Some(RequiresType::ProviderName(name)) => match issuers.get(name.as_str()) {
            Some(issuer) => Requirement::Issuer(issuer.clone()),
            None => {
                return Err(refused(
                    "provider_name",
                    format!("{name:?} is not among the providers"),
                ));
            }
        },
        Some(RequiresType::RequiresAny(list)) => {
            Requirement::Any(several("requires_any", &list.requirements)?)
        }
        Some(RequiresType::RequiresAll(list)) => {
            Requirement::All(several("requires_all", &list.requirements)?)
        }
        Some(RequiresType::AllowMissing(_)) => Requirement::GoodOrMissing,
        Some(RequiresType::AllowMissingOrFailed(_)) => Requirement::Whatever,
        Some(
            RequiresType::ProviderAndAudiences(_) | RequiresType::ExtractOnlyWithoutValidation(_),
        ) => {
            return Err(reason(
                "provider_and_audiences and tokens without validation are not supported by this proxy",
            ));
        }
    })
}

fn issuer(message: &proto::JwtProvider) -> Outcome<Issuer> {
    use proto::jwt_provider::JwksSourceSpecifier;
    none_of(&[
        (message.subjects.is_some(), "subjects"),
        (message.require_expiration, "require_expiration"),
        (message.max_lifetime.is_some(), "max_lifetime"),
        (
            message.pad_forward_payload_header,
            "pad_forward_payload_header",
        ),
        (!message.header_in_metadata.is_empty(), "header_in_metadata"),
        (
            !message.failed_status_in_metadata.is_empty(),
            "failed_status_in_metadata",
        ),
    ])?;
    let Some(JwksSourceSpecifier::LocalJwks(keys)) = &message.jwks_source_specifier else {
        return Err(refused(
            "local_jwks",
            "must be given: this proxy fetches no keys",
        ));
    };
    let claim_headers = each("claim_to_headers", &message.claim_to_headers, |it| {
        unsupported(!it.claim_path.is_empty(), "claim_path")?;
        let path = it.claim_name.split('.').map(Arc::from).collect();
        Ok((header_name(&it.header_name).at("header_name")?, path))
    })?;
    let listed = message.normalize_payload_in_metadata.as_ref();
    Ok(Issuer {
        name: text(&message.issuer),
        audiences: texts(&message.audiences),
        keys: Keys::read(&inline(keys).at("local_jwks")?),
        clock_skew_s: match message.clock_skew_seconds {
            0 => CLOCK_SKEW_S,
            given => given.into(),
        },
        places: places(message)?,
        forward: message.forward,
        payload_header: optional_header_name(
            "forward_payload_header",
            &message.forward_payload_header,
        )?,
        claim_headers,
        metadata_key: text(&message.payload_in_metadata),
        listed_claims: listed
            .map(|it| texts(&it.space_delimited_claims))
            .unwrap_or_default(),
        routes_anew: message.clear_route_cache,
    })
}

fn places(message: &proto::JwtProvider) -> Outcome<Vec<TokenPlace>> {
    let mut places = each("from_headers", &message.from_headers, |it| {
        Ok(TokenPlace::Header(
            header_name(&it.name).at("name")?,
            it.value_prefix.as_str().into(),
        ))
    })?;
    places.extend(
        texts(&message.from_params)
            .into_iter()
            .map(TokenPlace::Parameter),
    );
    places.extend(
        texts(&message.from_cookies)
            .into_iter()
            .map(TokenPlace::Cookie),
    );
    if places.is_empty() {
        places.push(TokenPlace::Header(AUTHORIZATION, "Bearer ".into()));
        places.push(TokenPlace::Parameter("access_token".into()));
    }
    Ok(places)
}
