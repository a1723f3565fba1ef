//! Parity tests for retries. Every `retry_on` condition is tested against every kind of upstream failure. Further cases
//! cover retry limits, host selection, retry budgets and backoff.

use std::collections::BTreeMap;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::case::{Case, Observation, milliseconds};
use crate::client::Request;
use crate::config::{Resources, cluster, cluster_with_localities, endpoint, merged, one_route};
use crate::loopback::CaseScope;

const GROUP: &str = "retry";
/// Extra time by which the delay between two attempts may exceed the maximum retry backoff, to allow for CPU scheduling
/// delays.
const SLACK_MS: f64 = 60.0;

const COUNTERS: &[&str] = &[
    "upstream_rq_retry",
    "upstream_rq_retry_success",
    "upstream_rq_retry_limit_exceeded",
    "upstream_rq_retry_overflow",
    "upstream_rq_total",
];

/// Returns the upstream behaviours against which each retry condition is tested. Each entry has a name and a request
/// whose `x-plan` header makes the test upstream behave that way.
fn behaviours() -> Vec<(&'static str, Request)> {
    let plan = |plan: &str| Request::get("/r").plan(plan);
    let grpc = |status: &str| {
        plan(&format!(
            "*=200+content-type:application/grpc+grpc-status:{status}"
        ))
        .method("POST")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
    };
    vec![
        ("500", plan("*=500")),
        ("503 once", plan("*=503,200")),
        ("504", plan("*=504")),
        ("409", plan("*=409")),
        ("418", plan("*=418")),
        ("429", plan("*=429")),
        ("retriable header", plan("*=200+x-again:yes")),
        ("reset", plan("*=reset")),
        ("truncated body", plan("*=half")),
        ("limited", plan("*=503+x-envoy-ratelimited:true")),
        ("gRPC unavailable", grpc("14")),
    ]
}

fn conditions() -> Vec<(&'static str, Value)> {
    vec![
        ("5xx", json!({ "retry_on": "5xx" })),
        ("gateway-error", json!({ "retry_on": "gateway-error" })),
        ("reset", json!({ "retry_on": "reset" })),
        (
            "reset-before-request",
            json!({ "retry_on": "reset-before-request" }),
        ),
        ("connect-failure", json!({ "retry_on": "connect-failure" })),
        ("retriable-4xx", json!({ "retry_on": "retriable-4xx" })),
        (
            "retriable-status-codes",
            json!({ "retry_on": "retriable-status-codes", "retriable_status_codes": [418, 500] }),
        ),
        (
            "retriable-headers",
            json!({ "retry_on": "retriable-headers", "retriable_headers": [
                { "name": "x-again", "string_match": { "exact": "yes" } }] }),
        ),
        (
            "envoy-ratelimited",
            json!({ "retry_on": "envoy-ratelimited" }),
        ),
        (
            "unavailable",
            json!({ "retry_on": "unavailable,cancelled" }),
        ),
        (
            "Istio default",
            json!({ "retry_on": "connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes",
                "retriable_status_codes": [503] }),
        ),
    ]
}

fn retried(scope: &CaseScope, policy: &Value, extra: &Value) -> Resources {
    let policy = merged(json!({ "num_retries": 2 }), policy.clone());
    let action = json!({ "retry_policy": policy, "timeout": "5s" });
    one_route(
        scope,
        action,
        cluster(scope, "a", &scope.hosts, extra.clone()),
    )
}

/// Creates a retry test case that sends one request with the retry policy `policy`. Envoy and the Trireme proxy must
/// produce the same response, access log entry, number of attempts and retry counters.
fn case(name: String, hosts: usize, policy: Value, extra: Value, request: Request) -> Case {
    Case::new(
        GROUP,
        name,
        hosts,
        move |scope| retried(scope, &policy, &extra),
        move |fixture| {
            let request = request.clone();
            async move {
                let response = fixture.send(0, &request).await?;
                let hosts: Vec<usize> = fixture.attempts(0).iter().map(|one| one.host).collect();
                Ok(Observation {
                    exact: json!({
                        "response": response.json(),
                        "log": fixture.log(0).await?,
                        "upstream": fixture.upstream_requests(0),
                        "tried": hosts.len(),
                        "counters": fixture.counters("a", COUNTERS).await?,
                    }),
                    ..Observation::default()
                })
            }
        },
    )
}

pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (condition, policy) in conditions() {
        for (behaviour, request) in behaviours() {
            let name = format!("{condition} on {behaviour}");
            cases.push(case(name, 1, policy.clone(), json!({}), request));
        }
    }

    let failing = || Request::get("/r").plan("*=503");
    let on_5xx = |retries: u32| json!({ "retry_on": "5xx", "num_retries": retries });
    for retries in [0, 1, 3] {
        cases.push(case(
            format!("{retries} retries"),
            1,
            on_5xx(retries),
            json!({}),
            failing(),
        ));
    }

    cases.push(case(
        "requested by client headers".to_owned(),
        1,
        json!({ "retry_on": "" }),
        json!({}),
        failing()
            .header("x-envoy-retry-on", "5xx")
            .header("x-envoy-max-retries", "3"),
    ));
    cases.push(case(
        "with a body".to_owned(),
        1,
        on_5xx(2),
        json!({}),
        failing().method("POST").body("sent with every try"),
    ));
    cases.push(unreachable_upstream());
    cases.push(previous_hosts());
    cases.push(backoff("default backoff", json!({}), 25.0, 250.0));
    cases.push(backoff(
        "configured backoff",
        json!({ "retry_back_off": { "base_interval": "0.05s", "max_interval": "0.1s" } }),
        50.0,
        100.0,
    ));
    cases.push(budget(
        "max_retries limit",
        json!({ "max_retries": 2, "track_remaining": true }),
    ));
    cases.push(budget(
        "retry budget",
        json!({ "retry_budget": { "budget_percent": { "value": 20.0 }, "min_retry_concurrency": 3 } }),
    ));
    cases
}

/// Returns a test case for the retry condition `connect-failure`. Nothing listens on the upstream's port, so every
/// connection attempt is refused.
fn unreachable_upstream() -> Case {
    Case::new(
        GROUP,
        "connect-failure on a closed port",
        0,
        |scope| {
            let policy = json!({ "retry_on": "connect-failure", "num_retries": 2 });
            one_route(
                scope,
                json!({ "retry_policy": policy }),
                cluster(scope, "a", &[scope.unreachable], json!({})),
            )
        },
        |fixture| async move {
            let mut response = fixture.send(0, &Request::get("/")).await?;
            // The two proxies use different error messages for a refused connection, so compare only the start of the
            // body.
            response.body = response
                .body
                .split(':')
                .next()
                .unwrap_or_default()
                .to_owned();
            response
                .headers
                .retain(|(name, _)| name != "content-length");
            Ok(Observation {
                exact: json!({
                    "response": response.json(),
                    "log": fixture.log(0).await?,
                    "counters": fixture.counters("a", COUNTERS).await?,
                }),
                ..Observation::default()
            })
        },
    )
}

/// With the `previous_hosts` retry predicate, no host is tried twice while any other host has not been tried yet.
fn previous_hosts() -> Case {
    Case::new(
        GROUP,
        "previous_hosts predicate",
        4,
        |scope| {
            let predicate = crate::config::typed(
                "envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate",
                json!({}),
            );
            let policy = json!({
                "retry_on": "5xx", "num_retries": 3, "host_selection_retry_max_attempts": 50,
                "retry_host_predicate": [{ "name": "envoy.retry_host_predicates.previous_hosts",
                    "typed_config": predicate }],
            });
            let endpoints: Vec<Value> = scope
                .hosts
                .iter()
                .map(|at| endpoint(*at, json!({})))
                .collect();
            one_route(
                scope,
                json!({ "retry_policy": policy }),
                cluster_with_localities(
                    scope,
                    "a",
                    json!([{ "lb_endpoints": endpoints }]),
                    json!({ "lb_policy": "RANDOM" }),
                ),
            )
        },
        |fixture| async move {
            const ROUNDS: usize = 40;
            for number in 0..ROUNDS {
                let response = fixture
                    .send(number, &Request::get("/").plan("*=503"))
                    .await?;
                ensure!(
                    response.status == 503,
                    "unexpected status {}",
                    response.status
                );
                let mut hosts: Vec<usize> = fixture
                    .attempts(number)
                    .iter()
                    .map(|one| one.host)
                    .collect();
                ensure!(hosts.len() == 4, "expected 4 attempts, got hosts {hosts:?}");
                hosts.sort_unstable();
                hosts.dedup();
                ensure!(hosts.len() == 4, "a host was tried twice");
            }
            Ok(Observation::default())
        },
    )
}

/// Creates a backoff case. The delay before retry n is uniformly random between 0 and base·2^(n-1), capped at the
/// maximum.
fn backoff(name: &str, extra: Value, base_ms: f64, max_ms: f64) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        move |scope| {
            let policy = merged(
                json!({ "retry_on": "5xx", "num_retries": 4 }),
                extra.clone(),
            );
            retried(scope, &policy, &json!({}))
        },
        move |fixture| async move {
            const ROUNDS: usize = 25;
            let mut means = [0.0; 4];
            let mut late = 0;
            for number in 0..ROUNDS {
                fixture
                    .send(number, &Request::get("/").plan("*=503"))
                    .await?;
                let attempts = fixture.attempts(number);
                ensure!(
                    attempts.len() == 5,
                    "expected 5 attempts, got {}",
                    attempts.len()
                );
                let mut limit = base_ms;
                for (pair, mean) in attempts.windows(2).zip(&mut means) {
                    let delay = milliseconds(pair[1].at - pair[0].at);
                    late += usize::from(delay > limit.min(max_ms) + SLACK_MS);
                    *mean += delay / 25.0;
                    limit *= 2.0;
                }
            }
            // A busy machine may delay a few of the 100 retries beyond their maximum backoff. A wrong backoff formula
            // would make most of them late.
            ensure!(
                late <= 15,
                "{late} of 100 backoff delays exceeded their limit"
            );
            // Compare the mean backoff before each of the four retries between Envoy and the Trireme proxy. The
            // tolerance is a third of that retry's maximum backoff, plus an allowance for scheduling delays. A mean of
            // 25 random backoffs deviates by more than that third in only one of 10,000 runs.
            let mut times = BTreeMap::new();
            let mut limit = base_ms;
            for (index, mean) in means.iter().enumerate() {
                let capped_limit = limit.min(max_ms);
                times.insert(
                    format!("mean backoff {}", index + 1),
                    (*mean, capped_limit / 3.0 + 40.0),
                );
                limit *= 2.0;
            }
            Ok(Observation {
                times,
                ..Observation::default()
            })
        },
    )
}

/// Concurrent requests must not retry more often than the retry budget allows.
fn budget(name: &str, thresholds: Value) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        move |scope| {
            let policy = json!({ "retry_on": "5xx", "num_retries": 1,
                "retry_back_off": { "base_interval": "0.001s", "max_interval": "0.001s" } });
            let extra = json!({ "circuit_breakers": { "thresholds": [thresholds] } });
            retried(scope, &policy, &extra)
        },
        |fixture| async move {
            // The upstream fails each first attempt after 400 ms and each retry after 800 ms. All 20 requests therefore
            // try to retry at the same time, and compete for the retry budget.
            let request = Request::get("/").plan("*=503+after:400,503+after:800");
            let responses = fixture.send_concurrently(0, 20, &request).await?;
            let attempts: usize = (0..20).map(|number| fixture.attempts(number).len()).sum();
            let failed = responses.iter().filter(|one| one.status == 503).count();
            #[expect(clippy::cast_precision_loss, reason = "counts are a few dozen")]
            let attempts = attempts as f64;
            Ok(Observation {
                exact: json!({ "failed": failed }),
                // Allow the total number of upstream attempts to differ by one between the proxies. It depends on the
                // order in which a proxy handles simultaneous failures.
                times: BTreeMap::from([("tried".to_owned(), (attempts, 1.0))]),
                ..Observation::default()
            })
        },
    )
}
