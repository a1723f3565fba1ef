//! Authorizers by gRPC and HTTP: what they are asked, and what their answer, their failure or their absence does.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::case::Case;
use crate::client::Request;
use crate::place::Place;
use crate::shape::{Resources, any_host, cluster, filter, http, http2, merged, policy, tcp, to};

const GROUP: &str = "authorizers";
/// What Envoy's own client adds to a question.
const OF_ITS_CLIENT: [&str; 3] = [
    "x-envoy-internal",
    "x-forwarded-for",
    "x-envoy-expected-rq-timeout-ms",
];
/// Envoy tells a refused client how long the authorizer took, and closes the connection after a 413.
const OF_ITS_REFUSALS: [&str; 2] = ["x-envoy-upstream-service-time", "connection"];

type Service = fn(&Place) -> SocketAddr;
const THERE: Service = |place| place.hosts[1];
const DEAD: Service = |place| place.dead;

fn names(list: &[&str]) -> Value {
    json!({ "patterns": list.iter().map(|it| json!({ "prefix": it })).collect::<Value>() })
}

fn by_grpc(place: &Place) -> Value {
    json!({ "grpc_service": { "envoy_grpc": { "cluster_name": place.cluster("authorizer") }, "timeout": "1s" } })
}

fn by_http(place: &Place) -> Value {
    let server = json!({ "uri": "http://authorizer", "cluster": place.cluster("authorizer"), "timeout": "1s" });
    json!({ "http_service": { "server_uri": server }, "allowed_headers": names(&["x-key", "x-plan"]) })
}

fn authorizer(layer: &str, config: Value) -> Value {
    filter(
        &format!("envoy.filters.{layer}.ext_authz"),
        &format!("envoy.extensions.filters.{layer}.ext_authz.v3.ExtAuthz"),
        config,
    )
}

/// As Istio chooses whom an authorizer is asked about.
fn if_chosen(layer: &str) -> Value {
    json!({ "filter_enabled_metadata": { "filter": format!("envoy.filters.{layer}.rbac"),
        "path": [{ "key": "tried_shadow_effective_policy_id" }], "value": { "string_match": { "prefix": "chosen" } } } })
}

fn resources(place: &Place, listener: Value, service: Service, protocol: Value) -> Resources {
    Resources {
        listeners: vec![listener],
        clusters: vec![
            cluster(place, "a", &place.hosts[..1], json!({})),
            cluster(place, "authorizer", &[service(place)], protocol),
        ],
        ..Resources::default()
    }
}

fn case(grpc: bool, name: &str, service: Service, settings: Value, requests: Vec<Request>) -> Case {
    let configuration = move |place: &Place| {
        let (base, protocol) = if grpc {
            (by_grpc(place), http2())
        } else {
            (by_http(place), json!({}))
        };
        let trial = policy(
            "http",
            "shadow_rules",
            "DENY",
            json!({ "url_path": { "path": { "prefix": "/admin" } } }),
        );
        let filters = vec![trial, authorizer("http", merged(base, settings.clone()))];
        let listener = http(
            place,
            any_host(json!([to(place, "a", json!({}))])),
            filters,
            json!({}),
        );
        resources(place, listener, service, protocol)
    };
    let name = format!("{}: {name}", if grpc { "gRPC" } else { "HTTP" });
    Case::new(GROUP, name, 2, configuration, move |stand| {
        let requests = requests.clone();
        async move {
            let mut answers = stand.answers(&requests).await?;
            for number in 0..requests.len() {
                for (message, apart) in [
                    ("upstream/0/request", &OF_ITS_CLIENT[..]),
                    ("response", &OF_ITS_REFUSALS[..]),
                ] {
                    if let Some(Value::Object(headers)) =
                        answers.pointer_mut(&format!("/{number}/{message}/headers"))
                    {
                        headers.retain(|name, _| !apart.contains(&name.as_str()));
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
                answers,
                stand.lines(requests.len()).await?,
                stand.http_counters(&counters).await?
            ])
            .into())
        }
    })
}

fn asked(path: &str) -> Request {
    Request::get(path)
        .header("authorization", "Basic YTpi")
        .header("x-user", "mine")
        .header("x-secret", "1")
}

/// What holds for both protocols.
fn of_either(grpc: bool) -> Vec<Case> {
    let told = |path, verdict: &str, plan: &str| {
        asked(path)
            .header("x-verdict", verdict)
            .plan(&format!("1={plan}"))
    };
    let yes = told("/admin?x=1", "{}", "200");
    let no = |path| told(path, r#"{"status":{"code":7}}"#, "403");
    let failing = vec![told("/", "broken", "500"), told("/", "no JSON", "reset")];
    let bodies = ["", "short", "longer than is shown"].map(|it| {
        yes.clone()
            .method("POST")
            .header("content-type", "text/plain")
            .body(it)
    });
    let body = |partial, bytes| json!({ "with_request_body": { "max_request_bytes": 8, "allow_partial_message": partial, "pack_as_bytes": bytes } });
    let open = json!({ "failure_mode_allow": true });
    let of_grpc = no("/")
        .method("POST")
        .header("content-type", "application/grpc");
    [
        (
            "yes and no",
            THERE,
            json!({}),
            vec![yes.clone(), no("/"), of_grpc, bodies[1].clone()],
        ),
        (
            "only whom a policy chooses",
            THERE,
            if_chosen("http"),
            vec![yes.clone(), no("/admin"), no("/")],
        ),
        (
            "some headers",
            THERE,
            json!({ "allowed_headers": names(&["x-key", "x-us"]) }),
            vec![yes.clone()],
        ),
        ("it fails", THERE, json!({}), failing.clone()),
        (
            "it fails, with a status of ours",
            THERE,
            json!({ "status_on_error": { "code": 503 } }),
            failing.clone(),
        ),
        (
            "it fails, which allows",
            THERE,
            open.clone(),
            [failing, vec![no("/")]].concat(),
        ),
        (
            "it is silent",
            THERE,
            json!({}),
            vec![told("/", "hang", "hang")],
        ),
        ("it is not there", DEAD, json!({}), vec![yes.clone()]),
        ("it is not there, which allows", DEAD, open, vec![yes]),
        ("the whole body", THERE, body(false, false), bodies.to_vec()),
        (
            "the body's beginning",
            THERE,
            body(true, true),
            bodies.to_vec(),
        ),
    ]
    .map(|(name, service, settings, requests)| case(grpc, name, service, settings, requests))
    .into()
}

fn changes() -> Vec<Case> {
    let header = |name: &str| json!([{ "header": { "key": name, "value": "jason" } }]);
    let verdicts = [
        json!({ "ok_response": { "headers": header("x-user"), "headers_to_remove": ["x-secret", "host"], "response_headers_to_add": header("x-host") } }),
        json!({ "ok_response": { "query_parameters_to_set": [{ "key": "z", "value": "3" }], "query_parameters_to_remove": ["b"] } }),
        json!({ "status": { "code": 16 }, "denied_response": { "status": { "code": 302 }, "headers": header("location"), "body": "sign in" } }),
    ];
    let verdicts = verdicts.map(|it| asked("/?a=1&b=2&z=0").header("x-verdict", &it.to_string()));
    let plans = [
        "1=200+x-user:jason+set-cookie:a+x-else:1+x-envoy-auth-headers-to-remove:x-secret",
        "1=302+location:/in+set-cookie:a+set-cookie:b+x-else:1",
        "1=202",
    ];
    let plans = plans.map(|it| asked("/a?b").plan(it));
    let settings = json!({ "http_service": {
        "path_prefix": "/check",
        "authorization_request": { "headers_to_add": [{ "key": "x-for", "value": "at %REQ(:authority)%" }] },
        "authorization_response": { "allowed_upstream_headers": names(&["x-user"]), "allowed_client_headers": names(&["set-"]),
            "allowed_client_headers_on_success": names(&["set-"]) },
    } });
    vec![
        case(true, "what it changes", THERE, json!({}), verdicts.to_vec()),
        case(
            false,
            "what it changes by itself",
            THERE,
            json!({}),
            plans.to_vec(),
        ),
        case(false, "what it may change", THERE, settings, plans.to_vec()),
    ]
}

fn of_connections(name: &str, service: Service, chosen: bool, open: bool, status: u16) -> Case {
    let configuration = move |place: &Place| {
        let whom = if chosen {
            json!({ "any": true })
        } else {
            json!({ "not_id": { "any": true } })
        };
        let settings = merged(
            if_chosen("network"),
            json!({ "stat_prefix": place.name, "failure_mode_allow": open }),
        );
        let mut listener = tcp(place, json!({ "cluster": place.cluster("a") }));
        let filters = &mut listener["filter_chains"][0]["filters"];
        *filters = json!([
            policy("network", "shadow_rules", "DENY", whom),
            authorizer("network", merged(by_grpc(place), settings)),
            filters[0]
        ]);
        resources(place, listener, service, http2())
    };
    Case::new(
        GROUP,
        format!("connections: {name}"),
        3,
        configuration,
        move |stand| async move {
            let answered = stand
                .send(0, &Request::get("/"))
                .await
                .map_or(0, |it| it.status);
            anyhow::ensure!(answered == status, "{answered} instead of {status}");
            Ok(stand.seen(0).into())
        },
    )
}

pub fn cases() -> Vec<Case> {
    let refusing: Service = |place| place.hosts[2];
    let connections = vec![
        of_connections("yes", THERE, true, false, 200),
        of_connections("no", refusing, true, true, 0),
        of_connections("nobody asks", refusing, false, false, 200),
        of_connections("it is not there", DEAD, true, false, 0),
        of_connections("it is not there, which allows", DEAD, true, true, 200),
    ];
    [of_either(true), of_either(false), changes(), connections]
        .into_iter()
        .flatten()
        .collect()
}
