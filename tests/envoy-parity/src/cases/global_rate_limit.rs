//! Parity tests for global rate limiting. They compare the descriptors that the proxy sends to the rate limit service.
//! They also compare what the proxy does when that service responds, fails or is unreachable.

use serde_json::{Value, json};

use crate::case::{Case, Observation};
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, filter, http, http2, merged};
use crate::loopback::CaseScope;

const GROUP: &str = "global limit";
const NAME: &str = "envoy.filters.http.ratelimit";
const TYPE: &str = "envoy.extensions.filters.http.ratelimit.v3.RateLimit";

/// Configures the rate limit filter. The first host is the upstream and the second is the rate limit service.
fn limited(
    settings: Value,
    limits: Value,
    service: fn(&CaseScope) -> std::net::SocketAddr,
) -> impl Fn(&CaseScope) -> Resources + Send + Sync + 'static {
    move |scope| {
        let base = json!({
            "domain": "oracle",
            "rate_limit_service": {
                "transport_api_version": "V3",
                "grpc_service": { "envoy_grpc": { "cluster_name": scope.cluster("limits") }, "timeout": "1s" },
            },
            "timeout": "1s",
        });
        let route = json!({ "match": { "prefix": "/" },
            "route": { "cluster": scope.cluster("a"), "rate_limits": limits } });
        let filters = vec![filter(NAME, TYPE, merged(base, settings.clone()))];
        Resources {
            listeners: vec![http(scope, any_host(json!([route])), filters, json!({}))],
            clusters: vec![
                cluster(scope, "a", &scope.hosts[..1], json!({})),
                cluster(scope, "limits", &[service(scope)], http2()),
            ],
            ..Resources::default()
        }
    }
}

/// Returns the default rate limit actions, which build a descriptor from two request headers. `x-key` identifies the
/// request in the mock rate limit service's records, and `x-limit` selects the service's response.
fn default_actions() -> Value {
    json!([{ "actions": [header("x-key", "key"), header("x-limit", "limit")] }])
}

fn header(name: &str, key: &str) -> Value {
    json!({ "request_headers": { "header_name": name, "descriptor_key": key } })
}

fn case(
    name: &str,
    settings: Value,
    limits: Value,
    service: fn(&CaseScope) -> std::net::SocketAddr,
    requests: Vec<Request>,
) -> Case {
    Case::new(
        GROUP,
        name,
        2,
        limited(settings, limits, service),
        move |fixture| {
            let requests = requests.clone();
            async move {
                let mut list = Vec::new();
                for (number, request) in requests.iter().enumerate() {
                    let response = fixture.send(number, request).await?;
                    list.push(json!({
                        "response": response.json(),
                        "upstream requests": fixture.upstream_requests_with(number, false),
                        "log": fixture.log(number).await?,
                    }));
                }
                let names = [
                    "ratelimit.ok",
                    "ratelimit.over_limit",
                    "ratelimit.error",
                    "ratelimit.failure_mode_allowed",
                ];
                Ok(Observation {
                    exact: json!({ "exchanges": list, "counters": fixture.counters("a", &names).await? }),
                    ..Observation::default()
                })
            }
        },
    )
}

pub fn cases() -> Vec<Case> {
    let with_limit = |limit: &str| Request::get("/").header("x-limit", limit);
    let reachable: fn(&CaseScope) -> std::net::SocketAddr = |scope| scope.hosts[1];
    let unreachable: fn(&CaseScope) -> std::net::SocketAddr = |scope| scope.unreachable;
    let three = vec![
        with_limit("within"),
        with_limit("over"),
        with_limit("within"),
    ];
    vec![
        case(
            "within and over the limit",
            json!({}),
            default_actions(),
            reachable,
            three.clone(),
        ),
        case(
            "over the limit, with the service's body",
            json!({}),
            json!([{ "actions": [header("x-key", "key"), header("x-limit", "limit"), header("x-body", "body")] }]),
            reachable,
            vec![with_limit("over").header("x-body", "yes")],
        ),
        case(
            "descriptor header missing",
            json!({}),
            default_actions(),
            reachable,
            vec![Request::get("/")],
        ),
        case(
            "several descriptors",
            json!({}),
            json!([
                { "actions": [header("x-key", "key"), { "generic_key": { "descriptor_value": "one" } }] },
                { "actions": [{ "remote_address": {} }, header("x-limit", "limit")] },
                { "actions": [{ "header_value_match": { "descriptor_value": "posts", "expect_match": true,
                    "headers": [{ "name": ":method", "string_match": { "exact": "POST" } }] } }] },
                { "actions": [{ "destination_cluster": {} }] },
            ]),
            reachable,
            vec![
                with_limit("within"),
                with_limit("over").method("POST").body("x"),
            ],
        ),
        case(
            "custom status",
            json!({ "rate_limited_status": { "code": "ServiceUnavailable" } }),
            default_actions(),
            reachable,
            vec![with_limit("over")],
        ),
        case(
            "service error",
            json!({}),
            default_actions(),
            reachable,
            vec![with_limit("broken")],
        ),
        case(
            "service error with failure_mode_deny",
            json!({ "failure_mode_deny": true }),
            default_actions(),
            reachable,
            vec![with_limit("broken")],
        ),
        case(
            "service unreachable",
            json!({}),
            default_actions(),
            unreachable,
            vec![with_limit("over")],
        ),
        case(
            "service unreachable with failure_mode_deny",
            json!({ "failure_mode_deny": true }),
            default_actions(),
            unreachable,
            vec![with_limit("within")],
        ),
        case(
            "x-envoy-ratelimited disabled",
            json!({ "disable_x_envoy_ratelimited_header": true }),
            default_actions(),
            reachable,
            vec![with_limit("over")],
        ),
    ]
}
