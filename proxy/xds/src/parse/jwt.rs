//! Parses Envoy's `jwt_authn` filter. Only inline JWKS are supported.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::http::header::AUTHORIZATION;
use trireme_proxy_core::config::{Issuer, JwtAuthentication, Requirement, TokenLocation};
use trireme_proxy_core::jwks::Jwks;

use super::error::{
    ErrorContext, ParseResult, each, invalid_field, reason, reject_any_set, unsupported,
};
use super::route::route_match;
use super::value::{header_name, inline, optional_header_name, text, texts};
use crate::pb::envoy::extensions::filters::http::jwt_authn::v3 as proto;

/// Envoy's default for `clock_skew_seconds`.
const DEFAULT_CLOCK_SKEW_SECS: u64 = 60;

type Issuers<'a> = BTreeMap<&'a str, Arc<Issuer>>;

pub(super) fn rules(message: &proto::JwtAuthentication) -> ParseResult<JwtAuthentication> {
    use proto::requirement_rule::RequirementType;
    reject_any_set(&[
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
            .ok_or_else(|| invalid_field("match", "is required"))?;
        reject_any_set(&[
            (matches.runtime_fraction.is_some(), "runtime_fraction"),
            (!matches.dynamic_metadata.is_empty(), "dynamic_metadata"),
        ])?;
        let required = match &rule.requirement_type {
            None => &proto::JwtRequirement::default(),
            Some(RequirementType::Requires(required)) => required,
            Some(RequirementType::RequirementName(name)) => {
                let unknown = || {
                    invalid_field(
                        "requirement_name",
                        format!("{name:?} is not in requirement_map"),
                    )
                };
                message.requirement_map.get(name).ok_or_else(unknown)?
            }
        };
        Ok((
            route_match(matches).at("match")?,
            requirement(required, &issuers).at("requires")?,
        ))
    })?;
    Ok(JwtAuthentication {
        issuers: issuers.into_values().collect(),
        rules,
        bypass_cors_preflight: message.bypass_cors_preflight,
    })
}

fn requirement(message: &proto::JwtRequirement, issuers: &Issuers<'_>) -> ParseResult<Requirement> {
    use proto::jwt_requirement::RequiresType;
    let parse_list = |field: &str, list: &[proto::JwtRequirement]| match list {
        [] => Err(invalid_field(field, "must not be empty")),
        _ => each("requirements", list, |rule| requirement(rule, issuers)).at(field),
    };
    Ok(match &message.requires_type {
        None => Requirement::All(Vec::new()),
        Some(RequiresType::ProviderName(name)) => match issuers.get(name.as_str()) {
            Some(issuer) => Requirement::Issuer(issuer.clone()),
            None => {
                return Err(invalid_field(
                    "provider_name",
                    format!("{name:?} is not among the providers"),
                ));
            }
        },
        Some(RequiresType::RequiresAny(list)) => {
            Requirement::Any(parse_list("requires_any", &list.requirements)?)
        }
        Some(RequiresType::RequiresAll(list)) => {
            Requirement::All(parse_list("requires_all", &list.requirements)?)
        }
        Some(RequiresType::AllowMissing(_)) => Requirement::AllowMissing,
        Some(RequiresType::AllowMissingOrFailed(_)) => Requirement::AllowMissingOrFailed,
        Some(
            RequiresType::ProviderAndAudiences(_) | RequiresType::ExtractOnlyWithoutValidation(_),
        ) => {
            return Err(reason(
                "provider_and_audiences and tokens without validation are not supported by this proxy",
            ));
        }
    })
}

fn issuer(message: &proto::JwtProvider) -> ParseResult<Issuer> {
    use proto::jwt_provider::JwksSourceSpecifier;
    reject_any_set(&[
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
        return Err(invalid_field(
            "local_jwks",
            "is required because this proxy does not fetch remote JWKS",
        ));
    };
    let claim_headers = each("claim_to_headers", &message.claim_to_headers, |claim| {
        unsupported(!claim.claim_path.is_empty(), "claim_path")?;
        let path = claim.claim_name.split('.').map(Arc::from).collect();
        Ok((header_name(&claim.header_name).at("header_name")?, path))
    })?;
    let normalization = message.normalize_payload_in_metadata.as_ref();
    Ok(Issuer {
        name: text(&message.issuer),
        audiences: texts(&message.audiences),
        keys: Jwks::parse(&inline(keys).at("local_jwks")?),
        clock_skew_s: match message.clock_skew_seconds {
            0 => DEFAULT_CLOCK_SKEW_SECS,
            seconds => seconds.into(),
        },
        locations: token_locations(message)?,
        forward: message.forward,
        payload_header: optional_header_name(
            "forward_payload_header",
            &message.forward_payload_header,
        )?,
        claim_headers,
        metadata_key: text(&message.payload_in_metadata),
        space_delimited_claims: normalization
            .map(|normalization| texts(&normalization.space_delimited_claims))
            .unwrap_or_default(),
        clear_route_cache: message.clear_route_cache,
    })
}

fn token_locations(message: &proto::JwtProvider) -> ParseResult<Vec<TokenLocation>> {
    let mut locations = each("from_headers", &message.from_headers, |header| {
        Ok(TokenLocation::Header(
            header_name(&header.name).at("name")?,
            header.value_prefix.as_str().into(),
        ))
    })?;
    locations.extend(
        texts(&message.from_params)
            .into_iter()
            .map(TokenLocation::Parameter),
    );
    locations.extend(
        texts(&message.from_cookies)
            .into_iter()
            .map(TokenLocation::Cookie),
    );
    if locations.is_empty() {
        locations.push(TokenLocation::Header(AUTHORIZATION, "Bearer ".into()));
        locations.push(TokenLocation::Parameter("access_token".into()));
    }
    Ok(locations)
}
