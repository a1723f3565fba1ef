//! Spans as a collector gets them, and access logs that choose their lines.
//!
//! Every request is sampled here. Where that is not so the two differ on purpose: we follow the caller's decision, so that
//! traces are whole, and an Envoy without a sampler makes its own.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::case::{Case, Observation, Stand};
use crate::client::Request;
use crate::place::Place;
use crate::shape::{Resources, any_host, cluster, filter, http, http2, merged, one_route, to};

const GROUP: &str = "telemetry";
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
/// Envoy sends spans at once when it has so many.
const SPANS: usize = 5;
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// The attributes that both have.
const ATTRIBUTES: [&str; 13] = [
    "component",
    "http.url",
    "http.method",
    "http.protocol",
    "http.status_code",
    "user_agent",
    "request_size",
    "response_size",
    "response_flags",
    "upstream_cluster",
    "error",
    "team",
    "absent",
];

fn traced(place: &Place, direction: &str, grpc: bool) -> Resources {
    let collector = place.cluster("collector");
    let service = match grpc {
        true => json!({ "grpc_service": { "envoy_grpc": { "cluster_name": collector } } }),
        false => {
            json!({ "http_service": { "http_uri": { "uri": "http://collector/v1/traces", "cluster": collector, "timeout": "5s" } } })
        }
    };
    let tracing = json!({
        "max_path_tag_length": 6,
        "custom_tags": [
            { "tag": "key", "request_header": { "name": "x-key" } },
            { "tag": "team", "literal": { "value": "shop" } },
            { "tag": "absent", "request_header": { "name": "x-absent", "default_value": "none" } },
        ],
        "provider": filter("envoy.tracers.opentelemetry", "envoy.config.trace.v3.OpenTelemetryConfig", merged(service, json!({ "service_name": "web.shop" }))),
    });
    let route = merged(
        to(place, "a", json!({})),
        json!({ "decorator": { "operation": "web:80/*" } }),
    );
    let listener = http(
        place,
        any_host(json!([route])),
        vec![],
        json!({ "tracing": tracing }),
    );
    Resources {
        listeners: vec![merged(listener, json!({ "traffic_direction": direction }))],
        clusters: vec![
            cluster(place, "a", &place.hosts[..1], json!({})),
            cluster(place, "collector", &place.hosts[1..], http2()),
        ],
        ..Resources::default()
    }
}

async fn spans(stand: Stand) -> Result<Observation> {
    let called = Request::get("/orders?x=1")
        .header("traceparent", &format!("00-{TRACE}-00f067aa0ba902b7-01"))
        .header("tracestate", "a=b");
    for number in 0..SPANS {
        stand
            .send(number, &called.clone().plan(["*=200", "*=503"][number % 2]))
            .await?;
    }
    let mut spans = Vec::new();
    for number in 0..SPANS {
        while stand.attempts(number).len() < 2 {
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        let mut both = stand.attempts(number);
        let mut span = both[1].seen.take();
        let parent = format!(
            "00-{TRACE}-{}-01",
            span["span"].take().as_str().unwrap_or_default()
        );
        ensure!(
            both[0].seen["headers"]["traceparent"][0] == parent,
            "the server is not told of {parent}"
        );
        span["attributes"] = ATTRIBUTES
            .iter()
            .map(|name| (*name, span["attributes"][name].clone()))
            .collect();
        spans.push(span);
    }
    Ok(Value::from(spans).into())
}

fn logged(name: &str, wanted: Value, expected: [bool; 3]) -> Case {
    let configuration = move |place: &Place| {
        let mut resources = one_route(
            place,
            json!({}),
            cluster(place, "a", &place.hosts, json!({})),
        );
        let last =
            json!({ "header_filter": { "header": { "name": "x-last", "present_match": true } } });
        let manager = &mut resources.listeners[0]["filter_chains"][0]["filters"][0]["typed_config"];
        manager["access_log"][0]["filter"] = json!({ "or_filter": { "filters": [wanted, last] } });
        resources
    };
    Case::new(
        GROUP,
        format!("lines {name}"),
        1,
        configuration,
        move |stand| async move {
            stand
                .answers(&["*=200", "*=404", "*=reset"].map(|it| Request::get("/").plan(it)))
                .await?;
            // Lines come in their order.
            stand
                .send(3, &Request::get("/").header("x-last", "1"))
                .await?;
            let last = stand.log(3).await?;
            let log = tokio::fs::read_to_string(&stand.place.access_log).await?;
            let there = [0, 1, 2].map(|number| log.contains(&stand.key(number)));
            ensure!(there == expected, "logged: {there:?}");
            Ok(last.into())
        },
    )
}

pub fn cases() -> Vec<Case> {
    let compared = |what: &str, op: &str, value: u32| json!({ what: { "comparison": { "op": op, "value": { "default_value": value, "runtime_key": "none" } } } });
    let status = |op, value| compared("status_code_filter", op, value);
    vec![
        Case::new(
            GROUP,
            "a server's spans by gRPC",
            2,
            |place| traced(place, "INBOUND", true),
            spans,
        ),
        Case::new(
            GROUP,
            "a client's spans by HTTP",
            2,
            |place| traced(place, "OUTBOUND", false),
            spans,
        ),
        logged("of other statuses", status("NE", 404), [true, false, true]),
        logged(
            "between two statuses",
            json!({ "and_filter": { "filters": [status("GE", 404), status("LE", 499)] } }),
            [false, true, false],
        ),
        logged(
            "of what is slow",
            compared("duration_filter", "GE", 60_000),
            [false; 3],
        ),
        logged(
            "with a flag",
            json!({ "response_flag_filter": { "flags": ["UC"] } }),
            [false, false, true],
        ),
    ]
}
