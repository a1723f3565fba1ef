//! Parses Envoy's HTTP connection manager (HCM).

use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::config::{
    ClientCertDetails, Codec, EscapedSlashes, ForwardClientCert, Http1Options, Http2Options,
    HttpConnectionManager, LocalReplyMapper, RouteSource, Scheme, ServerHeader, StripPort, Upgrade,
};
use trireme_proxy_core::format::Format;

use super::error::{ErrorContext, ParseResult, each, invalid_field, unsupported};
use super::value::{cidr, duration, duration_or, flag, inline, number, positive, text, texts};
use super::{access_log, header, http_filter, route, telemetry};
use crate::pb::envoy::config::accesslog::v3 as log;
use crate::pb::envoy::config::core::v3 as core;
use crate::pb::envoy::extensions::filters::network::http_connection_manager::v3 as proto;
use crate::pb::envoy::extensions::http::header_formatters::preserve_case::v3::PreserveCaseFormatterConfig;
use crate::type_url;

/// Envoy's upper limit for `max_request_headers_kb`.
const MAX_REQUEST_HEADERS_KB: u32 = 8192;
/// Lower limit for HTTP/2 window sizes: the protocol's default.
const MIN_WINDOW_BYTES: u32 = 65_535;
const MAX_WINDOW_BYTES: u32 = 0x7fff_ffff;

pub(super) fn manager(
    message: &proto::HttpConnectionManager,
) -> ParseResult<HttpConnectionManager> {
    use proto::http_connection_manager as hcm;
    reject_unsupported_fields(message)?;
    let routes = match &message.route_specifier {
        Some(hcm::RouteSpecifier::Rds(rds)) if !rds.route_config_name.is_empty() => {
            RouteSource::Rds(rds.route_config_name.as_str().into())
        }
        Some(hcm::RouteSpecifier::Rds(_)) => {
            return Err(invalid_field("rds.route_config_name", "must not be empty"));
        }
        Some(hcm::RouteSpecifier::RouteConfig(routes)) => RouteSource::Inline(Arc::new(
            route::configuration(routes)
                .at("route_config")
                .caused_by(routes.metadata.as_ref())?,
        )),
        Some(hcm::RouteSpecifier::ScopedRoutes(_)) => {
            return Err(invalid_field(
                "scoped_routes",
                "is not supported by this proxy",
            ));
        }
        None => {
            return Err(invalid_field(
                "rds",
                "is required unless route_config is set",
            ));
        }
    };

    let mut manager = HttpConnectionManager::new(&message.stat_prefix, routes);
    manager.codec = match hcm::CodecType::try_from(message.codec_type) {
        Ok(hcm::CodecType::Auto) => Codec::Auto,
        Ok(hcm::CodecType::Http1) => Codec::Http1,
        Ok(hcm::CodecType::Http2) => Codec::Http2,
        Ok(hcm::CodecType::Http3) | Err(_) => {
            return Err(invalid_field(
                "codec_type",
                "HTTP/3 is not supported by this proxy",
            ));
        }
    };
    manager.filters = http_filter::http_filters(&message.http_filters)?;
    manager.tracing = message
        .tracing
        .as_ref()
        .map(telemetry::tracing)
        .transpose()
        .at("tracing")?
        .map(Box::new);
    headers(message, &mut manager)?;
    limits(message, &mut manager)?;
    manager.http1 = http1(
        "http_protocol_options",
        message.http_protocol_options.as_ref(),
    )?;
    manager.http2 = http2(
        "http2_protocol_options",
        message.http2_protocol_options.as_ref(),
    )?;
    manager.upgrades = each("upgrade_configs", &message.upgrade_configs, |upgrade| {
        unsupported(!upgrade.filters.is_empty(), "filters")?;
        Ok(Upgrade {
            kind: upgrade.upgrade_type.as_str().into(),
            enabled: flag(upgrade.enabled.as_ref(), true),
        })
    })?;
    manager.access_logs = access_log::access_logs("access_log", &message.access_log)?;
    manager.local_replies = match &message.local_reply_config {
        Some(replies) => local_replies(replies).at("local_reply_config")?,
        None => Vec::new(),
    };
    Ok(manager)
}

fn reject_unsupported_fields(message: &proto::HttpConnectionManager) -> ParseResult<()> {
    unsupported(
        !message.original_ip_detection_extensions.is_empty(),
        "original_ip_detection_extensions",
    )?;
    unsupported(
        !message.early_header_mutation_extensions.is_empty(),
        "early_header_mutation_extensions",
    )?;
    unsupported(
        message.forward_client_cert_matcher.is_some(),
        "forward_client_cert_matcher",
    )?;
    unsupported(
        message.path_normalization_options.is_some(),
        "path_normalization_options",
    )?;
    unsupported(message.proxy_status_config.is_some(), "proxy_status_config")?;
    unsupported(
        message.typed_header_validation_config.is_some(),
        "typed_header_validation_config",
    )?;
    unsupported(message.append_x_forwarded_port, "append_x_forwarded_port")?;
    unsupported(message.append_local_overload, "append_local_overload")?;
    unsupported(
        message.forward_proto_config.is_some(),
        "forward_proto_config",
    )?;
    unsupported(
        message
            .request_id_extension
            .as_ref()
            .is_some_and(is_not_uuid),
        "request_id_extension",
    )?;
    unsupported(
        message.represent_ipv4_remote_address_as_ipv4_mapped_ipv6,
        "represent_ipv4_remote_address_as_ipv4_mapped_ipv6",
    )?;
    unsupported(
        flag(message.add_user_agent.as_ref(), false),
        "add_user_agent",
    )?;
    Ok(())
}

fn is_not_uuid(extension: &proto::RequestIdExtension) -> bool {
    let uuid = "type.googleapis.com/envoy.extensions.request_id.uuid.v3.UuidRequestIdConfig";
    extension
        .typed_config
        .as_ref()
        .is_some_and(|any| any.type_url != uuid)
}

fn scheme(message: &core::SchemeHeaderTransformation) -> ParseResult<Scheme> {
    use core::scheme_header_transformation::Transformation;
    Ok(match &message.transformation {
        Some(Transformation::SchemeToOverwrite(scheme)) => match scheme.as_str() {
            "http" => Scheme::Overwritten { https: false },
            "https" => Scheme::Overwritten { https: true },
            other => {
                return Err(invalid_field(
                    "scheme_to_overwrite",
                    format!("{other:?} is neither http nor https"),
                ));
            }
        },
        None if message.match_upstream => Scheme::MatchUpstream,
        None => Scheme::Kept,
    })
}

fn headers(
    message: &proto::HttpConnectionManager,
    manager: &mut HttpConnectionManager,
) -> ParseResult<()> {
    use proto::http_connection_manager as hcm;
    if !message.server_name.is_empty() {
        manager.server_name = message.server_name.as_str().into();
    }
    let transformation = message.server_header_transformation;
    manager.server_header = match hcm::ServerHeaderTransformation::try_from(transformation) {
        Ok(hcm::ServerHeaderTransformation::Overwrite) => ServerHeader::Overwrite,
        Ok(hcm::ServerHeaderTransformation::AppendIfAbsent) => ServerHeader::AppendIfAbsent,
        Ok(hcm::ServerHeaderTransformation::PassThrough) => ServerHeader::PassThrough,
        Err(_) => {
            return Err(invalid_field(
                "server_header_transformation",
                format!("unknown enum value {transformation}"),
            ));
        }
    };
    manager.via = text(&message.via);
    manager.use_remote_address = flag(message.use_remote_address.as_ref(), false);
    manager.xff_num_trusted_hops = message.xff_num_trusted_hops;
    manager.skip_xff_append = message.skip_xff_append;
    if let Some(internal) = &message.internal_address_config {
        let field = "internal_address_config";
        unsupported(internal.unix_sockets, "unix_sockets").at(field)?;
        manager.internal_addresses = each("cidr_ranges", &internal.cidr_ranges, cidr).at(field)?;
    }

    let details = message.forward_client_cert_details;
    manager.forward_client_cert = match hcm::ForwardClientCertDetails::try_from(details) {
        Ok(hcm::ForwardClientCertDetails::Sanitize) => ForwardClientCert::Sanitize,
        Ok(hcm::ForwardClientCertDetails::ForwardOnly) => ForwardClientCert::ForwardOnly,
        Ok(hcm::ForwardClientCertDetails::AppendForward) => ForwardClientCert::AppendForward,
        Ok(hcm::ForwardClientCertDetails::SanitizeSet) => ForwardClientCert::SanitizeSet,
        Ok(hcm::ForwardClientCertDetails::AlwaysForwardOnly) => {
            ForwardClientCert::AlwaysForwardOnly
        }
        Err(_) => {
            return Err(invalid_field(
                "forward_client_cert_details",
                format!("unknown enum value {details}"),
            ));
        }
    };
    if let Some(details) = &message.set_current_client_cert_details {
        let field = "set_current_client_cert_details";
        unsupported(details.chain, "chain").at(field)?;
        unsupported(details.issuer, "issuer").at(field)?;
        unsupported(details.format != 0, "format").at(field)?;
        manager.client_cert_details = ClientCertDetails {
            certificate: details.cert,
            subject: flag(details.subject.as_ref(), false),
            uri: details.uri,
            dns: details.dns,
        };
    }

    if let Some(transformation) = &message.scheme_header_transformation {
        manager.scheme = scheme(transformation).at("scheme_header_transformation")?;
    }
    manager.normalize_path = flag(message.normalize_path.as_ref(), false);
    manager.merge_slashes = message.merge_slashes;

    let action = message.path_with_escaped_slashes_action;
    manager.escaped_slashes = match hcm::PathWithEscapedSlashesAction::try_from(action) {
        Ok(
            hcm::PathWithEscapedSlashesAction::ImplementationSpecificDefault
            | hcm::PathWithEscapedSlashesAction::KeepUnchanged,
        ) => EscapedSlashes::Keep,
        Ok(hcm::PathWithEscapedSlashesAction::RejectRequest) => EscapedSlashes::Reject,
        Ok(hcm::PathWithEscapedSlashesAction::UnescapeAndRedirect) => {
            EscapedSlashes::UnescapeAndRedirect
        }
        Ok(hcm::PathWithEscapedSlashesAction::UnescapeAndForward) => {
            EscapedSlashes::UnescapeAndForward
        }
        Err(_) => {
            return Err(invalid_field(
                "path_with_escaped_slashes_action",
                format!("unknown enum value {action}"),
            ));
        }
    };

    let any = matches!(
        message.strip_port_mode,
        Some(hcm::StripPortMode::StripAnyHostPort(true))
    );
    manager.strip_port = match (any, message.strip_matching_host_port) {
        (true, true) => {
            return Err(invalid_field(
                "strip_any_host_port",
                "only one of strip_any_host_port and strip_matching_host_port may be set",
            ));
        }
        (true, false) => StripPort::Any,
        (false, true) => StripPort::Matching,
        (false, false) => StripPort::Keep,
    };
    manager.strip_trailing_host_dot = message.strip_trailing_host_dot;
    manager.generate_request_id = flag(message.generate_request_id.as_ref(), true);
    manager.preserve_external_request_id = message.preserve_external_request_id;
    manager.always_set_request_id_in_response = message.always_set_request_id_in_response;
    Ok(())
}

fn limits(
    message: &proto::HttpConnectionManager,
    manager: &mut HttpConnectionManager,
) -> ParseResult<()> {
    manager.stream_idle_timeout = duration_or(
        "stream_idle_timeout",
        message.stream_idle_timeout.as_ref(),
        manager.stream_idle_timeout,
    )?;
    manager.request_timeout = duration_or(
        "request_timeout",
        message.request_timeout.as_ref(),
        Duration::ZERO,
    )?;
    manager.request_headers_timeout = duration_or(
        "request_headers_timeout",
        message.request_headers_timeout.as_ref(),
        Duration::ZERO,
    )?;
    manager.drain_timeout = duration_or(
        "drain_timeout",
        message.drain_timeout.as_ref(),
        manager.drain_timeout,
    )?;
    manager.proxy_100_continue = message.proxy_100_continue;
    if let Some(kb) = number(message.max_request_headers_kb.as_ref()) {
        if kb == 0 || kb > MAX_REQUEST_HEADERS_KB {
            return Err(invalid_field(
                "max_request_headers_kb",
                format!("{kb} must be from 1 to {MAX_REQUEST_HEADERS_KB}"),
            ));
        }
        manager.max_request_headers_bytes = kb * 1024;
    }

    let Some(common) = &message.common_http_protocol_options else {
        return Ok(());
    };
    let field = "common_http_protocol_options";
    unsupported(
        common.headers_with_underscores_action != 0,
        "headers_with_underscores_action",
    )
    .at(field)?;
    manager.idle_timeout = duration_or(
        "idle_timeout",
        common.idle_timeout.as_ref(),
        manager.idle_timeout,
    )
    .at(field)?;

    let max_duration = common.max_connection_duration.as_ref();
    manager.max_connection_duration =
        positive("max_connection_duration", max_duration).at(field)?;
    let max_duration = common.max_stream_duration.as_ref();
    manager.max_stream_duration = duration("max_stream_duration", max_duration)
        .at(field)?
        .filter(|max_duration| !max_duration.is_zero());
    manager.max_requests_per_connection = number(common.max_requests_per_connection.as_ref());
    if let Some(count) = number(common.max_headers_count.as_ref()) {
        if count == 0 {
            return Err(invalid_field("max_headers_count", "must be greater than 0")).at(field);
        }
        manager.max_headers_count = count;
    }
    Ok(())
}

pub(super) fn http1(
    field: &str,
    message: Option<&core::Http1ProtocolOptions>,
) -> ParseResult<Http1Options> {
    let Some(message) = message else {
        return Ok(Http1Options::default());
    };
    unsupported(message.send_fully_qualified_url, "send_fully_qualified_url").at(field)?;
    unsupported(
        !message.ignore_http_11_upgrade.is_empty(),
        "ignore_http_11_upgrade",
    )
    .at(field)?;
    unsupported(message.allow_chunked_length, "allow_chunked_length").at(field)?;
    unsupported(
        !message.default_host_for_http_10.is_empty(),
        "default_host_for_http_10",
    )
    .at(field)?;
    Ok(Http1Options {
        accept_http_10: message.accept_http_10,
        preserve_header_case: preserves_case(message).at(field)?,
        reject_absolute_url: !flag(message.allow_absolute_url.as_ref(), true),
        enable_trailers: message.enable_trailers,
    })
}

pub(super) fn preserves_case(message: &core::Http1ProtocolOptions) -> ParseResult<bool> {
    use core::http1_protocol_options::header_key_format::HeaderFormat;
    let format = message.header_key_format.as_ref();
    match format.and_then(|format| format.header_format.as_ref()) {
        None => Ok(false),
        Some(HeaderFormat::StatefulFormatter(formatter)) => {
            let url = type_url::<PreserveCaseFormatterConfig>();
            let known = formatter
                .typed_config
                .as_ref()
                .is_some_and(|any| any.type_url == url);
            unsupported(!known, "header_key_format.stateful_formatter")?;
            Ok(true)
        }
        Some(HeaderFormat::ProperCaseWords(_)) => Err(invalid_field(
            "header_key_format.proper_case_words",
            "is not supported by this proxy",
        )),
    }
}

pub(super) fn http2(
    field: &str,
    message: Option<&core::Http2ProtocolOptions>,
) -> ParseResult<Http2Options> {
    let Some(message) = message else {
        return Ok(Http2Options::default());
    };
    unsupported(
        !message.custom_settings_parameters.is_empty(),
        "custom_settings_parameters",
    )
    .at(field)?;
    unsupported(message.allow_metadata, "allow_metadata").at(field)?;

    let window = |name: &str, configured: Option<u32>| match configured {
        Some(bytes) if !(MIN_WINDOW_BYTES..=MAX_WINDOW_BYTES).contains(&bytes) => {
            Err(invalid_field(
                name,
                format!("{bytes} must be from {MIN_WINDOW_BYTES} to {MAX_WINDOW_BYTES}"),
            ))
        }
        other => Ok(other),
    };
    let keepalive = message.connection_keepalive.as_ref();
    Ok(Http2Options {
        max_concurrent_streams: number(message.max_concurrent_streams.as_ref()),
        initial_stream_window: window(
            "initial_stream_window_size",
            number(message.initial_stream_window_size.as_ref()),
        )
        .at(field)?,
        initial_connection_window: window(
            "initial_connection_window_size",
            number(message.initial_connection_window_size.as_ref()),
        )
        .at(field)?,
        allow_connect: message.allow_connect,
        keepalive_interval: positive(
            "connection_keepalive.interval",
            keepalive.and_then(|keepalive| keepalive.interval.as_ref()),
        )
        .at(field)?,
        keepalive_timeout: positive(
            "connection_keepalive.timeout",
            keepalive.and_then(|keepalive| keepalive.timeout.as_ref()),
        )
        .at(field)?,
    })
}

fn local_replies(message: &proto::LocalReplyConfig) -> ParseResult<Vec<LocalReplyMapper>> {
    let default = message
        .body_format
        .as_ref()
        .map(access_log::text)
        .transpose();
    let default = default.at("body_format")?;
    let mut mappers = each("mappers", &message.mappers, |mapper| {
        local_reply(mapper, default.as_ref())
    })?;
    if let Some(format) = &message.body_format {
        mappers.push(LocalReplyMapper {
            statuses: Vec::new(),
            flags: Vec::new(),
            status: None,
            body: default,
            content_type: text(&format.content_type),
            headers_to_add: Vec::new(),
        });
    }
    Ok(mappers)
}

fn local_reply(
    message: &proto::ResponseMapper,
    default: Option<&Format>,
) -> ParseResult<LocalReplyMapper> {
    let mut statuses = Vec::new();
    let mut flags = Vec::new();
    if let Some(filter) = &message.filter {
        reply_filter(filter, &mut statuses, &mut flags).at("filter")?;
    }

    let mut body = default.cloned();
    let mut content_type = None;
    if let Some(format) = &message.body_format_override {
        body = Some(access_log::text(format).at("body_format_override")?);
        content_type = text(&format.content_type);
    } else if let Some(source) = &message.body {
        let bytes = inline(source).at("body")?;
        let fixed =
            std::str::from_utf8(&bytes).map_err(|_| invalid_field("body", "must be UTF-8"))?;
        body = Some(Format::text(fixed));
    }

    let status = number(message.status_code.as_ref());
    let status = status
        .map(super::value::status)
        .transpose()
        .at("status_code")?;
    Ok(LocalReplyMapper {
        statuses,
        flags,
        status: status.map(|status| status.as_u16()),
        body,
        content_type,
        headers_to_add: header::additions("headers_to_add", &message.headers_to_add)?,
    })
}

fn reply_filter(
    message: &log::AccessLogFilter,
    statuses: &mut Vec<u16>,
    flags: &mut Vec<Arc<str>>,
) -> ParseResult<()> {
    use log::access_log_filter::FilterSpecifier;
    match &message.filter_specifier {
        Some(FilterSpecifier::StatusCodeFilter(filter)) => {
            let Some(comparison) = &filter.comparison else {
                return Err(invalid_field(
                    "status_code_filter.comparison",
                    "is required",
                ));
            };
            unsupported(
                comparison.op != log::comparison_filter::Op::Eq as i32,
                "status_code_filter.comparison.op",
            )?;
            let code = comparison
                .value
                .as_ref()
                .map_or(0, |value| value.default_value);
            let code = u16::try_from(code);
            statuses.push(code.map_err(|_| {
                invalid_field("status_code_filter", "is not a valid HTTP status code")
            })?);
            Ok(())
        }
        Some(FilterSpecifier::ResponseFlagFilter(filter)) => {
            flags.extend(texts(&filter.flags));
            Ok(())
        }
        Some(FilterSpecifier::OrFilter(filter)) => {
            for one in &filter.filters {
                reply_filter(one, statuses, flags)?;
            }
            // Reject an `or_filter` that mixes status codes and response flags. This proxy's local reply mapper
            // requires both lists to match, so it cannot express "status OR flag".
            unsupported(!statuses.is_empty() && !flags.is_empty(), "or_filter")
        }
        _ => Err(invalid_field(
            "filter",
            "only status_code_filter, response_flag_filter and or_filter are supported by this proxy",
        )),
    }
}
