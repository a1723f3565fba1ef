//! HTTP/2 on the downstream side, the upstream side, or both.

use serde_json::{Value, json};

use crate::case::{Case, Fixture, Observation};
use crate::client::http2::Connection;
use crate::client::{Request, Response};
use crate::config::{cluster, http2, merged, one_route};

const GROUP: &str = "http2";

/// The side of the proxy that uses HTTP/2.
#[derive(Clone, Copy)]
enum Sides {
    Upstream,
    Downstream,
    Both,
}

impl Sides {
    fn name(self) -> &'static str {
        match self {
            Sides::Upstream => "upstream",
            Sides::Downstream => "downstream",
            Sides::Both => "both sides",
        }
    }

    fn cluster(self) -> Value {
        match self {
            Sides::Upstream | Sides::Both => http2(),
            Sides::Downstream => json!({}),
        }
    }
}

async fn send(
    fixture: &Fixture,
    connection: Option<&Connection>,
    number: usize,
    request: &Request,
) -> anyhow::Result<Response> {
    match connection {
        Some(connection) => {
            let request = request.clone().header("x-key", &fixture.key(number));
            connection.send(&request).await
        }
        None => fixture.send(number, request).await,
    }
}

async fn connection(fixture: &Fixture, sides: Sides) -> anyhow::Result<Option<Connection>> {
    Ok(match sides {
        Sides::Upstream => None,
        Sides::Downstream | Sides::Both => Some(Connection::open(fixture.scope.listener).await?),
    })
}

fn case(sides: Sides, name: &str, action: Value, extra: Value, requests: Vec<Request>) -> Case {
    Case::new(
        GROUP,
        format!("{}: {name}", sides.name()),
        2,
        move |scope| {
            one_route(
                scope,
                action.clone(),
                cluster(
                    scope,
                    "a",
                    // Use a single host, so that the first attempt's target is deterministic.
                    &scope.hosts[..1],
                    merged(sides.cluster(), extra.clone()),
                ),
            )
        },
        move |fixture| {
            let requests = requests.clone();
            async move {
                let connection = connection(&fixture, sides).await?;
                let mut list = Vec::new();
                for (number, request) in requests.iter().enumerate() {
                    let response = send(&fixture, connection.as_ref(), number, request).await?;
                    list.push(json!({
                        "response": response.json(),
                        "upstream": fixture.upstream_requests(number),
                        "log": fixture.log(number).await?,
                    }));
                }
                Ok(Observation {
                    exact: list.into(),
                    ..Observation::default()
                })
            }
        },
    )
}

/// Creates a case with concurrent requests on one connection. A non-zero `limit` sets the cluster's `max_requests`.
fn concurrent(sides: Sides, limit: u32) -> Case {
    let name = match limit {
        0 => format!("{}: twenty concurrent requests", sides.name()),
        _ => format!("{}: six concurrent requests, at most {limit}", sides.name()),
    };
    let count = if limit == 0 { 20 } else { 6 };
    Case::new(
        GROUP,
        name,
        1,
        move |scope| {
            let breakers = match limit {
                0 => json!({}),
                _ => json!({ "circuit_breakers": { "thresholds": [{ "max_requests": limit }] } }),
            };
            one_route(
                scope,
                json!({}),
                cluster(scope, "a", &scope.hosts, merged(sides.cluster(), breakers)),
            )
        },
        move |fixture| async move {
            let connection = connection(&fixture, sides).await?;
            // Send one request first, so that the proxy already has an upstream connection when the concurrent requests
            // start.
            send(&fixture, connection.as_ref(), 0, &Request::get("/")).await?;
            let slow = Request::get("/").plan("*=200+after:800");
            let all = (1..=count).map(|number| send(&fixture, connection.as_ref(), number, &slow));
            let responses = futures_util::future::try_join_all(all).await?;
            let mut results: Vec<String> = responses
                .iter()
                .map(|response| {
                    format!(
                        "{} {}",
                        response.status,
                        response.get("x-envoy-overloaded").unwrap_or("-")
                    )
                })
                .collect();
            results.sort();
            let names = [
                "upstream_rq_pending_overflow",
                "upstream_cx_total",
                "upstream_cx_http2_total",
            ];
            Ok(Observation {
                exact: json!({ "answers": results, "counters": fixture.counters("a", &names).await? }),
                ..Observation::default()
            })
        },
    )
}

pub fn cases() -> Vec<Case> {
    let get = Request::get;
    let mut all = Vec::new();
    for sides in [Sides::Upstream, Sides::Downstream, Sides::Both] {
        all.extend([
            case(
                sides,
                "requests and responses",
                json!({}),
                json!({}),
                vec![
                    get("/a?b=c"),
                    get("/").method("POST").body("posted"),
                    get("/").method("HEAD"),
                    get("/").plan("*=204"),
                    get("/").plan("*=304"),
                    get("/").plan("*=500+x-own:1"),
                    get("/").header("x-forwarded-for", "192.0.2.7"),
                    get("/")
                        .header("cookie", "a=1")
                        .append_header("cookie", "b=2"),
                ],
            ),
            case(
                sides,
                "retries",
                json!({ "retry_policy": { "retry_on": "5xx,reset", "num_retries": 2 } }),
                json!({}),
                vec![
                    get("/").plan("*=503,200"),
                    get("/").plan("*=500"),
                    get("/").method("POST").body("again").plan("*=503,503,200"),
                ],
            ),
            case(
                sides,
                "timeout",
                json!({ "timeout": "0.3s" }),
                json!({}),
                vec![get("/").plan("*=hang"), get("/")],
            ),
            case(
                sides,
                "hosts and paths rewritten",
                json!({ "prefix_rewrite": "/new/", "host_rewrite_literal": "other.test" }),
                json!({}),
                vec![get("/old")],
            ),
            concurrent(sides, 0),
        ]);
    }

    for sides in [Sides::Upstream, Sides::Both] {
        all.extend([
            case(
                sides,
                "stream reset",
                json!({}),
                json!({}),
                vec![get("/").plan("*=reset"), get("/")],
            ),
            concurrent(sides, 3),
        ]);
    }

    all.push(case(
        Sides::Both,
        "trailers",
        json!({}),
        json!({}),
        vec![
            get("/")
                .method("POST")
                .header("te", "trailers")
                .header("content-type", "application/grpc")
                .plan("*=200+content-type:application/grpc+trailer:grpc-status=0"),
        ],
    ));
    all
}
