//! JWT authentication: generates one `jwt_authn` filter from a workload's RequestAuthentications and from the `origins`
//! of an Istio 1.4 authentication Policy.
//!
//! A request with an invalid token is rejected. A request without a token is rejected only if a Policy requires a
//! token. In that case, tokens from the issuers of both resource kinds are accepted.

pub mod origins;

use trireme_model::istio::{JwtRule, RequestAuthentication};

use crate::policy_target::{Frontends, targeting};
use crate::proto::{accesslog, extensions, hcm, http_filter, inline, protobuf, route};
use crate::route::match_any;
use crate::view::View;
use crate::workload::{Role, Workload};
use crate::workload_port::WorkloadPort;
use crate::{access_log, claims, jwks};

use extensions::filters::http::jwt_authn::v3 as jwt;
use jwt::jwt_requirement::RequiresType;

/// Claims that are always parsed as space-delimited lists.
const SPACE_DELIMITED_CLAIMS: [&str; 2] = ["scope", "permission"];

/// Returns true if some requests to the port require a JWT.
pub fn is_required(view: &View, workload: &Workload, port: u32) -> bool {
    let policy = WorkloadPort::of(view, workload, port).policy(view);
    policy.is_some_and(|policy| !policy.spec.origins.is_empty() && !policy.spec.origin_is_optional)
}

/// Returns a local reply mapper that gives 401 responses the body used by Istio 1.4.
pub fn legacy_error_body() -> hcm::ResponseMapper {
    hcm::ResponseMapper {
        filter: Some(access_log::status(
            accesslog::comparison_filter::Op::Eq,
            401,
        )),
        body: Some(inline("Origin authentication failed.")),
        ..hcm::ResponseMapper::default()
    }
}

/// Returns the RequestAuthentications that apply to a workload's port.
pub fn request_authentications<'a>(
    view: &'a View,
    workload: &Workload,
    port: u32,
) -> Vec<&'a RequestAuthentication> {
    let objects = &view.request_authentications;
    let mut all = targeting(view, objects, workload);
    all.extend(Frontends::of(view, workload, port).policies(view, objects));
    all
}

/// Builds the `jwt_authn` filter for a port, or returns `None` if no JWT rules apply.
pub fn filter(view: &View, workload: &Workload, port: u32) -> Option<hcm::HttpFilter> {
    let policy = WorkloadPort::of(view, workload, port).policy(view);
    let origins = policy.map_or(&[][..], |policy| &policy.spec.origins);
    let mut rules: Vec<JwtRule> = origins.iter().map(|origin| origin.jwt.rule()).collect();
    for object in request_authentications(view, workload, port) {
        rules.extend(object.spec.jwt_rules.iter().cloned());
    }
    if rules.is_empty() {
        return None;
    }

    let others = origins.len()..rules.len();
    let mut filter = jwt::JwtAuthentication {
        bypass_cors_preflight: true,
        ..jwt::JwtAuthentication::default()
    };
    for (index, rule) in rules.iter().enumerate() {
        filter
            .providers
            .insert(name(index), provider(view, workload, rule));
    }

    for (headers, triggered) in origins::triggers(origins) {
        let requirement = match triggered.is_empty() {
            true if others.is_empty() => continue,
            true => valid_or_missing(others.clone()),
            false => {
                let mut alternatives: Vec<_> = triggered
                    .into_iter()
                    .chain(others.clone())
                    .map(require_provider)
                    .collect();
                if policy.is_some_and(|policy| policy.spec.origin_is_optional) {
                    alternatives.push(requires(RequiresType::AllowMissingOrFailed(
                        protobuf::Empty {},
                    )));
                }
                any(alternatives)
            }
        };
        filter.rules.push(jwt::RequirementRule {
            r#match: Some(route::RouteMatch {
                headers,
                // Match every path. Unlike the prefix `/`, the empty prefix also matches the request `OPTIONS *`.
                path_specifier: Some(route::route_match::PathSpecifier::Prefix(String::new())),
                ..match_any()
            }),
            requirement_type: Some(jwt::requirement_rule::RequirementType::Requires(
                requirement,
            )),
        });
    }
    Some(http_filter(claims::FILTER, &filter))
}

fn name(index: usize) -> String {
    format!("origins-{index}")
}

fn requires(requires_type: RequiresType) -> jwt::JwtRequirement {
    jwt::JwtRequirement {
        requires_type: Some(requires_type),
    }
}

fn require_provider(index: usize) -> jwt::JwtRequirement {
    requires(RequiresType::ProviderName(name(index)))
}

fn any(mut requirements: Vec<jwt::JwtRequirement>) -> jwt::JwtRequirement {
    match requirements.len() {
        1 => requirements.remove(0),
        _ => requires(RequiresType::RequiresAny(jwt::JwtRequirementOrList {
            requirements,
        })),
    }
}

/// Builds an Envoy JWT requirement that accepts a request with a valid token or without a token. The requirement passes
/// if any of `issuers` validates a token, or if none of them finds an invalid token.
fn valid_or_missing(issuers: std::ops::Range<usize>) -> jwt::JwtRequirement {
    let missing = || requires(RequiresType::AllowMissing(protobuf::Empty {}));
    let each = issuers
        .clone()
        .map(|index| any(vec![require_provider(index), missing()]));
    let rest = match issuers.len() {
        1 => missing(),
        _ => requires(RequiresType::RequiresAll(jwt::JwtRequirementAndList {
            requirements: each.collect(),
        })),
    };
    any(issuers.map(require_provider).chain([rest]).collect())
}

fn provider(view: &View, workload: &Workload, rule: &JwtRule) -> jwt::JwtProvider {
    use jwt::jwt_provider::{JwksSourceSpecifier, NormalizePayload};
    let keys =
        jwks::usable_jwks(view, rule).map_or_else(|| inline(&jwks::reject_all_jwks()), inline);
    let headers = rule.from_headers.iter().map(|header| jwt::JwtHeader {
        name: header.name.clone(),
        value_prefix: header.prefix.clone(),
    });
    let claim_headers = rule
        .output_claim_to_headers
        .iter()
        .map(|mapping| jwt::JwtClaimToHeader {
            header_name: mapping.header.clone(),
            claim_name: mapping.claim.clone(),
            ..jwt::JwtClaimToHeader::default()
        });

    let mut space_delimited_claims = SPACE_DELIMITED_CLAIMS.map(str::to_owned).to_vec();
    space_delimited_claims.extend_from_slice(&rule.space_delimited_claims);
    jwt::JwtProvider {
        issuer: rule.issuer.clone(),
        audiences: rule.audiences.clone(),
        jwks_source_specifier: Some(JwksSourceSpecifier::LocalJwks(keys)),
        forward: rule.forward_original_token,
        forward_payload_header: rule.output_payload_to_header.clone(),
        from_headers: headers.collect(),
        from_params: rule.from_params.clone(),
        from_cookies: rule.from_cookies.clone(),
        claim_to_headers: claim_headers.collect(),
        payload_in_metadata: claims::PAYLOAD.to_owned(),
        normalize_payload_in_metadata: Some(NormalizePayload {
            space_delimited_claims,
        }),
        // Gateway routes may match on JWT claims, so the route must be selected again after the token has been
        // validated.
        clear_route_cache: workload.role == Role::Router,
        ..jwt::JwtProvider::default()
    }
}
