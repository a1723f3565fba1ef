//! Circuit breakers: limits on connections, active requests and pending requests, and overflow behaviour.

use std::time::Duration;

use serde_json::{Value, json};

use crate::case::{Case, Observation};
use crate::client::Request;
use crate::config::{cluster, merged, one_route};

const GROUP: &str = "breaker";
/// Delay between the requests of a circuit breaker test. It makes the order in which they arrive at the proxy
/// deterministic.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

const COUNTERS: &[&str] = &[
    "upstream_rq_pending_overflow",
    "upstream_cx_overflow",
    "upstream_rq_total",
    "upstream_rq_retry_overflow",
];

const GAUGES: &[&str] = &[
    "circuit_breakers.default.cx_open",
    "circuit_breakers.default.rq_open",
    "circuit_breakers.default.rq_pending_open",
];

/// Creates a circuit breaker test case that sends `count` slow requests in quick succession. The results of the
/// requests and the cluster's counters must be the same for Envoy and the Trireme proxy.
fn case(name: &str, thresholds: Value, extra: Value, count: usize, priority: &'static str) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        move |scope| {
            let limits = json!({ "circuit_breakers": { "thresholds": thresholds } });
            let action = json!({ "priority": priority });
            one_route(
                scope,
                action,
                cluster(scope, "a", &scope.hosts, merged(limits, extra.clone())),
            )
        },
        move |fixture| async move {
            let slow = Request::get("/").plan("*=200+after:2500");
            let mut sent = Vec::new();
            for number in 0..count {
                let fixture = fixture.clone();
                let slow = slow.clone();
                sent.push(tokio::spawn(
                    async move { fixture.send(number, &slow).await },
                ));
                tokio::time::sleep(REQUEST_INTERVAL).await;
            }
            let during = fixture.counters("a", GAUGES).await?;
            let mut results = Vec::new();
            for (number, one) in sent.into_iter().enumerate() {
                let response = one.await??;
                results.push(
                    json!({ "response": response.json(), "log": fixture.log(number).await? }),
                );
            }
            let after = fixture.send(count, &Request::get("/")).await?;
            Ok(Observation {
                exact: json!({
                    "answers": results,
                    "during": during,
                    "after": after.status,
                    "counters": fixture.counters("a", COUNTERS).await?,
                    "idle": fixture.counters("a", GAUGES).await?,
                }),
                ..Observation::default()
            })
        },
    )
}

pub fn cases() -> Vec<Case> {
    let one_at_a_time = || json!({ "max_connections": 1, "max_pending_requests": 1 });
    let once = |limits: Value| json!([limits]);
    vec![
        case(
            "one connection, one pending request",
            once(one_at_a_time()),
            json!({}),
            5,
            "DEFAULT",
        ),
        case(
            "one connection, no pending requests",
            once(json!({ "max_connections": 1, "max_pending_requests": 0 })),
            json!({}),
            3,
            "DEFAULT",
        ),
        case(
            "two connections, two pending requests",
            once(json!({ "max_connections": 2, "max_pending_requests": 2 })),
            json!({}),
            7,
            "DEFAULT",
        ),
        case(
            "max_requests 3",
            once(json!({ "max_requests": 3 })),
            json!({}),
            6,
            "DEFAULT",
        ),
        case(
            "max_requests 0",
            once(json!({ "max_requests": 0 })),
            json!({}),
            2,
            "DEFAULT",
        ),
        case(
            "high priority",
            json!([merged(one_at_a_time(), json!({ "priority": "HIGH" }))]),
            json!({}),
            5,
            "HIGH",
        ),
        case(
            "high-priority limits, default-priority route",
            json!([merged(one_at_a_time(), json!({ "priority": "HIGH" }))]),
            json!({}),
            5,
            "DEFAULT",
        ),
        case(
            "one connection, one pending request, one request per connection",
            once(one_at_a_time()),
            json!({ "typed_extension_protocol_options": {
                "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": crate::config::typed(
                    "envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                    json!({ "common_http_protocol_options": { "max_requests_per_connection": 1 },
                        "explicit_http_config": { "http_protocol_options": {} } })) } }),
            4,
            "DEFAULT",
        ),
        case("no limits", json!([]), json!({}), 8, "DEFAULT"),
    ]
}
