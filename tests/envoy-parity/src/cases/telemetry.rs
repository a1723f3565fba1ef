//! Parity tests for telemetry. They compare the trace spans that each proxy sends to a collector, and the effect of
//! access log filters.
//!
//! Every request in these cases is sampled for tracing, because the proxies deliberately differ in their sampling
//! decisions. Trireme follows the caller's sampling decision, so that traces are complete. Envoy makes its own decision
//! unless a sampler is configured.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::case::{Case, Fixture, Observation};
use crate::client::Request;
use crate::config::{
    Resources, any_host, cluster, filter, http, http2, merged, one_route, route_to,
};
use crate::loopback::CaseScope;

const GROUP: &str = "telemetry";
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
/// Number of trace spans that makes Envoy send its buffered spans to the collector immediately.
const SPANS: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Span attributes that both proxies set.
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

fn traced(scope: &CaseScope, direction: &str, grpc: bool) -> Resources {
    let collector = scope.cluster("collector");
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
        route_to(scope, "a", json!({})),
        json!({ "decorator": { "operation": "web:80/*" } }),
    );
    let listener = http(
        scope,
        any_host(json!([route])),
        vec![],
        json!({ "tracing": tracing }),
    );
    Resources {
        listeners: vec![merged(listener, json!({ "traffic_direction": direction }))],
        clusters: vec![
            cluster(scope, "a", &scope.hosts[..1], json!({})),
            cluster(scope, "collector", &scope.hosts[1..], http2()),
        ],
        ..Resources::default()
    }
}

async fn spans(fixture: Fixture) -> Result<Observation> {
    let traced_request = Request::get("/orders?x=1")
        .header("traceparent", &format!("00-{TRACE}-00f067aa0ba902b7-01"))
        .header("tracestate", "a=b");
    for number in 0..SPANS {
        fixture
            .send(
                number,
                &traced_request.clone().plan(["*=200", "*=503"][number % 2]),
            )
            .await?;
    }

    let mut spans = Vec::new();
    for number in 0..SPANS {
        while fixture.attempts(number).len() < 2 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut both = fixture.attempts(number);
        let mut span = both[1].request.take();
        let parent = format!(
            "00-{TRACE}-{}-01",
            span["span"].take().as_str().unwrap_or_default()
        );
        ensure!(
            both[0].request["headers"]["traceparent"][0] == parent,
            "the upstream did not receive traceparent {parent}"
        );
        span["attributes"] = ATTRIBUTES
            .iter()
            .map(|name| (*name, span["attributes"][name].clone()))
            .collect();
        spans.push(span);
    }
    Ok(Value::from(spans).into())
}

fn logged(name: &str, log_filter: Value, expected: [bool; 3]) -> Case {
    let configuration = move |scope: &CaseScope| {
        let mut resources = one_route(
            scope,
            json!({}),
            cluster(scope, "a", &scope.hosts, json!({})),
        );
        let last =
            json!({ "header_filter": { "header": { "name": "x-last", "present_match": true } } });
        let manager = &mut resources.listeners[0]["filter_chains"][0]["filters"][0]["typed_config"];
        manager["access_log"][0]["filter"] =
            json!({ "or_filter": { "filters": [log_filter, last] } });
        resources
    };
    Case::new(
        GROUP,
        format!("access log filter {name}"),
        1,
        configuration,
        move |fixture| async move {
            fixture
                .responses(&["*=200", "*=404", "*=reset"].map(|it| Request::get("/").plan(it)))
                .await?;
            // Send a final request that the access log filter always accepts, and wait for its log line. Lines are
            // written in order, so the earlier requests have then been either logged or filtered out.
            fixture
                .send(3, &Request::get("/").header("x-last", "1"))
                .await?;
            let last = fixture.log(3).await?;
            let log = tokio::fs::read_to_string(&fixture.scope.access_log).await?;
            let present = [0, 1, 2].map(|number| log.contains(&fixture.key(number)));
            ensure!(
                present == expected,
                "unexpected set of logged requests: {present:?}"
            );
            Ok(last.into())
        },
    )
}

pub fn cases() -> Vec<Case> {
    let compared = |filter_name: &str, op: &str, value: u32| json!({ filter_name: { "comparison": { "op": op, "value": { "default_value": value, "runtime_key": "none" } } } });
    let status = |op, value| compared("status_code_filter", op, value);
    vec![
        Case::new(
            GROUP,
            "server spans over gRPC",
            2,
            |scope| traced(scope, "INBOUND", true),
            spans,
        ),
        Case::new(
            GROUP,
            "client spans over HTTP",
            2,
            |scope| traced(scope, "OUTBOUND", false),
            spans,
        ),
        logged(
            "by status inequality",
            status("NE", 404),
            [true, false, true],
        ),
        logged(
            "by status range",
            json!({ "and_filter": { "filters": [status("GE", 404), status("LE", 499)] } }),
            [false, true, false],
        ),
        logged(
            "by duration",
            compared("duration_filter", "GE", 60_000),
            [false; 3],
        ),
        logged(
            "by response flag",
            json!({ "response_flag_filter": { "flags": ["UC"] } }),
            [false, false, true],
        ),
    ]
}
