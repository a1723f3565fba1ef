//! Random routes with random requests, unusual responses, and PROXY protocol headers.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::GROUP;
use crate::case::{Case, Fixture, Observation};
use crate::client::http2::Connection;
use crate::client::{Request, send_bytes};
use crate::config::{Resources, any_host, cluster, filter, http, http2, merged, route_to};
use crate::loopback::CaseScope;
use crate::upstream::unusual;

/// The number of random configurations, unless `TRIREME_ORACLE_SEEDS` sets it.
const SEEDS: u64 = 40;
const REQUESTS: usize = 12;
/// Sizes on both sides of the limit of 1 MiB up to which a proxy keeps a body for retries.
const BODY_BYTES: [usize; 7] = [0, 0, 0, 1, 16_385, 70_000, 2_500_000];
const VALUES: [&str; 9] = [
    "text",
    "%REQ(x-a)%",
    "%REQ(x-missing?x-b):2%",
    "%PROTOCOL%",
    "%DOWNSTREAM_PEER_SUBJECT%",
    "a%DOWNSTREAM_TLS_VERSION%b",
    "%DOWNSTREAM_LOCAL_PORT%",
    "%REQUESTED_SERVER_NAME%",
    "100%%",
];
/// Headers that a client may send, among them those that only a trusted proxy may set.
const HEADERS: [(&str, &str); 16] = [
    ("x-a", "client"),
    ("x-b", "client"),
    ("x-a", ""),
    ("cookie", "a=1"),
    ("x-forwarded-for", "192.0.2.7"),
    ("x-forwarded-proto", "https"),
    ("x-forwarded-client-cert", "URI=spiffe://a"),
    ("x-envoy-internal", "true"),
    ("x-envoy-retry-on", "5xx"),
    ("x-envoy-max-retries", "3"),
    ("x-envoy-original-path", "/admin"),
    ("x-envoy-attempt-count", "7"),
    ("x-envoy-original-host", "admin"),
    ("x-envoy-external-address", "192.0.2.7"),
    ("x-envoy-downstream-service-cluster", "admin"),
    ("x-envoy-is-timeout-retry", "true"),
];
const PLANS: [&str; 8] = [
    "200",
    "200",
    "204",
    "404",
    "503,200",
    "500,502,200",
    "503",
    "200+x-a:upstream",
];

fn pick<T: Clone>(random: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices.choose(random).expect("a choice").clone()
}

fn additions(random: &mut ChaCha8Rng) -> Value {
    let actions = [
        "APPEND_IF_EXISTS_OR_ADD",
        "ADD_IF_ABSENT",
        "OVERWRITE_IF_EXISTS_OR_ADD",
        "OVERWRITE_IF_EXISTS",
    ];
    let addition = |name: &&str| {
        json!({
            "header": { "key": name, "value": pick(random, &VALUES) },
            "append_action": pick(random, &actions),
            "keep_empty_value": random.random_bool(0.3),
        })
    };
    ["x-a", "x-b"].iter().map(addition).collect()
}

fn request(random: &mut ChaCha8Rng, uses_http2: bool) -> Request {
    let target = pick(random, &["/", "/a/b?c=d", "/a//b/../c", "/%7Ea%2Fb?"]);
    let body = "b".repeat(pick(random, &BODY_BYTES));
    let methods: &[&str] = if body.is_empty() {
        &["GET", "HEAD", "DELETE", "POST"]
    } else {
        &["POST", "PUT"]
    };
    let mut request = Request::get(target)
        .method(pick(random, methods))
        .body(&body);
    for _ in 0..random.random_range(0..4) {
        let (name, value) = pick(random, &HEADERS);
        request = request.header(name, value);
    }
    // See the difference in `large_retry`.
    if uses_http2 && body.len() > 1 << 20 {
        return request;
    }
    request.plan(&format!("*={}", pick(random, &PLANS)))
}

/// Replaces long strings with their length and digest.
fn abbreviate(value: &mut Value) {
    match value {
        Value::String(text) if text.len() > 200 => {
            let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
            *text = format!("{} bytes, {digest:?}", text.len());
        }
        Value::Array(items) => items.iter_mut().for_each(abbreviate),
        Value::Object(fields) => fields.values_mut().for_each(abbreviate),
        _ => {}
    }
}

async fn observe(
    fixture: Fixture,
    requests: Vec<Request>,
    uses_http2: bool,
) -> anyhow::Result<Observation> {
    let mut list = Vec::new();
    for (number, request) in requests.iter().enumerate() {
        let response = if uses_http2 {
            let connection = Connection::open(fixture.scope.listener).await?;
            connection
                .send(&request.clone().header("x-key", &fixture.key(number)))
                .await?
        } else {
            fixture.send(number, request).await?
        };
        list.push(
            json!({ "response": response.json(), "upstream": fixture.upstream_requests(number) }),
        );
    }
    let mut observed = Value::from(list);
    abbreviate(&mut observed);
    Ok(observed.into())
}

fn resources(scope: &CaseScope, route: &Value, manager: &Value, upstream: &Value) -> Resources {
    let route = merged(route_to(scope, "a", json!({})), route.clone());
    Resources {
        listeners: vec![http(
            scope,
            any_host(json!([route])),
            vec![],
            manager.clone(),
        )],
        clusters: vec![cluster(scope, "a", &scope.hosts, upstream.clone())],
        ..Resources::default()
    }
}

fn random_case(seed: u64) -> Case {
    let random = &mut ChaCha8Rng::seed_from_u64(seed);
    let retries = json!({
        "retry_on": pick(random, &["5xx", "gateway-error", "connect-failure"]),
        "num_retries": random.random_range(0..3),
        "retry_back_off": { "base_interval": "0.001s" },
    });
    let route = json!({
        "route": { "retry_policy": retries, "timeout": "0s", "prefix_rewrite": pick(random, &["", "/new/"]) },
        "request_headers_to_add": additions(random),
        "response_headers_to_add": additions(random),
        "request_headers_to_remove": pick(random, &[json!([]), json!(["x-a"])]),
    });
    let manager = json!({
        "use_remote_address": random.random_bool(0.5),
        "xff_num_trusted_hops": random.random_range(0..2),
        "normalize_path": random.random_bool(0.5),
        "merge_slashes": random.random_bool(0.5),
    });
    let upstream = pick(random, &[json!({}), http2()]);
    let uses_http2 = random.random_bool(0.5);
    let requests: Vec<Request> = (0..REQUESTS).map(|_| request(random, uses_http2)).collect();
    Case::new(
        GROUP,
        format!("traffic, seed {seed}"),
        1,
        move |scope| resources(scope, &route, &manager, &upstream),
        move |fixture| observe(fixture, requests.clone(), uses_http2),
    )
}

fn unusual_response(name: &str) -> Case {
    let requests = vec![
        Request::get("/").plan(&format!("*=raw-{name}")),
        Request::get("/"),
    ];
    Case::new(
        GROUP,
        format!("response: {name}"),
        1,
        |scope| {
            resources(
                scope,
                &json!({}),
                &json!({ "proxy_100_continue": true }),
                &json!({}),
            )
        },
        move |fixture| observe(fixture, requests.clone(), false),
    )
}

fn large_retry() -> Case {
    let route = json!({ "route": { "retry_policy": { "retry_on": "5xx" } } });
    let request = Request::get("/")
        .method("POST")
        .body(&"b".repeat(2_500_000))
        .plan("*=503,200");
    Case::new(
        GROUP,
        "retry of a large HTTP/2 request",
        1,
        move |scope| resources(scope, &route, &json!({}), &json!({})),
        move |fixture| observe(fixture, vec![request.clone()], true),
    )
}

fn proxy_protocol() -> Case {
    let version_2 = |rest: &[u8]| [b"\r\n\r\n\0\r\nQUIT\n", rest].concat();
    let prefixes: Vec<Vec<u8>> = vec![
        b"PROXY TCP4 192.0.2.7 192.0.2.8 1234 443\r\n".to_vec(),
        b"PROXY TCP6 2001:db8::7 2001:db8::8 1234 443\r\n".to_vec(),
        b"PROXY TCP4 192.0.2.7 192.0.2.8 1234\r\n".to_vec(),
        b"PROXY TCP4 2001:db8::7 192.0.2.8 1234 443\r\n".to_vec(),
        version_2(&[
            0x21, 0x11, 0, 12, 192, 0, 2, 7, 192, 0, 2, 8, 4, 210, 1, 187,
        ]),
        version_2(&[
            0x21, 0x11, 0, 16, 192, 0, 2, 7, 192, 0, 2, 8, 4, 210, 1, 187, 4, 0, 1, 0,
        ]),
        version_2(&[
            0x31, 0x11, 0, 12, 192, 0, 2, 7, 192, 0, 2, 8, 4, 210, 1, 187,
        ]),
        version_2(&[0x21, 0x11, 0, 4, 192, 0, 2, 7]),
        Vec::new(),
    ];
    let configuration = |scope: &CaseScope| {
        let value = "%DOWNSTREAM_REMOTE_ADDRESS% %DOWNSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%";
        let route =
            json!({ "response_headers_to_add": [{ "header": { "key": "x-a", "value": value } }] });
        let mut resources = resources(
            scope,
            &route,
            &json!({ "use_remote_address": true }),
            &json!({}),
        );
        resources.listeners[0]["listener_filters"] = json!([filter(
            "envoy.filters.listener.proxy_protocol",
            "envoy.extensions.filters.listener.proxy_protocol.v3.ProxyProtocol",
            json!({}),
        )]);
        resources
    };
    Case::new(GROUP, "PROXY protocol", 1, configuration, move |fixture| {
        let prefixes = prefixes.clone();
        async move {
            let mut list = Vec::new();
            for (number, prefix) in prefixes.iter().enumerate() {
                let request = Request::get("/").header("x-key", &fixture.key(number));
                let bytes = [prefix.as_slice(), &request.bytes()].concat();
                let response = send_bytes(fixture.scope.listener, &bytes, false).await?;
                list.push(json!({ "response": response.json(), "upstream": fixture.upstream_requests(number) }));
            }
            Ok(Value::from(list).into())
        }
    })
}

pub fn cases() -> Vec<Case> {
    let seeds = std::env::var("TRIREME_ORACLE_SEEDS")
        .ok()
        .and_then(|seeds| seeds.parse().ok());
    let mut cases: Vec<Case> = (0..seeds.unwrap_or(SEEDS)).map(random_case).collect();
    cases.extend(unusual::NAMES.map(unusual_response));
    cases.extend([large_retry(), proxy_protocol()]);
    cases
}
