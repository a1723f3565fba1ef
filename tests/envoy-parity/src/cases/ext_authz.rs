//! Parity tests for external authorization (ext_authz) over gRPC and HTTP. They compare the check request that the
//! proxy sends. They also compare what the proxy does when the authorization service allows a request, denies it, fails
//! or is unreachable.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::case::Case;
use crate::client::Request;
use crate::config::{
    Resources, any_host, cluster, filter, http, http2, merged, policy, route_to, tcp,
};
use crate::loopback::CaseScope;

const GROUP: &str = "authorizers";
/// Headers that Envoy's internal HTTP client adds to a request to the external authorization service. The comparison
/// with the Trireme proxy ignores them.
const ENVOY_CHECK_HEADERS: [&str; 3] = [
    "x-envoy-internal",
    "x-forwarded-for",
    "x-envoy-expected-rq-timeout-ms",
];
/// Headers that Envoy adds when it returns a denial to the client: the response time of the authorization service, and
/// `connection: close` on a 413 response. These headers are not compared.
const ENVOY_DENIAL_HEADERS: [&str; 2] = ["x-envoy-upstream-service-time", "connection"];

type Service = fn(&CaseScope) -> SocketAddr;
const REACHABLE: Service = |place| place.hosts[1];
const UNREACHABLE: Service = |place| place.unreachable;

fn names(list: &[&str]) -> Value {
    json!({ "patterns": list.iter().map(|it| json!({ "prefix": it })).collect::<Value>() })
}

fn grpc_service(scope: &CaseScope) -> Value {
    json!({ "grpc_service": { "envoy_grpc": { "cluster_name": scope.cluster("authorizer") }, "timeout": "1s" } })
}

fn http_service(scope: &CaseScope) -> Value {
    let server = json!({ "uri": "http://authorizer", "cluster": scope.cluster("authorizer"), "timeout": "1s" });
    json!({ "http_service": { "server_uri": server }, "allowed_headers": names(&["x-key", "x-plan"]) })
}

fn authorizer(layer: &str, config: Value) -> Value {
    filter(
        &format!("envoy.filters.{layer}.ext_authz"),
        &format!("envoy.extensions.filters.{layer}.ext_authz.v3.ExtAuthz"),
        config,
    )
}

/// Enables ext_authz only for traffic that a shadow RBAC policy matched, as Istio does.
fn enabled_by_shadow_policy(layer: &str) -> Value {
    json!({ "filter_enabled_metadata": { "filter": format!("envoy.filters.{layer}.rbac"),
        "path": [{ "key": "tried_shadow_effective_policy_id" }], "value": { "string_match": { "prefix": "chosen" } } } })
}

fn resources(scope: &CaseScope, listener: Value, service: Service, protocol: Value) -> Resources {
    Resources {
        listeners: vec![listener],
        clusters: vec![
            cluster(scope, "a", &scope.hosts[..1], json!({})),
            cluster(scope, "authorizer", &[service(scope)], protocol),
        ],
        ..Resources::default()
    }
}

fn case(grpc: bool, name: &str, service: Service, settings: Value, requests: Vec<Request>) -> Case {
    let configuration = move |scope: &CaseScope| {
        let (base, protocol) = if grpc {
            (grpc_service(scope), http2())
        } else {
            (http_service(scope), json!({}))
        };
        let shadow_policy = policy(
            "http",
            "shadow_rules",
            "DENY",
            json!({ "url_path": { "path": { "prefix": "/admin" } } }),
        );
        let filters = vec![
            shadow_policy,
            authorizer("http", merged(base, settings.clone())),
        ];
        let listener = http(
            scope,
            any_host(json!([route_to(scope, "a", json!({}))])),
            filters,
            json!({}),
        );
        resources(scope, listener, service, protocol)
    };

    let name = format!("{}: {name}", if grpc { "gRPC" } else { "HTTP" });
    Case::new(GROUP, name, 2, configuration, move |fixture| {
        let requests = requests.clone();
        async move {
            let mut responses = fixture.responses(&requests).await?;
            for number in 0..requests.len() {
                for (message, ignored) in [
                    ("upstream/0/request", &ENVOY_CHECK_HEADERS[..]),
                    ("response", &ENVOY_DENIAL_HEADERS[..]),
                ] {
                    if let Some(Value::Object(headers)) =
                        responses.pointer_mut(&format!("/{number}/{message}/headers"))
                    {
                        headers.retain(|name, _| !ignored.contains(&name.as_str()));
                    }
                }
            }
            let counters = [
                "ext_authz.ok",
                "ext_authz.error",
                "rbac.tried_.shadow_denied",
                "rbac.tried_.shadow_allowed",
            ];
            Ok(json!([
                responses,
                fixture.log_lines(requests.len()).await?,
                fixture.http_counters(&counters).await?
            ])
            .into())
        }
    })
}

fn sample_request(path: &str) -> Request {
    Request::get(path)
        .header("authorization", "Basic YTpi")
        .header("x-user", "mine")
        .header("x-secret", "1")
}

/// Returns the ext_authz test cases that apply to both kinds of authorization service. The cases use a gRPC service if
/// `grpc` is true, and an HTTP service otherwise.
fn common_cases(grpc: bool) -> Vec<Case> {
    let with_verdict = |path, verdict: &str, plan: &str| {
        sample_request(path)
            .header("x-verdict", verdict)
            .plan(&format!("1={plan}"))
    };
    let allowed = with_verdict("/admin?x=1", "{}", "200");
    let denied = |path| with_verdict(path, r#"{"status":{"code":7}}"#, "403");
    let failing = vec![
        with_verdict("/", "broken", "500"),
        with_verdict("/", "no JSON", "reset"),
    ];
    let bodies = ["", "short", "longer than is shown"].map(|it| {
        allowed
            .clone()
            .method("POST")
            .header("content-type", "text/plain")
            .body(it)
    });

    let body = |partial, bytes| json!({ "with_request_body": { "max_request_bytes": 8, "allow_partial_message": partial, "pack_as_bytes": bytes } });
    let fail_open = json!({ "failure_mode_allow": true });
    let grpc_request = denied("/")
        .method("POST")
        .header("content-type", "application/grpc");
    [
        (
            "allow and deny",
            REACHABLE,
            json!({}),
            vec![
                allowed.clone(),
                denied("/"),
                grpc_request,
                bodies[1].clone(),
            ],
        ),
        (
            "only requests that a policy selects",
            REACHABLE,
            enabled_by_shadow_policy("http"),
            vec![allowed.clone(), denied("/admin"), denied("/")],
        ),
        (
            "allowed_headers",
            REACHABLE,
            json!({ "allowed_headers": names(&["x-key", "x-us"]) }),
            vec![allowed.clone()],
        ),
        ("service error", REACHABLE, json!({}), failing.clone()),
        (
            "service error with status_on_error",
            REACHABLE,
            json!({ "status_on_error": { "code": 503 } }),
            failing.clone(),
        ),
        (
            "service error with failure_mode_allow",
            REACHABLE,
            fail_open.clone(),
            [failing, vec![denied("/")]].concat(),
        ),
        (
            "service timeout",
            REACHABLE,
            json!({}),
            vec![with_verdict("/", "hang", "hang")],
        ),
        (
            "service unreachable",
            UNREACHABLE,
            json!({}),
            vec![allowed.clone()],
        ),
        (
            "service unreachable with failure_mode_allow",
            UNREACHABLE,
            fail_open,
            vec![allowed],
        ),
        (
            "whole request body",
            REACHABLE,
            body(false, false),
            bodies.to_vec(),
        ),
        (
            "partial request body",
            REACHABLE,
            body(true, true),
            bodies.to_vec(),
        ),
    ]
    .map(|(name, service, settings, requests)| case(grpc, name, service, settings, requests))
    .into()
}

fn mutation_cases() -> Vec<Case> {
    let header = |name: &str| json!([{ "header": { "key": name, "value": "jason" } }]);
    let verdicts = [
        json!({ "ok_response": { "headers": header("x-user"), "headers_to_remove": ["x-secret", "host"], "response_headers_to_add": header("x-host") } }),
        json!({ "ok_response": { "query_parameters_to_set": [{ "key": "z", "value": "3" }], "query_parameters_to_remove": ["b"] } }),
        json!({ "status": { "code": 16 }, "denied_response": { "status": { "code": 302 }, "headers": header("location"), "body": "sign in" } }),
    ];
    let verdicts =
        verdicts.map(|it| sample_request("/?a=1&b=2&z=0").header("x-verdict", &it.to_string()));
    let plans = [
        "1=200+x-user:jason+set-cookie:a+x-else:1+x-envoy-auth-headers-to-remove:x-secret",
        "1=302+location:/in+set-cookie:a+set-cookie:b+x-else:1",
        "1=202",
    ];
    let plans = plans.map(|it| sample_request("/a?b").plan(it));
    let settings = json!({ "http_service": {
        "path_prefix": "/check",
        "authorization_request": { "headers_to_add": [{ "key": "x-for", "value": "at %REQ(:authority)%" }] },
        "authorization_response": { "allowed_upstream_headers": names(&["x-user"]), "allowed_client_headers": names(&["set-"]),
            "allowed_client_headers_on_success": names(&["set-"]) },
    } });
    vec![
        case(
            true,
            "header and query mutations",
            REACHABLE,
            json!({}),
            verdicts.to_vec(),
        ),
        case(
            false,
            "default header forwarding",
            REACHABLE,
            json!({}),
            plans.to_vec(),
        ),
        case(
            false,
            "configured header forwarding",
            REACHABLE,
            settings,
            plans.to_vec(),
        ),
    ]
}

fn connection_case(
    name: &str,
    service: Service,
    chosen: bool,
    fail_open: bool,
    status: u16,
) -> Case {
    let configuration = move |scope: &CaseScope| {
        let principal = if chosen {
            json!({ "any": true })
        } else {
            json!({ "not_id": { "any": true } })
        };
        let settings = merged(
            enabled_by_shadow_policy("network"),
            json!({ "stat_prefix": scope.name, "failure_mode_allow": fail_open }),
        );
        let mut listener = tcp(scope, json!({ "cluster": scope.cluster("a") }));
        let filters = &mut listener["filter_chains"][0]["filters"];
        *filters = json!([
            policy("network", "shadow_rules", "DENY", principal),
            authorizer("network", merged(grpc_service(scope), settings)),
            filters[0]
        ]);
        resources(scope, listener, service, http2())
    };
    Case::new(
        GROUP,
        format!("connections: {name}"),
        3,
        configuration,
        move |fixture| async move {
            let actual = fixture
                .send(0, &Request::get("/"))
                .await
                .map_or(0, |it| it.status);
            anyhow::ensure!(actual == status, "expected status {status}, got {actual}");
            Ok(fixture.upstream_requests(0).into())
        },
    )
}

pub fn cases() -> Vec<Case> {
    let denying: Service = |scope| scope.hosts[2];
    let connections = vec![
        connection_case("allow", REACHABLE, true, false, 200),
        connection_case("deny", denying, true, true, 0),
        connection_case("not selected by a policy", denying, false, false, 200),
        connection_case("service unreachable", UNREACHABLE, true, false, 0),
        connection_case(
            "service unreachable with failure_mode_allow",
            UNREACHABLE,
            true,
            true,
            200,
        ),
    ];
    [
        common_cases(true),
        common_cases(false),
        mutation_cases(),
        connections,
    ]
    .into_iter()
    .flatten()
    .collect()
}
