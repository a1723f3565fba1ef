//! Outlier detection: ejection of failing hosts and their return.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::case::{Case, Fixture, Observation, milliseconds};
use crate::client::Request;
use crate::config::{cluster, merged, one_route};

const GROUP: &str = "outlier";
const INTERVAL_MS: f64 = 500.0;
const BASE_MS: f64 = 1500.0;
/// Allowed difference between Envoy and the Trireme proxy in how long a host stays ejected. It is the sum of 5% of the
/// base ejection time, one outlier detection interval, and 60 ms for scheduling delays.
const TOLERANCE_MS: f64 = BASE_MS * 0.05 + INTERVAL_MS + 60.0;

/// Delay between requests. Envoy's main thread decides to eject a host and then notifies the worker threads. The next
/// request must not arrive before the workers have been notified.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

/// Allowed difference between Envoy and the Trireme proxy in the number of requests that a host receives. Envoy applies
/// an ejection slightly late, so on a busy machine one or two more requests may reach the ejected host.
const COUNT_TOLERANCE: f64 = 2.0;

const ENFORCED: &[&str] = &[
    "outlier_detection.ejections_enforced_total",
    "outlier_detection.ejections_enforced_consecutive_5xx",
    "outlier_detection.ejections_enforced_consecutive_gateway_failure",
    "outlier_detection.ejections_enforced_consecutive_local_origin_failure",
];

const DETECTED: &[&str] = &[
    "outlier_detection.ejections_overflow",
    "outlier_detection.ejections_detected_consecutive_5xx",
];

fn detection(settings: Value) -> Value {
    let base = json!({
        "interval": "0.5s", "base_ejection_time": "30s", "max_ejection_percent": 100,
        "enforcing_consecutive_5xx": 100, "enforcing_success_rate": 0, "consecutive_5xx": 3,
    });
    json!({
        "outlier_detection": merged(base, settings),
        // Set `update_merge_window` to 0. Otherwise, Envoy delays passing host updates to its workers by up to a
        // second.
        "common_lb_config": { "healthy_panic_threshold": { "value": 0 }, "update_merge_window": "0s" },
    })
}

/// Sends `count` requests one after the other, and returns the upstream host that answered each. `plan` is the `x-plan`
/// header, which tells each test upstream how to respond. If no host answered, the entry is the response status.
async fn hosts(
    fixture: &Fixture,
    first: usize,
    count: usize,
    plan: &str,
) -> anyhow::Result<Vec<String>> {
    let mut hosts = Vec::new();
    for number in first..first + count {
        let response = fixture.send(number, &Request::get("/").plan(plan)).await?;
        let host = response.get("x-host").map(str::to_owned);
        hosts.push(host.unwrap_or_else(|| response.status.to_string()));
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    Ok(hosts)
}

fn count(hosts: &[String], host: &str) -> usize {
    hosts.iter().filter(|one| *one == host).count()
}

/// Creates an outlier detection test case. `plan` is the `x-plan` header, which tells the test upstreams which of them
/// must fail. The case compares the number of requests per host and the outlier detection counters between Envoy and
/// the Trireme proxy.
fn ejected(name: &str, number_of_hosts: usize, plan: &'static str, settings: Value) -> Case {
    Case::new(
        GROUP,
        name,
        number_of_hosts,
        move |scope| {
            one_route(
                scope,
                json!({}),
                cluster(scope, "a", &scope.hosts, detection(settings.clone())),
            )
        },
        move |fixture| async move {
            for number in 0..number_of_hosts * 8 {
                hosts(&fixture, number, 1, plan).await?;
                // Read the counters only to synchronize with Envoy's main thread, which may lag on a busy machine. The
                // main thread serves the admin request for the counters only after it has processed any pending
                // ejection.
                fixture.counters("a", DETECTED).await?;
            }
            let all = format!("{}/{}/", fixture.scope.side, fixture.scope.name);
            let attempts = fixture.upstreams.attempts(&all);
            let mut shares: Vec<usize> = (0..number_of_hosts)
                .map(|host| attempts.iter().filter(|one| one.host == host).count())
                .collect();
            // The load balancer starts at a random host, so sort the per-host request counts before comparing them.
            shares.sort_unstable();
            let mut times = BTreeMap::new();
            for (index, share) in shares.into_iter().enumerate() {
                times.insert(
                    format!("requests to host {index}"),
                    (number(share), COUNT_TOLERANCE),
                );
            }
            let detected = fixture.counters("a", DETECTED).await?;
            for (name, count) in detected.as_object().into_iter().flatten() {
                times.insert(
                    name.clone(),
                    (count.as_f64().unwrap_or(0.0), COUNT_TOLERANCE),
                );
            }
            let active = ["outlier_detection.ejections_active"];
            Ok(Observation {
                exact: json!({
                    "active": fixture.counters("a", &active).await?,
                    "counters": fixture.counters("a", ENFORCED).await?,
                }),
                times,
                ..Observation::default()
            })
        },
    )
}

#[expect(clippy::cast_precision_loss, reason = "counts are a few dozen")]
fn number(count: usize) -> f64 {
    count as f64
}

pub fn cases() -> Vec<Case> {
    let gateway = |settings: Value| {
        merged(
            json!({ "consecutive_gateway_failure": 3, "enforcing_consecutive_gateway_failure": 100,
                "enforcing_consecutive_5xx": 0 }),
            settings,
        )
    };
    vec![
        ejected("three consecutive errors", 3, "0=500", json!({})),
        ejected(
            "errors below the threshold",
            3,
            "0=500",
            json!({ "consecutive_5xx": 30 }),
        ),
        ejected("one error", 2, "0=503", json!({ "consecutive_5xx": 1 })),
        ejected("no errors", 3, "0=404", json!({})),
        ejected("gateway errors", 3, "0=502", gateway(json!({}))),
        ejected("non-gateway errors", 3, "0=500", gateway(json!({}))),
        ejected("resets", 3, "0=reset", json!({})),
        ejected(
            "at most 10 percent of three hosts",
            3,
            "0=500",
            json!({ "max_ejection_percent": 10 }),
        ),
        ejected(
            "at most 50 percent of two hosts",
            2,
            "*=500",
            json!({ "max_ejection_percent": 50 }),
        ),
        ejected(
            "at most 50 percent of three hosts",
            3,
            "*=500",
            json!({ "max_ejection_percent": 50 }),
        ),
        ejected(
            "at most 34 percent of three hosts",
            3,
            "*=500",
            json!({ "max_ejection_percent": 34 }),
        ),
        ejected("both of two hosts", 2, "*=500", json!({})),
        ejected(
            "detected but not enforced",
            3,
            "0=500",
            json!({ "enforcing_consecutive_5xx": 0 }),
        ),
        ejected(
            "resets as local origin failures",
            3,
            "0=reset",
            json!({ "split_external_local_origin_errors": true, "consecutive_local_origin_failure": 2,
                "enforcing_consecutive_local_origin_failure": 100 }),
        ),
        ejected(
            "5xx with local origin errors split",
            3,
            "0=500",
            json!({ "split_external_local_origin_errors": true, "consecutive_local_origin_failure": 2 }),
        ),
        ejection_time("returns after the ejection time", 1),
        ejection_time("returns after twice the ejection time", 2),
        sweeps(
            "success rate",
            json!({ "enforcing_success_rate": 100, "enforcing_consecutive_5xx": 0,
                "success_rate_minimum_hosts": 3, "success_rate_request_volume": 3,
                "success_rate_stdev_factor": 1000, "interval": "1s" }),
        ),
        sweeps(
            "failure percentage",
            json!({ "enforcing_failure_percentage": 100, "enforcing_consecutive_5xx": 0,
                "failure_percentage_minimum_hosts": 3, "failure_percentage_request_volume": 3,
                "failure_percentage_threshold": 60, "interval": "1s" }),
        ),
    ]
}

/// Creates a test case that measures how long outlier detection keeps a host ejected. The case causes the same host to
/// be ejected `ejection` times in a row, and measures the duration of the last ejection.
fn ejection_time(name: &'static str, ejection: usize) -> Case {
    Case::new(
        GROUP,
        name,
        2,
        |scope| {
            one_route(
                scope,
                json!({}),
                cluster(
                    scope,
                    "a",
                    &scope.hosts,
                    detection(json!({ "base_ejection_time": "1.5s", "max_ejection_time": "30s" })),
                ),
            )
        },
        move |fixture| async move {
            let mut number = 0;
            let mut elapsed = Duration::ZERO;
            for _ in 0..ejection {
                // Send three requests per host without any delay, so that the failing host is ejected again before the
                // next outlier detection sweep. If a sweep found the host healthy, the host's next ejection would be
                // shorter.
                for _ in 0..6 {
                    fixture
                        .send(number, &Request::get("/").plan("0=500"))
                        .await?;
                    number += 1;
                }
                // Send requests until host 0 no longer receives any, which shows that it has been ejected.
                loop {
                    let responders = hosts(&fixture, number, 2, "0=500").await?;
                    number += 2;
                    if count(&responders, "0") == 0 || number > 400 {
                        break;
                    }
                }
                let ejected_at = Instant::now();
                // Send requests until host 0 receives one again, which shows that its ejection has ended.
                loop {
                    let responders = hosts(&fixture, number, 2, "0=200").await?;
                    number += 2;
                    elapsed = ejected_at.elapsed();
                    if count(&responders, "0") > 0 || elapsed > Duration::from_secs(15) {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            #[expect(clippy::cast_precision_loss, reason = "the value is 0 or 1")]
            let tolerance = TOLERANCE_MS + BASE_MS * 0.05 * (ejection - 1) as f64;
            Ok(Observation {
                exact: fixture.counters("a", ENFORCED).await?,
                times: BTreeMap::from([("away".to_owned(), (milliseconds(elapsed), tolerance))]),
                ..Observation::default()
            })
        },
    )
}

/// Creates a case for success rate or failure percentage ejection. The periodic outlier detection sweep decides these
/// ejections from the statistics of all hosts.
fn sweeps(name: &'static str, settings: Value) -> Case {
    Case::new(
        GROUP,
        name,
        4,
        move |scope| {
            one_route(
                scope,
                json!({}),
                cluster(scope, "a", &scope.hosts, detection(settings.clone())),
            )
        },
        |fixture| async move {
            let begin = Instant::now();
            let mut number = 0;
            // Send a steady stream of requests for more than two outlier detection intervals, so that a sweep has
            // statistics for every host.
            while begin.elapsed() < Duration::from_millis(2600) {
                hosts(&fixture, number, 4, "0=500").await?;
                number += 4;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let responders = hosts(&fixture, number, 12, "0=500").await?;
            let names = [
                "outlier_detection.ejections_active",
                "outlier_detection.ejections_enforced_success_rate",
                "outlier_detection.ejections_enforced_failure_percentage",
            ];
            Ok(Observation {
                exact: json!({ "host 0 after": count(&responders, "0"), "counters": fixture.counters("a", &names).await? }),
                ..Observation::default()
            })
        },
    )
}
