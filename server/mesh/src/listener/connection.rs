//! Builds the HTTP connection manager (HCM) of an HTTP filter chain.

use crate::filters::{self, Context};
use crate::listener_class::ListenerClass;
use crate::mesh_config::{ForwardClientCertDetails, Normalization};
use crate::proto::{
    ROUTER_FILTER, ads, boolean, core, duration, extensions, hcm, http_filter, no_timeout, route,
    uint,
};
use crate::protocol::Protocol;
use crate::view::View;
use crate::workload::Workload;
use crate::{access_log, authentication, authorization};

use hcm::http_connection_manager as options;

/// The parameters of a connection manager.
pub struct ManagerOptions<'a> {
    pub class: ListenerClass,
    pub stat_prefix: String,
    /// The route configuration, either an RDS name or inline.
    pub routes: Routes,
    /// The listener's port, used to select port-specific filters.
    pub port: u32,
    pub protocol: Protocol,
    pub workload: &'a Workload,
}

pub enum Routes {
    Rds(String),
    Inline(route::RouteConfiguration),
}

pub fn manager(view: &View, manager: ManagerOptions<'_>) -> hcm::HttpConnectionManager {
    let context = match manager.class {
        ListenerClass::Outbound => Context::SidecarOutbound,
        ListenerClass::Inbound => Context::SidecarInbound,
        ListenerClass::Gateway => Context::Gateway,
    };
    let mut filters = vec![
        http_filter(
            "envoy.filters.http.fault",
            &extensions::filters::http::fault::v3::HttpFault::default(),
        ),
        http_filter(
            "envoy.filters.http.cors",
            &extensions::filters::http::cors::v3::Cors::default(),
        ),
    ];
    if manager.class == ListenerClass::Inbound {
        // Fault injection and CORS are configured on client-side routes, so inbound listeners do not need these
        // filters.
        filters.clear();
    }

    if manager.protocol == Protocol::GrpcWeb {
        let filter = http_filter(
            "envoy.filters.http.grpc_web",
            &extensions::filters::http::grpc_web::v3::GrpcWeb::default(),
        );
        // Sidecars of earlier releases lack this filter, and would otherwise reject the listener.
        filters.insert(
            0,
            hcm::HttpFilter {
                is_optional: true,
                ..filter
            },
        );
    }

    let mut replies: Option<hcm::LocalReplyConfig> = None;
    if manager.class != ListenerClass::Outbound {
        // Authorize first, so that no other filter runs for a denied request.
        filters.splice(
            0..0,
            authorization::http_filters(view, manager.workload, manager.port),
        );
        if authentication::is_required(view, manager.workload, manager.port) {
            replies
                .get_or_insert_default()
                .mappers
                .push(authentication::legacy_error_body());
        }
    }

    filters.extend(filters::http_filters(
        view,
        manager.workload,
        context,
        manager.port,
    ));
    use options::ForwardClientCertDetails as Forwarded;

    let normalization = view.mesh.path_normalization.normalization;
    let overrides = view.overrides(manager.workload);
    let limits = filters::header_limits(view, manager.workload, context, manager.port);
    let topology = &view.mesh.default_config.gateway_topology;
    let client_certificates = match (
        manager.class,
        overrides
            .forward_client_cert_details
            .unwrap_or(topology.forward_client_cert_details),
    ) {
        (ListenerClass::Outbound, _) => Forwarded::Sanitize,
        (ListenerClass::Inbound, _) => Forwarded::AppendForward,
        (_, ForwardClientCertDetails::Sanitize) => Forwarded::Sanitize,
        (_, ForwardClientCertDetails::ForwardOnly) => Forwarded::ForwardOnly,
        (_, ForwardClientCertDetails::AppendForward) => Forwarded::AppendForward,
        (_, ForwardClientCertDetails::AlwaysForwardOnly) => Forwarded::AlwaysForwardOnly,
        (_, ForwardClientCertDetails::Undefined | ForwardClientCertDetails::SanitizeSet) => {
            Forwarded::SanitizeSet
        }
    };
    filters.push(http_filter(
        ROUTER_FILTER,
        &extensions::filters::http::router::v3::Router::default(),
    ));
    hcm::HttpConnectionManager {
        codec_type: options::CodecType::Auto as i32,
        stat_prefix: manager.stat_prefix,
        http_filters: filters,
        access_log: access_log::access_logs(&view.mesh),
        use_remote_address: boolean(manager.class == ListenerClass::Gateway),
        generate_request_id: boolean(true),
        stream_idle_timeout: no_timeout(),
        normalize_path: boolean(normalization != Normalization::None),
        merge_slashes: matches!(
            normalization,
            Normalization::MergeSlashes | Normalization::DecodeAndMergeSlashes
        ),
        path_with_escaped_slashes_action: match normalization {
            Normalization::DecodeAndMergeSlashes => {
                options::PathWithEscapedSlashesAction::UnescapeAndForward as i32
            }
            _ => options::PathWithEscapedSlashesAction::KeepUnchanged as i32,
        },
        xff_num_trusted_hops: match manager.class {
            ListenerClass::Gateway => overrides
                .num_trusted_proxies
                .unwrap_or(topology.num_trusted_proxies),
            ListenerClass::Outbound | ListenerClass::Inbound => 0,
        },
        forward_client_cert_details: client_certificates as i32,
        set_current_client_cert_details: (manager.class != ListenerClass::Outbound).then(|| {
            options::SetCurrentClientCertDetails {
                subject: boolean(true),
                cert: manager.class == ListenerClass::Gateway,
                uri: true,
                dns: true,
                ..options::SetCurrentClientCertDetails::default()
            }
        }),
        http_protocol_options: overrides
            .http10
            .unwrap_or(view.mesh.accepts_http10())
            .then(|| core::Http1ProtocolOptions {
                accept_http_10: true,
                ..core::Http1ProtocolOptions::default()
            }),
        upgrade_configs: vec![options::UpgradeConfig {
            upgrade_type: "websocket".to_owned(),
            ..options::UpgradeConfig::default()
        }],
        server_name: match manager.class {
            ListenerClass::Inbound | ListenerClass::Gateway => "istio-envoy".to_owned(),
            _ => String::new(),
        },
        proxy_100_continue: true,
        max_request_headers_kb: limits.kib.and_then(uint),
        local_reply_config: replies,
        common_http_protocol_options: (manager.class == ListenerClass::Gateway
            || limits.count.is_some())
        .then(|| {
            core::HttpProtocolOptions {
                max_headers_count: limits.count.and_then(uint),
                // Close idle connections on a gateway after one hour, so that connections from external clients that
                // have disappeared do not stay open forever.
                idle_timeout: duration(std::time::Duration::from_secs(3600)),
                ..core::HttpProtocolOptions::default()
            }
        }),
        // A DestinationRule may originate TLS for a request that arrived in plaintext. HTTP/2 servers reject or
        // redirect a request that arrives over TLS with the scheme `http`, so set the scheme to match the upstream
        // connection.
        scheme_header_transformation: Some(core::SchemeHeaderTransformation {
            match_upstream: true,
            transformation: None,
        }),
        route_specifier: Some(match manager.routes {
            Routes::Rds(name) => rds_specifier(name),
            Routes::Inline(routes) => {
                hcm::http_connection_manager::RouteSpecifier::RouteConfig(routes)
            }
        }),
        ..hcm::HttpConnectionManager::default()
    }
}

fn rds_specifier(name: String) -> options::RouteSpecifier {
    options::RouteSpecifier::Rds(hcm::Rds {
        config_source: Some(ads()),
        route_config_name: name,
    })
}
