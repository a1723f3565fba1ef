//! Circuit breaker scenarios, whose decisions [`trireme_check::circuit_breaker`] checks.
//!
//! A scenario sets one limit low, and the upstream hosts hold the requests that they receive. The scenario fills the
//! breaker, then starts, completes and cancels requests at random, and finally empties the breaker and fills it again.
//! After each action it waits until the proxy is idle, so the breaker's usage is known from the outside.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use rand::RngExt;
use rand::seq::IteratorRandom;
use tokio::task::JoinHandle;
use trireme_check::circuit_breaker::{self, Decision, Limit};
use trireme_proxy_core::config::{Priority, RetryBudget, RetryOn, RetryPolicy, Thresholds};

use super::fixture::{self, Fixture, Response};
use super::upstreams::Behavior;
use super::{Bug, Counts, Scenario};

/// Time after an action within which the proxy is idle. It covers a retry backoff of 25 ms and a few round trips.
const SETTLE_TIME: Duration = Duration::from_millis(60);
/// Maximum number of requests that are sent to fill a breaker. It exceeds every limit that a scenario chooses.
const MAX_FILL_REQUESTS: u32 = 20;
/// Number of random actions between the first and the last filling of the breaker.
const RANDOM_ACTIONS: u32 = 30;

/// A circuit breaker and the kind of traffic that reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Breaker {
    Connections,
    HostConnections,
    TcpConnections,
    TcpHostConnections,
    PendingRequests,
    Requests,
    Retries,
    RetryBudget,
    ConnectionPools,
}

const BREAKERS: [(Breaker, &str); 9] = [
    (Breaker::Connections, "max_connections"),
    (Breaker::HostConnections, "per_host_max_connections"),
    (Breaker::TcpConnections, "tcp_max_connections"),
    (Breaker::TcpHostConnections, "tcp_per_host_max_connections"),
    (Breaker::PendingRequests, "max_pending_requests"),
    (Breaker::Requests, "max_requests"),
    (Breaker::Retries, "max_retries"),
    (Breaker::RetryBudget, "retry_budget"),
    (Breaker::ConnectionPools, "max_connection_pools"),
];

impl Breaker {
    fn is_tcp(self) -> bool {
        matches!(self, Breaker::TcpConnections | Breaker::TcpHostConnections)
    }

    fn limits_retries(self) -> bool {
        matches!(self, Breaker::Retries | Breaker::RetryBudget)
    }
}

/// The breaker and the routing priority that one scenario tests.
#[derive(Clone, Copy)]
pub struct Case {
    breaker: Breaker,
    breaker_name: &'static str,
    priority: Priority,
}

/// Returns the name and the case of each scenario. Only HTTP routes can have the high priority.
pub fn cases() -> Vec<(String, Case)> {
    let mut cases = Vec::new();
    for (breaker, breaker_name) in BREAKERS {
        let case = |priority| Case {
            breaker,
            breaker_name,
            priority,
        };
        cases.push((breaker_name.to_owned(), case(Priority::Default)));
        if !breaker.is_tcp() {
            cases.push((format!("high_{breaker_name}"), case(Priority::High)));
        }
    }
    cases
}

/// Returns the proxy's thresholds for the limit that the checker expects, and plants `bug` in them.
fn thresholds(case: Case, limit: Limit, bug: Option<Bug>) -> Thresholds {
    let (max, percent) = match limit {
        Limit::Fixed(max) => (max, 0),
        Limit::Budget { percent, minimum } => (minimum, percent),
    };
    let (max, percent) = match bug {
        Some(Bug::NeverRejects) => (u32::MAX, percent),
        Some(Bug::RejectsAboveLimit) => (max + 1, percent * 3 / 2),
        Some(Bug::RejectsBelowLimit) => (max - 1, percent / 2),
        _ => (max, percent),
    };
    let mut thresholds = Thresholds::default();
    let threshold = match case.priority {
        Priority::Default => &mut thresholds.default,
        Priority::High => &mut thresholds.high,
    };
    match case.breaker {
        Breaker::Connections | Breaker::TcpConnections => threshold.max_connections = max,
        Breaker::HostConnections | Breaker::TcpHostConnections => {
            thresholds.max_connections_per_host = Some(max);
        }
        Breaker::PendingRequests => {
            // Allow only one connection, so that all requests but one are pending.
            threshold.max_connections = 1;
            threshold.max_pending_requests = max;
        }
        Breaker::Requests => threshold.max_requests = max,
        Breaker::ConnectionPools => threshold.max_connection_pools = max,
        Breaker::Retries => threshold.max_retries = max,
        Breaker::RetryBudget => {
            threshold.retry_budget = Some(RetryBudget {
                percent: f64::from(percent),
                min_retry_concurrency: max,
            });
        }
    }
    thresholds
}

struct Driver {
    scenario: Scenario,
    breaker: Breaker,
    fixture: Fixture,
    last_id: u64,
    /// The client tasks of the admitted requests that have not ended, by request ID.
    outstanding: BTreeMap<u64, JoinHandle<Response>>,
    /// Number of additional requests that stay active throughout the scenario, to raise a retry budget.
    background_requests: u32,
    decisions: Vec<Decision>,
}

impl Driver {
    async fn run(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.background_requests {
            self.send().await;
        }
        if self.breaker.limits_retries() {
            let mut behaviors = self.fixture.upstreams.behaviors.borrow_mut();
            behaviors.fill(Behavior::HoldRetry);
        }
        self.fill().await?;
        for _ in 0..RANDOM_ACTIONS {
            if self.scenario.random.random_bool(0.6) {
                self.offer().await?;
            } else {
                self.end_request().await?;
            }
        }
        while !self.outstanding.is_empty() {
            self.end_request().await?;
        }
        self.fill().await
    }

    /// Sends requests until the breaker rejects one.
    async fn fill(&mut self) -> anyhow::Result<()> {
        for _ in 0..MAX_FILL_REQUESTS {
            if !self.offer().await? {
                break;
            }
        }
        Ok(())
    }

    /// Sends a request and waits until the proxy is idle. Returns the request's ID and its client task.
    async fn send(&mut self) -> (u64, JoinHandle<Response>) {
        self.last_id += 1;
        let task = tokio::task::spawn_local(fixture::send(self.fixture.address, self.last_id));
        tokio::time::sleep(SETTLE_TIME).await;
        (self.last_id, task)
    }

    /// Sends a request and records the breaker's decision. Returns true if the breaker admitted the request.
    async fn offer(&mut self) -> anyhow::Result<bool> {
        let upstreams = self.fixture.upstreams.clone();
        let ids = self.outstanding.keys();
        let held = ids.filter(|id| upstreams.holds(**id)).count() as u32;
        let usage = match self.breaker {
            Breaker::PendingRequests => self.outstanding.len() as u32 - held,
            _ => held,
        };
        let (id, mut task) = self.send().await;
        let response = match task.is_finished() {
            true => Some((&mut task).await?),
            false => None,
        };
        let admitted = match (self.breaker, response) {
            (_, None) if upstreams.holds(id) => true,
            (Breaker::PendingRequests, None) => true,
            // At a connection limit, the proxy opens no connection for an HTTP request, and the request stays pending.
            (Breaker::Connections | Breaker::HostConnections, None) => false,
            (
                Breaker::PendingRequests | Breaker::Requests | Breaker::ConnectionPools,
                Some(Response::Overloaded),
            ) => false,
            // If a retry is rejected, the client receives the response to the first attempt.
            (breaker, Some(Response::Status(503))) if breaker.limits_retries() => false,
            (breaker, Some(Response::Closed)) if breaker.is_tcp() => false,
            _ => bail!("request {id} was neither admitted nor rejected: response {response:?}"),
        };
        if admitted {
            self.outstanding.insert(id, task);
        } else {
            task.abort();
            tokio::time::sleep(SETTLE_TIME).await;
        }

        let decision = Decision {
            at_ms: self.fixture.now_ms(),
            usage,
            active_requests: self.background_requests + held + 1,
            admitted,
        };
        self.note(format_args!("request {id}: {decision:?}"));
        self.decisions.push(decision);
        Ok(admitted)
    }

    /// Completes or cancels a random outstanding request, if there is one.
    async fn end_request(&mut self) -> anyhow::Result<()> {
        let id = self.outstanding.keys().choose(&mut self.scenario.random);
        let Some((id, task)) = id
            .copied()
            .and_then(|id| self.outstanding.remove_entry(&id))
        else {
            return Ok(());
        };
        ensure!(!task.is_finished(), "admitted request {id} ended early");
        if self.fixture.upstreams.holds(id) && self.scenario.random.random() {
            self.note(format_args!("request {id} completes"));
            self.fixture.upstreams.release(id);
            let response = task.await?;
            ensure!(
                response == Response::Status(200),
                "admitted request {id} failed: response {response:?}"
            );
        } else {
            self.note(format_args!("request {id} is cancelled"));
            task.abort();
        }
        tokio::time::sleep(SETTLE_TIME).await;
        Ok(())
    }

    fn note(&self, message: impl std::fmt::Display) {
        self.scenario.record.note(&self.scenario.name, message);
    }
}

/// Runs one scenario. Returns the number of rejections by its breaker.
pub async fn run(mut scenario: Scenario, case: Case) -> anyhow::Result<Counts> {
    let breaker = case.breaker;
    let random = &mut scenario.random;
    let (limit, background_requests) = match breaker {
        Breaker::RetryBudget => {
            let percent = 25 * random.random_range(1..=2);
            let minimum = random.random_range(1..=3);
            (
                Limit::Budget { percent, minimum },
                random.random_range(0..=8),
            )
        }
        // Use limits from two upwards, so that a planted limit that is lower by one still allows a connection.
        _ => (Limit::Fixed(random.random_range(2..=6)), 0),
    };

    // Each pair of worker and host has its own connection pool, and an empty pool may exceed a connection limit. The
    // scenarios that depend on such a limit therefore use a single pool.
    let (hosts, workers, http2) = match breaker {
        Breaker::Connections | Breaker::HostConnections | Breaker::PendingRequests => (1, 1, false),
        Breaker::TcpHostConnections => (1, 2, false),
        // Round robin sends every request to a new host, so that each active request has its own pool.
        Breaker::ConnectionPools => {
            let max_requests = 2 * MAX_FILL_REQUESTS + RANDOM_ACTIONS;
            (max_requests as usize, 1, random.random())
        }
        Breaker::TcpConnections => (3, 2, false),
        Breaker::Requests | Breaker::Retries | Breaker::RetryBudget => (3, 2, random.random()),
    };

    let mut cluster = fixture::cluster(http2);
    cluster.thresholds = thresholds(case, limit, scenario.bug);
    let retry_policy = RetryPolicy {
        retry_on: RetryOn::parse_http("5xx"),
        ..RetryPolicy::default()
    };
    let filter = match breaker.is_tcp() {
        true => fixture::tcp_filter(),
        false => fixture::http_filter(|route| {
            route.timeout = Some(Duration::ZERO);
            route.priority = case.priority;
            route.retry_policy = breaker.limits_retries().then(|| Arc::new(retry_policy));
        })?,
    };

    let mut driver = Driver {
        fixture: Fixture::start(&mut scenario, filter, cluster, hosts, workers).await?,
        scenario,
        breaker,
        last_id: 0,
        outstanding: BTreeMap::new(),
        background_requests,
        decisions: Vec::new(),
    };
    driver.note(format_args!("HTTP/2 {http2}, {limit:?}"));
    driver.run().await?;
    let rejections = circuit_breaker::check(limit, &driver.decisions)?;
    Ok(vec![(case.breaker_name, rejections)])
}
