//! Route timeouts, per-try timeouts and stream idle timeouts.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::case::{Case, Observation};
use crate::client::Request;
use crate::config::{cluster, one_route};

const GROUP: &str = "timeout";

/// Creates a timeout test case that sends one request. Envoy and the Trireme proxy must produce the same response and
/// access log entry, and must take about the same time.
fn timed(name: &str, action: Value, request: Request) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        move |scope| {
            one_route(
                scope,
                action.clone(),
                cluster(scope, "a", &scope.hosts, json!({})),
            )
        },
        move |fixture| {
            let request = request.clone();
            async move {
                let response = fixture.send(0, &request).await?;
                Ok(Observation {
                    exact: json!({
                        "response": response.json(),
                        "log": fixture.log(0).await?,
                        "attempts": fixture.attempts(0).len(),
                        "counters": fixture.counters("a", &["upstream_rq_timeout", "upstream_rq_per_try_timeout"]).await?,
                    }),
                    times: BTreeMap::from([(
                        "answered".to_owned(),
                        fixture.min_duration(&request, response.duration).await?,
                    )]),
                    ..Observation::default()
                })
            }
        },
    )
}

pub fn cases() -> Vec<Case> {
    let slow = || Request::get("/").plan("*=200+after:1500");
    let hanging = || Request::get("/").plan("*=hang");
    let retried = |tries: u32, per_try: &str| {
        json!({ "timeout": "1.5s", "retry_policy": {
            "retry_on": "5xx", "num_retries": tries, "per_try_timeout": per_try } })
    };
    vec![
        timed("route", json!({ "timeout": "0.3s" }), slow()),
        timed(
            "route, not exceeded",
            json!({ "timeout": "5s" }),
            Request::get("/").plan("*=200+after:200"),
        ),
        timed("none", json!({ "timeout": "0s" }), slow()),
        timed(
            "set by a client header",
            json!({ "timeout": "5s" }),
            slow().header("x-envoy-upstream-rq-timeout-ms", "250"),
        ),
        timed(
            "expected timeout header from the client",
            json!({ "timeout": "1s" }),
            Request::get("/").header("x-envoy-expected-rq-timeout-ms", "77"),
        ),
        timed("per-try", retried(2, "0.2s"), hanging()),
        timed(
            "per-try, first attempt only",
            retried(2, "0.3s"),
            Request::get("/").plan("*=hang,200"),
        ),
        timed("per-try and route", retried(20, "0.4s"), hanging()),
        timed("per-try without retries", retried(0, "0.2s"), hanging()),
        timed(
            "idle",
            json!({ "timeout": "0s", "idle_timeout": "0.3s" }),
            hanging(),
        ),
    ]
}
