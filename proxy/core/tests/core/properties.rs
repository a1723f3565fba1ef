//! Property tests that send random events to a simulated proxy (`Driver`). The driver checks the proxy's invariants
//! after every event.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use rand_chacha::rand_core::Rng;
use trireme_proxy_core::config::{
    Cluster, Endpoint, FaultAbort, FaultDelay, FaultPolicy, Fraction, HttpFilter, LbPolicy,
    LeastRequest, OutlierDetection, RetryBudget, RetryOn, RetryPolicy, RouteAction, RouterFilter,
    Snapshot, Threshold, Thresholds,
};
use trireme_proxy_core::exchange::Event;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::retry_backoff::ResetReason;

use crate::driver::Driver;
use crate::fixtures::{
    catch_all_host, cluster, connection, endpoints, forward, hcm, route, routes, snapshot,
};

/// Parameters for a cluster with tight circuit breakers behind a route with retries.
#[derive(Clone, Debug)]
pub struct Parameters {
    pub hosts: u8,
    pub connections: u32,
    pub pending: u32,
    pub requests: u32,
    pub retries: u32,
    pub budget: Option<f64>,
    pub num_retries: u32,
    pub faults: u32,
}

pub fn any_parameters() -> impl Strategy<Value = Parameters> {
    (
        1u8..6,
        0u32..5,
        0u32..5,
        0u32..6,
        0u32..3,
        prop::option::of(0f64..50.0),
        0u32..4,
        0u32..30,
    )
        .prop_map(
            |(hosts, connections, pending, requests, retries, budget, num_retries, faults)| {
                Parameters {
                    hosts,
                    connections,
                    pending,
                    requests,
                    retries,
                    budget,
                    num_retries,
                    faults,
                }
            },
        )
}

impl Parameters {
    pub fn cluster(&self) -> Cluster {
        Cluster {
            lb: LbPolicy::LeastRequest(LeastRequest::default()),
            thresholds: Thresholds {
                default: Threshold {
                    max_connections: self.connections,
                    max_pending_requests: self.pending,
                    max_requests: self.requests,
                    max_retries: self.retries,
                    retry_budget: self.budget.map(|percent| RetryBudget {
                        percent,
                        min_retry_concurrency: 1,
                    }),
                    ..Threshold::default()
                },
                ..Thresholds::default()
            },
            outlier: Some(OutlierDetection {
                consecutive_5xx: 3,
                max_ejection_percent: 50,
                base_ejection_time: Duration::from_secs(5),
                ..OutlierDetection::default()
            }),
            ..cluster("c", self.hosts)
        }
    }

    pub fn snapshot(&self) -> Snapshot {
        let mut action = forward("c");
        action.timeout = Some(Duration::from_secs(20));
        action.retry_policy = Some(Arc::new(RetryPolicy {
            retry_on: RetryOn::parse_any("5xx,connect-failure,refused-stream"),
            num_retries: self.num_retries,
            per_try_timeout: Some(Duration::from_secs(6)),
            avoid_previous_hosts: true,
            host_selection_max_attempts: 5,
            ..RetryPolicy::default()
        }));
        snapshot(
            vec![self.cluster()],
            routes(vec![catch_all_host(vec![route(
                "/",
                RouteAction::Forward(Box::new(action)),
            )])]),
        )
    }

    pub fn driver(&self, seed: u64) -> Driver {
        let mut hcm = hcm();
        hcm.filters = vec![
            HttpFilter::Fault {
                name: Arc::from("fault"),
                policy: Arc::new(FaultPolicy {
                    delay: Some(FaultDelay::Fixed {
                        delay: Duration::from_millis(500),
                        share: Fraction::percent(self.faults),
                    }),
                    abort: Some(FaultAbort::Http {
                        status: 418,
                        share: Fraction::percent(self.faults),
                    }),
                    ..FaultPolicy::default()
                }),
            },
            HttpFilter::Router(RouterFilter::default()),
        ];
        let mut driver = Driver::new(self.snapshot(), connection(hcm), seed);
        driver.connects = false;
        driver
    }
}

const RESET_REASONS: [ResetReason; 4] = [
    ResetReason::ConnectionTermination,
    ResetReason::RemoteReset,
    ResetReason::RemoteRefusedStream,
    ResetReason::ProtocolError,
];

/// Performs one random event.
pub fn random_event(driver: &mut Driver, setting: &Parameters) {
    let mut random = |bound: usize| {
        usize::try_from(driver.rng.next_u64() % bound.max(1) as u64)
            .expect("the value should fit in a usize")
    };
    let event_kind = random(20);
    let random_index = random(1 << 16);
    let random_extra = random(1 << 16);
    let active = driver.active();
    let open = driver.open();
    match event_kind {
        0..=4 => {
            let head = RequestHead::get("host", "/").expect("valid");
            driver.begin(head, random_extra % 3 != 0);
        }
        5..=7 => {
            let connecting = driver.connecting();
            if !connecting.is_empty() {
                driver.connected(
                    connecting[random_index % connecting.len()],
                    random_extra % 4 != 0,
                );
            }
        }
        8..=12 if !active.is_empty() => {
            let request = active[random_index % active.len()];
            if driver.requests[request].exchange.is_streaming() {
                driver.end(request);
            } else {
                let status = [200, 200, 500, 503, 404][random_extra % 5];
                driver.respond(request, status, &[], random_extra % 2 == 0);
            }
        }
        13 | 14 if !active.is_empty() => {
            let request = active[random_index % active.len()];
            driver.reset_upstream(
                request,
                RESET_REASONS[random_extra % RESET_REASONS.len()],
                "",
            );
        }
        15 if !open.is_empty() => driver.disconnect(open[random_index % open.len()]),
        16 if !open.is_empty() => driver.on(open[random_index % open.len()], Event::RequestEnd),
        17 if !open.is_empty() && random_extra % 4 == 0 => {
            driver.on(open[random_index % open.len()], Event::BodyTooLarge);
        }
        18 => driver.advance(Duration::from_millis(random_index as u64 % 3_000)),
        19 if random_extra % 4 == 0 => {
            // Change the host set, and sometimes mark a host as draining.
            let hosts = 1 + random_index % usize::from(setting.hosts + 2);
            let mut next = endpoints("c", &vec![1; hosts]);
            if random_extra % 8 == 0 {
                let draining_endpoint: &mut Endpoint = &mut next.localities[0].endpoints[0];
                draining_endpoint.health = trireme_proxy_core::config::EndpointHealth::Draining;
            }
            let changed = Cluster {
                endpoints: Some(Arc::new(next)),
                ..setting.cluster()
            };
            let snapshot = driver.live.snapshot().with_cluster(changed);
            driver.update(snapshot);
        }
        _ => {}
    }
    driver.check_limits();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// For any order of events, every request gets exactly one response and the circuit breaker rules are respected.
    /// Retries stay within the retry policy and avoid hosts that were already attempted. All circuit breaker permits
    /// are released by the end.
    #[test]
    fn exchange_invariants_hold(setting in any_parameters(), seed: u64, steps in 1usize..400) {
        let mut driver = setting.driver(seed);
        for _ in 0..steps {
            random_event(&mut driver, &setting);
        }
        driver.close();
    }

    /// The same seed produces the same run.
    #[test]
    fn runs_are_deterministic(setting in any_parameters(), seed: u64) {
        let run = || {
            let mut driver = setting.driver(seed);
            for _ in 0..150 {
                random_event(&mut driver, &setting);
            }
            let actions: Vec<_> = driver
                .requests
                .iter()
                .map(|request| {
                    (
                        request.attempts.clone(),
                        request.exchange.details().to_owned(),
                        request.exchange.outcome(driver.now),
                    )
                })
                .collect();
            driver.close();
            actions
        };
        prop_assert_eq!(run(), run());
    }
}
