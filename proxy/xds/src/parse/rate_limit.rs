//! Parses the local and global rate limit filters and the descriptor actions of routes.

use trireme_proxy_core::config::{
    Descriptor, DescriptorAction, DescriptorEntry, Fraction, HeaderValueMatch, LimitState,
    LocalRateLimit, RateLimit, RateLimitFilter, TokenBucket,
};

use super::error::{ErrorContext, ParseResult, each, invalid_field, reason, unsupported};
use super::value::{duration_or, flag, number, optional_runtime_fraction, positive};
use super::{header, matcher};
use crate::pb::envoy::config::core::v3::grpc_service::TargetSpecifier;
use crate::pb::envoy::config::route::v3::{RateLimit as RouteRateLimit, rate_limit as route};
use crate::pb::envoy::extensions::common::ratelimit::v3 as common;
use crate::pb::envoy::extensions::filters::http::local_ratelimit::v3 as local_proto;
use crate::pb::envoy::extensions::filters::http::ratelimit::v3 as global_proto;
use crate::pb::envoy::r#type::v3 as proto;

/// Shortest token bucket fill interval that Envoy accepts.
const MIN_FILL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);
const DEFAULT_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(20);
const TOO_MANY_REQUESTS: u16 = 429;
/// Highest value that Envoy allows for a rate limit `stage`, the number that links a route's rate limit actions to a
/// rate limit filter. Stages start at 0.
const MAX_STAGE: u32 = 10;

fn bucket(message: &proto::TokenBucket) -> ParseResult<TokenBucket> {
    let fill_interval = positive("fill_interval", message.fill_interval.as_ref())?
        .ok_or_else(|| invalid_field("fill_interval", "is required"))?;
    if fill_interval < MIN_FILL_INTERVAL {
        return Err(invalid_field("fill_interval", "must be at least 50ms"));
    }
    if message.max_tokens == 0 {
        return Err(invalid_field("max_tokens", "must be greater than 0"));
    }
    let tokens_per_fill = number(message.tokens_per_fill.as_ref()).unwrap_or(1);
    if tokens_per_fill == 0 {
        return Err(invalid_field("tokens_per_fill", "must be greater than 0"));
    }
    Ok(TokenBucket {
        max_tokens: message.max_tokens,
        tokens_per_fill,
        fill_interval,
    })
}

/// Returns the status for rate-limited requests. As in Envoy, a value below 400 is replaced with 429.
fn rate_limited_status(status: Option<&proto::HttpStatus>) -> u16 {
    let code = status.and_then(|status| u16::try_from(status.code).ok());
    code.filter(|code| *code >= 400)
        .unwrap_or(TOO_MANY_REQUESTS)
}

fn stage(stage: u32) -> ParseResult<u32> {
    if stage > MAX_STAGE {
        return Err(invalid_field(
            "stage",
            format!("{stage} must be at most {MAX_STAGE}"),
        ));
    }
    Ok(stage)
}

pub(super) fn local(message: &local_proto::LocalRateLimit) -> ParseResult<LocalRateLimit> {
    unsupported(
        message.local_cluster_rate_limit.is_some(),
        "local_cluster_rate_limit",
    )?;
    unsupported(
        message.enable_retry_after_header,
        "enable_retry_after_header",
    )?;
    unsupported(
        message.vh_rate_limits == common::VhRateLimitsOptions::Include as i32
            || message.vh_rate_limits == common::VhRateLimitsOptions::Ignore as i32,
        "vh_rate_limits",
    )?;

    let default_bucket = message.token_bucket.as_ref().map(bucket).transpose();
    Ok(LocalRateLimit {
        stat_prefix: message.stat_prefix.as_str().into(),
        bucket: default_bucket.at("token_bucket")?,
        enabled: optional_runtime_fraction("filter_enabled", message.filter_enabled.as_ref())?
            .unwrap_or(Fraction::NONE),
        enforced: optional_runtime_fraction("filter_enforced", message.filter_enforced.as_ref())?
            .unwrap_or(Fraction::NONE),
        status: rate_limited_status(message.status.as_ref()),
        rate_limited_as_resource_exhausted: message.rate_limited_as_resource_exhausted,
        response_headers_to_add: header::additions(
            "response_headers_to_add",
            &message.response_headers_to_add,
        )?,
        request_headers_to_add: header::additions(
            "request_headers_to_add_when_not_enforced",
            &message.request_headers_to_add_when_not_enforced,
        )?,
        descriptors: each("descriptors", &message.descriptors, descriptor)?,
        stage: stage(message.stage)?,
        per_connection: message.local_rate_limit_per_downstream_connection,
        always_consume_default_bucket: flag(
            message.always_consume_default_token_bucket.as_ref(),
            true,
        ),
        ratelimit_headers: message.enable_x_ratelimit_headers != 0,
        rate_limits: each("rate_limits", &message.rate_limits, rate_limit)?,
        state: LimitState::default(),
    })
}

fn descriptor(message: &common::LocalRateLimitDescriptor) -> ParseResult<Descriptor> {
    unsupported(message.shadow_mode, "shadow_mode")?;
    let entries = message.entries.iter().map(|entry| DescriptorEntry {
        key: entry.key.as_str().into(),
        value: entry.value.as_str().into(),
    });
    let bucket = match &message.token_bucket {
        Some(message) => bucket(message).at("token_bucket")?,
        None => return Err(invalid_field("token_bucket", "is required")),
    };
    Ok(Descriptor {
        entries: entries.collect(),
        bucket,
    })
}

pub(super) fn global(message: &global_proto::RateLimit) -> ParseResult<RateLimitFilter> {
    if message.domain.is_empty() {
        return Err(invalid_field("domain", "must not be empty"));
    }
    unsupported(
        !matches!(message.request_type.as_str(), "" | "both"),
        "request_type",
    )?;
    unsupported(
        !message.response_headers_to_add.is_empty(),
        "response_headers_to_add",
    )?;
    unsupported(message.status_on_error.is_some(), "status_on_error")?;
    unsupported(message.filter_enabled.is_some(), "filter_enabled")?;
    unsupported(message.filter_enforced.is_some(), "filter_enforced")?;
    unsupported(
        message.failure_mode_deny_percent.is_some(),
        "failure_mode_deny_percent",
    )?;
    unsupported(!message.rate_limits.is_empty(), "rate_limits")?;
    unsupported(
        message.enable_retry_after_header,
        "enable_retry_after_header",
    )?;

    let service = message.rate_limit_service.as_ref();
    let target = service
        .and_then(|service| service.grpc_service.as_ref())
        .and_then(|service| service.target_specifier.as_ref());
    let cluster = match target {
        Some(TargetSpecifier::EnvoyGrpc(envoy)) if !envoy.cluster_name.is_empty() => {
            envoy.cluster_name.as_str().into()
        }
        _ => {
            return Err(invalid_field(
                "rate_limit_service.grpc_service",
                "must be envoy_grpc with a cluster_name",
            ));
        }
    };
    Ok(RateLimitFilter {
        domain: message.domain.as_str().into(),
        stage: stage(message.stage)?,
        cluster,
        timeout: duration_or("timeout", message.timeout.as_ref(), DEFAULT_TIMEOUT)?,
        failure_mode_deny: message.failure_mode_deny,
        status: rate_limited_status(message.rate_limited_status.as_ref()),
        rate_limited_as_resource_exhausted: message.rate_limited_as_resource_exhausted,
        ratelimit_headers: message.enable_x_ratelimit_headers != 0,
        disable_x_envoy_ratelimited_header: message.disable_x_envoy_ratelimited_header,
    })
}

/// Parses one `rate_limits` entry of a route, virtual host or filter.
pub(super) fn rate_limit(message: &RouteRateLimit) -> ParseResult<RateLimit> {
    unsupported(message.limit.is_some(), "limit")?;
    unsupported(message.hits_addend.is_some(), "hits_addend")?;
    unsupported(message.apply_on_stream_done, "apply_on_stream_done")?;
    unsupported(message.x_ratelimit_option != 0, "x_ratelimit_option")?;
    Ok(RateLimit {
        stage: stage(number(message.stage.as_ref()).unwrap_or(0))?,
        actions: each("actions", &message.actions, action)?,
    })
}

fn key_or(key: &str, default: &str) -> std::sync::Arc<str> {
    if key.is_empty() {
        default.into()
    } else {
        key.into()
    }
}

fn action(message: &route::Action) -> ParseResult<DescriptorAction> {
    use route::action::ActionSpecifier;
    let other = |field| Err(invalid_field(field, "is not supported by this proxy"));
    match &message.action_specifier {
        Some(ActionSpecifier::SourceCluster(_)) => Ok(DescriptorAction::SourceCluster),
        Some(ActionSpecifier::DestinationCluster(_)) => Ok(DescriptorAction::DestinationCluster),
        Some(ActionSpecifier::RequestHeaders(action)) => Ok(DescriptorAction::RequestHeader {
            header: action.header_name.to_ascii_lowercase().into(),
            key: action.descriptor_key.as_str().into(),
            skip_if_absent: action.skip_if_absent,
        }),
        Some(ActionSpecifier::RemoteAddress(_)) => Ok(DescriptorAction::RemoteAddress),
        Some(ActionSpecifier::MaskedRemoteAddress(action)) => {
            let bits = |configured, max: u8| match number(configured) {
                None => Ok(max),
                Some(bits) => u8::try_from(bits)
                    .ok()
                    .filter(|bits| *bits <= max)
                    .ok_or_else(|| {
                        reason(format!("the prefix length {bits} must be at most {max}"))
                    }),
            };
            Ok(DescriptorAction::MaskedRemoteAddress {
                v4_bits: bits(action.v4_prefix_mask_len.as_ref(), 32)?,
                v6_bits: bits(action.v6_prefix_mask_len.as_ref(), 128)?,
            })
        }
        Some(ActionSpecifier::GenericKey(action)) => Ok(DescriptorAction::GenericKey {
            key: key_or(&action.descriptor_key, "generic_key"),
            value: action.descriptor_value.as_str().into(),
        }),
        Some(ActionSpecifier::HeaderValueMatch(action)) => {
            Ok(DescriptorAction::HeaderValueMatch(HeaderValueMatch {
                key: key_or(&action.descriptor_key, "header_match"),
                value: action.descriptor_value.as_str().into(),
                expect_match: flag(action.expect_match.as_ref(), true),
                headers: each(
                    "header_value_match.headers",
                    &action.headers,
                    matcher::header,
                )?,
            }))
        }
        Some(ActionSpecifier::QueryParameterValueMatch(action)) => {
            Ok(DescriptorAction::QueryParameterValueMatch {
                key: key_or(&action.descriptor_key, "query_match"),
                value: action.descriptor_value.as_str().into(),
                expect_match: flag(action.expect_match.as_ref(), true),
                parameters: each(
                    "query_parameter_value_match.query_parameters",
                    &action.query_parameters,
                    matcher::query,
                )?,
            })
        }
        Some(ActionSpecifier::QueryParameters(_)) => other("query_parameters"),
        Some(ActionSpecifier::Metadata(_)) => other("metadata"),
        Some(ActionSpecifier::Extension(_)) => other("extension"),
        Some(ActionSpecifier::RemoteAddressMatch(_)) => other("remote_address_match"),
        #[allow(deprecated)]
        Some(ActionSpecifier::DynamicMetadata(_)) => other("dynamic_metadata"),
        None => Err(reason("must have an action")),
    }
}
