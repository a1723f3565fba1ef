//! Builders for listeners and clusters in Envoy's JSON format, with the settings that all cases share.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::loopback::CaseScope;

/// Access log format: request key, status, response flags, attempt count and response code details.
const ACCESS_LOG: &str = "%REQ(X-KEY)% %RESPONSE_CODE% %RESPONSE_FLAGS% %UPSTREAM_REQUEST_ATTEMPT_COUNT% %RESPONSE_CODE_DETAILS%\n";

/// The xDS resources of a case.
#[derive(Clone, Debug, Default)]
pub struct Resources {
    pub listeners: Vec<Value>,
    pub clusters: Vec<Value>,
    /// Route configurations for listeners that use RDS.
    pub routes: Vec<Value>,
    /// Endpoints for clusters that use EDS.
    pub endpoints: Vec<Value>,
    /// Secrets for TLS contexts that use SDS.
    pub secrets: Vec<Value>,
}

/// Merges the JSON value `other` into `base` recursively, and returns the result. A key whose value in `other` is null
/// is removed from `base`.
pub fn merged(mut base: Value, other: Value) -> Value {
    merge(&mut base, other);
    base
}

fn merge(base: &mut Value, other: Value) {
    match (base, other) {
        (Value::Object(base), Value::Object(other)) => {
            for (name, value) in other {
                if value.is_null() {
                    base.remove(&name);
                } else {
                    merge(base.entry(name).or_insert(Value::Null), value);
                }
            }
        }
        (base, other) => *base = other,
    }
}

/// Returns the JSON form of a protobuf `Any` that contains `message`, by adding an `@type` field for the message type
/// `full_name`.
pub fn typed(full_name: &str, message: Value) -> Value {
    merged(
        json!({ "@type": format!("type.googleapis.com/{full_name}") }),
        message,
    )
}

pub fn address(at: SocketAddr) -> Value {
    json!({ "socket_address": { "address": at.ip().to_string(), "port_value": at.port() } })
}

pub fn endpoint(at: SocketAddr, extra: Value) -> Value {
    merged(json!({ "endpoint": { "address": address(at) } }), extra)
}

/// Builds a static Envoy cluster that balances across `hosts` in round-robin order. The fields in `extra` are added to
/// the cluster and override these defaults.
pub fn cluster(scope: &CaseScope, name: &str, hosts: &[SocketAddr], extra: Value) -> Value {
    let endpoints: Vec<Value> = hosts.iter().map(|at| endpoint(*at, json!({}))).collect();
    cluster_with_localities(scope, name, json!([{ "lb_endpoints": endpoints }]), extra)
}

/// Builds a static cluster with explicit localities.
pub fn cluster_with_localities(
    scope: &CaseScope,
    name: &str,
    localities: Value,
    extra: Value,
) -> Value {
    let name = scope.cluster(name);
    let base = json!({
        "name": name,
        "type": "STATIC",
        "connect_timeout": "1s",
        "lb_policy": "ROUND_ROBIN",
        "load_assignment": { "cluster_name": name, "endpoints": localities },
    });
    merged(base, extra)
}

/// Builds a round-robin Envoy cluster that gets its endpoints through EDS. The fields in `extra` are added to the
/// cluster and override these defaults.
pub fn eds_cluster(scope: &CaseScope, name: &str, extra: Value) -> Value {
    let name = scope.cluster(name);
    let base = json!({
        "name": name,
        "type": "EDS",
        "connect_timeout": "1s",
        "lb_policy": "ROUND_ROBIN",
        "eds_cluster_config": { "eds_config": { "ads": {}, "resource_api_version": "V3" } },
    });
    merged(base, extra)
}

/// Builds the weighted endpoints of an EDS cluster.
pub fn endpoints(scope: &CaseScope, name: &str, hosts: &[(SocketAddr, u32)]) -> Value {
    let endpoints: Vec<Value> = hosts
        .iter()
        .map(|(at, weight)| endpoint(*at, json!({ "load_balancing_weight": weight })))
        .collect();
    json!({ "cluster_name": scope.cluster(name), "endpoints": [{ "lb_endpoints": endpoints }] })
}

/// Builds a listener that gets its routes through RDS.
pub fn rds_listener(scope: &CaseScope) -> Value {
    let rds = json!({
        "route_config_name": scope.name,
        "config_source": { "ads": {}, "resource_api_version": "V3" },
    });
    http(
        scope,
        json!([]),
        vec![],
        json!({ "route_config": null, "rds": rds }),
    )
}

/// Builds the route configuration for an RDS listener.
pub fn routes(scope: &CaseScope, virtual_hosts: Value) -> Value {
    json!({ "name": scope.name, "virtual_hosts": virtual_hosts })
}

/// Returns the cluster options that enable upstream HTTP/2.
pub fn http2() -> Value {
    json!({ "typed_extension_protocol_options": {
        "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": typed(
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
            json!({ "explicit_http_config": { "http2_protocol_options": {} } }),
        )
    }})
}

fn access_log(scope: &CaseScope) -> Value {
    json!([{
        "name": "envoy.access_loggers.file",
        "typed_config": typed("envoy.extensions.access_loggers.file.v3.FileAccessLog", json!({
            "path": scope.access_log,
            "log_format": { "text_format_source": { "inline_string": ACCESS_LOG } },
        })),
    }])
}

/// Builds a listener with a TLS inspector and the given filter chains.
pub fn tls_inspector_listener(scope: &CaseScope, chains: Value) -> Value {
    json!({
        "name": scope.name,
        "address": address(scope.listener),
        "listener_filters": [filter(
            "envoy.filters.listener.tls_inspector",
            "envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector",
            json!({}),
        )],
        "filter_chains": chains,
    })
}

fn listener(scope: &CaseScope, filters: Value) -> Value {
    json!({
        "name": scope.name,
        "address": address(scope.listener),
        "filter_chains": [{ "filters": filters }],
    })
}

/// Builds a named filter with a typed configuration.
pub fn filter(name: &str, full_name: &str, config: Value) -> Value {
    json!({ "name": name, "typed_config": typed(full_name, config) })
}

/// Builds an RBAC filter for the `http` or `network` layer, with one policy that matches `principal`. Set `field` to
/// `rules` to enforce the policy, or to `shadow_rules` for a dry run.
pub fn policy(layer: &str, field: &str, action: &str, principal: Value) -> Value {
    let policy = json!({ "permissions": [{ "any": true }], "principals": [principal] });
    let mut config = json!({ field: { "action": action, "policies": { "chosen": policy } }, "shadow_rules_stat_prefix": "tried_" });
    if layer == "network" {
        config["stat_prefix"] = json!("policy");
    }
    filter(
        &format!("envoy.filters.{layer}.rbac"),
        &format!("envoy.extensions.filters.{layer}.rbac.v3.RBAC"),
        config,
    )
}

/// Builds an HTTP listener with the given virtual hosts and HTTP filters, followed by the router filter. The fields in
/// `manager` are merged into the listener's HTTP connection manager.
pub fn http(scope: &CaseScope, virtual_hosts: Value, filters: Vec<Value>, manager: Value) -> Value {
    let mut filters = filters;
    filters.push(filter(
        "envoy.filters.http.router",
        "envoy.extensions.filters.http.router.v3.Router",
        json!({}),
    ));
    let base = json!({
        "stat_prefix": scope.name,
        "codec_type": "AUTO",
        "route_config": { "name": scope.name, "virtual_hosts": virtual_hosts },
        "http_filters": filters,
        "access_log": access_log(scope),
    });
    let manager = typed(
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        merged(base, manager),
    );
    listener(
        scope,
        json!([{ "name": "envoy.filters.network.http_connection_manager", "typed_config": manager }]),
    )
}

/// Builds a TCP proxy listener.
pub fn tcp(scope: &CaseScope, config: Value) -> Value {
    let base = json!({ "stat_prefix": scope.name, "access_log": access_log(scope) });
    let proxy = typed(
        "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy",
        merged(base, config),
    );
    listener(
        scope,
        json!([{ "name": "envoy.filters.network.tcp_proxy", "typed_config": proxy }]),
    )
}

/// Builds a virtual host that matches every domain.
pub fn any_host(routes: Value) -> Value {
    json!([{ "name": "all", "domains": ["*"], "routes": routes }])
}

/// Builds a route that sends all requests to the test case's Envoy cluster called `name`. The fields in `extra` are
/// merged into the route action.
pub fn route_to(scope: &CaseScope, name: &str, extra: Value) -> Value {
    let action = merged(json!({ "cluster": scope.cluster(name) }), extra);
    json!({ "match": { "prefix": "/" }, "route": action })
}

/// Builds a configuration with one HTTP listener that routes all requests to `cluster`, whose short name must be `a`.
/// The fields in `action` are merged into the route action.
pub fn one_route(scope: &CaseScope, action: Value, cluster: Value) -> Resources {
    let routes = any_host(json!([route_to(scope, "a", action)]));
    Resources {
        listeners: vec![http(scope, routes, vec![], json!({}))],
        clusters: vec![cluster],
        ..Resources::default()
    }
}
