//! Parses a cluster's upstream HTTP protocol options.

use trireme_proxy_core::config::{HttpProtocol, HttpProtocolOptions};

use super::error::{ErrorContext, ParseResult, invalid_field, unsupported};
use super::http::{http2, preserves_case};
use super::value::{duration, number, positive};
use crate::pb::envoy::config::cluster::v3::Cluster;
use crate::pb::envoy::config::common::matcher::v3::{MatchPredicate, match_predicate};
use crate::pb::envoy::config::core::v3 as core;
use crate::pb::envoy::config::route::v3::header_matcher::HeaderMatchSpecifier;
use crate::pb::envoy::extensions::upstreams::http::v3 as proto;
use crate::pb::envoy::extensions::upstreams::tcp::v3::TcpProtocolOptions;
use crate::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use crate::{metadata, type_url, unpack};

/// The `typed_extension_protocol_options` key for HTTP options.
const HTTP_OPTIONS_KEY: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

pub(super) fn options(message: &Cluster) -> ParseResult<HttpProtocolOptions> {
    let mut options = HttpProtocolOptions::default();
    legacy_fields(message, &mut options)?;
    let mut names: Vec<&String> = message.typed_extension_protocol_options.keys().collect();
    names.sort();
    for name in names {
        let Some(any) = message.typed_extension_protocol_options.get(name) else {
            continue;
        };
        if any.type_url == type_url::<TcpProtocolOptions>() {
            continue;
        }
        if name != HTTP_OPTIONS_KEY {
            return Err(invalid_field(name, "is not supported by this proxy"))
                .at("typed_extension_protocol_options");
        }
        extension(&unpack(any)?, &mut options).at_element(
            "typed_extension_protocol_options",
            0,
            name,
        )?;
    }
    if options.protocol == HttpProtocol::Downstream
        && metadata::is_set(message.metadata.as_ref(), metadata::GRPC_ONLY)
    {
        options.protocol = HttpProtocol::DownstreamForGrpc;
    }
    Ok(options)
}

/// Returns the response statuses that outlier detection counts as errors instead of 5xx.
pub(super) fn error_statuses(message: &Cluster) -> ParseResult<Vec<u16>> {
    let mut statuses = Vec::new();
    let extensions = &message.typed_extension_protocol_options;
    let Some(any) = extensions.get(HTTP_OPTIONS_KEY) else {
        return Ok(statuses);
    };
    let options: proto::HttpProtocolOptions = unpack(any)?;
    let detection = options.outlier_detection.unwrap_or_default();
    if let Some(matcher) = &detection.error_matcher {
        collect_statuses(matcher, &mut statuses).ok_or_else(|| {
            invalid_field(
                "outlier_detection.error_matcher",
                "must be a list of exact values of :status",
            )
        })?;
    }
    Ok(statuses)
}

/// Adds the statuses that `predicate` matches. Returns `None` if it depends on anything else.
fn collect_statuses(predicate: &MatchPredicate, statuses: &mut Vec<u16>) -> Option<()> {
    match predicate.rule.as_ref()? {
        match_predicate::Rule::OrMatch(set) => {
            let mut rules = set.rules.iter();
            rules.try_for_each(|rule| collect_statuses(rule, statuses))
        }
        match_predicate::Rule::HttpResponseHeadersMatch(matched) => {
            let [header] = matched.headers.as_slice() else {
                return None;
            };
            let Some(HeaderMatchSpecifier::StringMatch(value)) = &header.header_match_specifier
            else {
                return None;
            };
            let Some(MatchPattern::Exact(status)) = &value.match_pattern else {
                return None;
            };
            statuses.push(status.parse().ok()?);
            (header.name == ":status" && !header.invert_match).then_some(())
        }
        _ => None,
    }
}

/// Applies the deprecated protocol fields of `Cluster`, which predate the `HttpProtocolOptions` extension.
#[allow(deprecated)]
fn legacy_fields(message: &Cluster, options: &mut HttpProtocolOptions) -> ParseResult<()> {
    use crate::pb::envoy::config::cluster::v3::cluster::ClusterProtocolSelection;
    if let Some(configured) = number(message.max_requests_per_connection.as_ref()) {
        options.max_requests_per_connection = Some(configured);
    }
    if let Some(common) = &message.common_http_protocol_options {
        self::common(common, options).at("common_http_protocol_options")?;
    }
    if let Some(http1) = &message.http_protocol_options {
        options.preserve_header_case = preserves_case(http1).at("http_protocol_options")?;
    }
    if let Some(configured) = &message.http2_protocol_options {
        options.protocol = HttpProtocol::Http2;
        options.http2 = http2("http2_protocol_options", Some(configured))?;
    }
    if message.protocol_selection == ClusterProtocolSelection::UseDownstreamProtocol as i32 {
        options.protocol = HttpProtocol::Downstream;
    }
    if let Some(upstream) = &message.upstream_http_protocol_options {
        self::upstream(upstream, options).at("upstream_http_protocol_options")?;
    }
    Ok(())
}

fn extension(
    message: &proto::HttpProtocolOptions,
    options: &mut HttpProtocolOptions,
) -> ParseResult<()> {
    use proto::http_protocol_options::UpstreamProtocolOptions;
    use proto::http_protocol_options::explicit_http_config::ProtocolConfig;
    let only_codec = message
        .http_filters
        .iter()
        .all(|filter| filter.name == "envoy.filters.http.upstream_codec");
    unsupported(!only_codec, "http_filters")?;
    unsupported(
        !message.request_mirror_policies.is_empty(),
        "request_mirror_policies",
    )?;
    unsupported(!message.hash_policy.is_empty(), "hash_policy")?;
    unsupported(message.retry_policy.is_some(), "retry_policy")?;
    unsupported(
        message.header_validation_config.is_some(),
        "header_validation_config",
    )?;
    if let Some(common) = &message.common_http_protocol_options {
        self::common(common, options).at("common_http_protocol_options")?;
    }
    if let Some(upstream) = &message.upstream_http_protocol_options {
        self::upstream(upstream, options).at("upstream_http_protocol_options")?;
    }

    let mut apply_options = |one: Option<&core::Http1ProtocolOptions>,
                             two: Option<&core::Http2ProtocolOptions>|
     -> ParseResult<()> {
        if let Some(one) = one {
            options.preserve_header_case = preserves_case(one).at("http_protocol_options")?;
        }
        options.http2 = http2("http2_protocol_options", two)?;
        Ok(())
    };
    match &message.upstream_protocol_options {
        Some(UpstreamProtocolOptions::ExplicitHttpConfig(explicit)) => {
            match &explicit.protocol_config {
                Some(ProtocolConfig::HttpProtocolOptions(one)) => {
                    apply_options(Some(one), None).at("explicit_http_config")?;
                    options.protocol = HttpProtocol::Http1;
                }
                Some(ProtocolConfig::Http2ProtocolOptions(two)) => {
                    apply_options(None, Some(two)).at("explicit_http_config")?;
                    options.protocol = HttpProtocol::Http2;
                }
                Some(ProtocolConfig::Http3ProtocolOptions(_)) => {
                    return Err(invalid_field(
                        "explicit_http_config.http3_protocol_options",
                        "is not supported by this proxy",
                    ));
                }
                None => {
                    return Err(invalid_field(
                        "explicit_http_config",
                        "must specify a protocol",
                    ));
                }
            }
        }
        Some(UpstreamProtocolOptions::UseDownstreamProtocolConfig(config)) => {
            apply_options(
                config.http_protocol_options.as_ref(),
                config.http2_protocol_options.as_ref(),
            )
            .at("use_downstream_protocol_config")?;
            options.protocol = HttpProtocol::Downstream;
        }
        Some(UpstreamProtocolOptions::AutoConfig(config)) => {
            unsupported(
                config.http3_protocol_options.is_some(),
                "auto_config.http3_protocol_options",
            )?;
            apply_options(
                config.http_protocol_options.as_ref(),
                config.http2_protocol_options.as_ref(),
            )
            .at("auto_config")?;
            options.protocol = HttpProtocol::Alpn;
        }
        None => return Err(invalid_field("upstream_protocol_options", "is required")),
    }
    Ok(())
}

fn common(
    message: &core::HttpProtocolOptions,
    options: &mut HttpProtocolOptions,
) -> ParseResult<()> {
    unsupported(
        message.headers_with_underscores_action != 0,
        "headers_with_underscores_action",
    )?;
    options.idle_timeout = duration("idle_timeout", message.idle_timeout.as_ref())?;
    options.max_connection_duration = positive(
        "max_connection_duration",
        message.max_connection_duration.as_ref(),
    )?;
    options.max_stream_duration =
        duration("max_stream_duration", message.max_stream_duration.as_ref())?
            .filter(|max_duration| !max_duration.is_zero());
    if let Some(configured) = number(message.max_requests_per_connection.as_ref()) {
        options.max_requests_per_connection = Some(configured);
    }
    options.max_response_headers_count = number(message.max_headers_count.as_ref());
    Ok(())
}

fn upstream(
    message: &core::UpstreamHttpProtocolOptions,
    options: &mut HttpProtocolOptions,
) -> ParseResult<()> {
    unsupported(
        !message.override_auto_sni_header.is_empty(),
        "override_auto_sni_header",
    )?;
    options.auto_sni = message.auto_sni;
    options.auto_san_validation = message.auto_san_validation;
    Ok(())
}
