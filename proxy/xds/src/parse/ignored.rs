//! The list of Envoy fields that the proxy ignores, with the reason for each.

/// The Envoy fields that [`parse`](super) ignores. Each field is listed with the reason why ignoring it does not affect
/// request handling. All other unsupported fields are rejected.
pub const IGNORED: &[(&str, &str)] = &[
    // Ignored fields that can occur in any xDS resource type.
    (
        "*.runtime_key",
        "runtime overrides are not supported, so the default value always applies",
    ),
    (
        "*.config_source, *.eds_config, *.sds_config",
        "all resources are discovered over a single ADS stream",
    ),
    (
        "*.stat_prefix of routes, *.stats_matcher, *.track_cluster_stats, track_timeout_budgets",
        "these fields only configure stats, and the proxy has a fixed set of stats",
    ),
    (
        "RegexMatcher.engine_type, max_program_size",
        "the proxy has a single regex engine with its own size limit",
    ),
    // Ignored fields of listeners and their filters.
    (
        "Listener.drain_type",
        "listeners always drain when they change",
    ),
    (
        "Listener.connection_balance_config, enable_reuse_port, reuse_port",
        "the proxy balances connections across its worker threads itself",
    ),
    (
        "Listener.tcp_backlog_size, tcp_fast_open_queue_length, max_connections_to_accept_per_socket_event, tcp_keepalive",
        "these fields only tune sockets and do not affect responses",
    ),
    (
        "Listener.ignore_global_conn_limit, bypass_overload_manager",
        "the proxy has no global connection limit or overload manager",
    ),
    (
        "Listener.per_connection_buffer_high_watermark_timeout, Cluster.per_connection_buffer_high_watermark_timeout",
        "connections with full buffers wait indefinitely, which is Envoy's default",
    ),
    (
        "ListenerFilter tls_inspector.enable_ja3_fingerprinting, enable_ja4_fingerprinting, initial_read_buffer_size, max_client_hello_size",
        "TLS fingerprints are unused, and the proxy chooses its own buffer sizes",
    ),
    (
        "network filters istio.metadata_exchange, istio.stats",
        "the proxy identifies peers by IP address instead of exchanging metadata, and always collects stats",
    ),
    (
        "TcpProxy.access_log_options, access_log_flush_interval, flush_access_log_on_connected",
        "a connection is logged once, when it closes",
    ),
    (
        "TcpProxy.max_early_data_bytes, check_drain_close",
        "these fields apply only to TCP proxy modes that this proxy does not support",
    ),
    (
        "filters rbac: rules_stat_prefix, track_per_rule_stats, RBAC.audit_logging_options, Policy.cel_config",
        "these fields only configure stats and logging, and do not affect responses",
    ),
    (
        "JwtProvider.jwt_cache_config",
        "verified signatures are always cached, with Envoy's default cache size",
    ),
    (
        "ExtAuthz.validate_mutations, charge_cluster_response_stats, emit_*, filter_metadata, enable_dynamic_metadata_ingestion",
        "the proxy always treats an invalid header in an authorization response as an error and never stores \
         response metadata; the remaining fields only affect stats and spans",
    ),
    (
        "network filter rbac: enforcement_type",
        "RBAC is evaluated when a connection opens, before data is sent in either direction",
    ),
    // Ignored fields of the HTTP connection manager and its HTTP filters.
    (
        "Route.tracing, Decorator.propagate, CustomTag.value_type, OpenTelemetryConfig.max_cache_size, set_*",
        "sampling is configured per listener and spans are exported in one format; responses are unaffected",
    ),
    (
        "HttpConnectionManager.http3_protocol_options",
        "HTTP/3 is rejected as unsupported",
    ),
    (
        "HttpConnectionManager.delayed_close_timeout, drain_timeout_jitter, http1_safe_max_connection_duration",
        "these only affect how a connection is closed after its last response",
    ),
    (
        "HttpConnectionManager.access_log_options, access_log_flush_interval, flush_access_log_on_new_request",
        "a request is logged once, when it completes",
    ),
    (
        "HttpConnectionManager.stream_flush_timeout",
        "flushing is bounded by the stream idle timeout",
    ),
    (
        "HttpConnectionManager.stream_error_on_invalid_http_message, *.override_stream_error_on_invalid_http_message",
        "malformed messages close HTTP/1.1 connections and reset HTTP/2 streams",
    ),
    (
        "HttpConnectionManager.add_proxy_protocol_connection_state",
        "the proxy does not read this metadata",
    ),
    (
        "CommonHttpProtocolOptions.max_response_headers_kb, max_connection_duration_jitter",
        "the HTTP codec applies its own header size limit; the jitter only spreads reconnections over time and \
         does not affect responses",
    ),
    (
        "Http1ProtocolOptions.use_balsa_parser, allow_custom_methods",
        "the proxy has a single parser, which accepts any token as a method",
    ),
    (
        "Http2ProtocolOptions: limits of frames (max_outbound_frames, stream_reset_burst, …), hpack_table_size, enable_huffman_encoding, disallow_obs_text",
        "the HTTP/2 codec provides its own flood protection",
    ),
    (
        "HTTP filters istio.stats, istio.metadata_exchange, istio.alpn, istio_authn, envoy.filters.http.grpc_stats",
        "the proxy always collects stats, and identifies peers by IP address instead of exchanging metadata",
    ),
    (
        "Router.dynamic_stats, start_child_span, suppress_grpc_request_failure_code_stats, upstream_log_options, reject_connect_request_early_data",
        "these only affect stats and spans",
    ),
    // Ignored fields of route configurations.
    (
        "RouteConfiguration.validate_clusters",
        "clusters are not validated in advance: a route to a missing cluster returns 503 with response flag NC \
         until the proxy receives the cluster",
    ),
    (
        "RouteConfiguration.metadata, VirtualHost.virtual_clusters, WeightedCluster.runtime_key_prefix",
        "these only affect stats and runtime overrides",
    ),
    (
        "WeightedCluster.total_weight",
        "the sum of the weights is used; Envoy also ignores this deprecated field",
    ),
    (
        "RouteAction.max_internal_redirects",
        "internal redirects are rejected as unsupported",
    ),
    (
        "RequestMirrorPolicy.trace_sampled",
        "mirrored requests have no spans of their own",
    ),
    (
        "RateLimit.disable_key",
        "runtime overrides are not supported",
    ),
    (
        "Action.default_value of rate limits",
        "the default value is used only by format-based rate limit actions, which the proxy does not support",
    ),
    (
        "HttpFault.*_runtime, disable_downstream_cluster_stats",
        "these only affect runtime overrides and stats",
    ),
    (
        "LocalRateLimit.max_dynamic_descriptors",
        "only statically configured descriptors are used",
    ),
    (
        "RateLimit.stat_prefix, metadata_namespace",
        "these only affect stats and metadata that the proxy does not read",
    ),
    // Ignored fields of clusters and endpoints.
    (
        "Cluster.lrs_server, lrs_report_endpoint_metrics",
        "load is not reported to the control plane",
    ),
    (
        "Cluster.preconnect_policy",
        "connections are opened on demand; preconnecting would not change any response",
    ),
    (
        "Cluster.cleanup_interval",
        "an original destination host is removed when its last connection closes",
    ),
    (
        "Cluster.dns_failure_refresh_rate, dns_jitter, typed_dns_resolver_config",
        "failed lookups are retried at the refresh rate, and the pod's resolver is always used",
    ),
    (
        "Cluster.close_connections_on_host_health_failure, ignore_health_on_host_removal",
        "these fields apply only to active health checks, which the proxy does not support",
    ),
    (
        "Cluster.upstream_connection_options.set_local_interface_name_on_upstream_connections, happy_eyeballs_config",
        "each endpoint has a single address, so the proxy never chooses between addresses",
    ),
    (
        "CommonLbConfig.update_merge_window, ignore_new_hosts_until_first_hc",
        "the proxy applies host changes immediately and does not support active health checks",
    ),
    (
        "ZoneAwareLbConfig.routing_enabled, min_cluster_size, locality_basis",
        "the proxy does not use zone-aware routing; the control plane assigns priorities to localities instead",
    ),
    (
        "BindConfig.extra_source_addresses, additional_source_addresses, validate_network_namespaces",
        "these fields configure source addresses for endpoints of a second IP family; for those endpoints, the \
         proxy supports only Istio's inbound source address",
    ),
    (
        "typed_extension_protocol_options of TCP",
        "the TCP proxy's idle timeout applies to the connection",
    ),
    (
        "AutoHttpConfig.alternate_protocols_cache_options",
        "this field applies only to HTTP/3, which the proxy does not support",
    ),
    (
        "Endpoint.health_check_config, observability_name",
        "the proxy does not support active health checks, and observability_name is only used in stats",
    ),
    // Ignored fields of TLS contexts and certificates.
    (
        "TlsParameters.ecdh_curves, signature_algorithms",
        "the proxy uses the TLS library's default curves and signature algorithms, all of which are secure",
    ),
    (
        "TlsCertificate.watched_directory, ocsp_staple, signed_certificate_timestamp",
        "certificates are delivered over SDS instead of watched files, and only browsers use OCSP staples and \
         certificate timestamps",
    ),
    (
        "UpstreamTlsContext.allow_renegotiation, max_session_keys, enforce_rsa_key_usage",
        "the TLS library's secure defaults are used",
    ),
    (
        "DownstreamTlsContext.session_timeout, session_ticket_keys, disable_*_session_resumption, ocsp_staple_policy, prefer_client_ciphers, full_scan_certs_on_sni_mismatch",
        "session resumption and OCSP stapling do not affect responses",
    ),
    (
        "CertificateValidationContext.watched_directory, suppress_client_ca_list",
        "certificates are delivered over SDS instead of watched files, and the names of the CAs are public",
    ),
];
