//! The parameters of a proxy simulation. They are derived from the random seed at the start of the run.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use trireme_check::traffic::{Bounds, BreakerCounts};
use trireme_proxy_xds::NodeType;
use trireme_raft::Timing;

use super::topology::CLUSTERS;
use crate::disk::DiskProfile;
use crate::sim::Sim;

pub const ROUTE_TIMEOUT_MS: u64 = 1_000;
pub const PER_TRY_TIMEOUT_MS: u64 = 300;
pub const CONNECT_TIMEOUT_MS: u64 = 200;
/// Number of control plane servers.
pub const SERVERS: u64 = 3;
/// Maximum delay of an outlier detection sweep. A sweep can be late because it does not run until the proxy checks the
/// clock and finds that the sweep is due.
const SWEEP_LATE_MS: u64 = 3;

/// The load balancing policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancing {
    RoundRobin,
    LeastRequest,
    Random,
    RingHash,
    Maglev,
}

/// A retry budget: the share of active requests that may be retries, with a minimum concurrency.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub percent: u32,
    pub min_concurrency: u32,
}

/// Circuit breaker limits of a cluster at one proxy.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub connections: u32,
    pub pending: u32,
    pub requests: u32,
    pub retries: u32,
    pub budget: Option<Budget>,
}

/// Outlier detection settings.
#[derive(Clone, Copy, Debug)]
pub struct Outlier {
    pub consecutive_5xx: u32,
    pub interval_ms: u64,
    pub base_ms: u64,
    pub max_percent: u32,
}

/// All parameters of a proxy simulation that are derived from the random seed at the start of the run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The xDS node type of each simulated proxy: a sidecar or a gateway (router).
    pub roles: Vec<NodeType>,
    /// Number of workers per proxy.
    pub workers: usize,
    pub disk: DiskProfile,
    pub timing: Timing,
    /// How long overwritten revisions remain readable on the control plane servers.
    pub history: Duration,
    pub upstreams: usize,
    /// Number of clients per proxy.
    pub clients: u64,
    /// Number of clients per proxy that use HTTP/2.
    pub clients_http2: u64,
    /// Whether the proxies use HTTP/2 to reach the upstreams. The first element is for the Service named `main`, and
    /// the second is for the Service named `switch`.
    pub upstream_http2: [bool; 2],
    pub think_ms: u64,
    pub latency_ms: u64,
    pub fault_ms: u64,
    pub pause_ms: u64,
    pub balancing: Balancing,
    pub outlier: Outlier,
    pub limits: Limits,
    pub panic_percent: u32,
    pub retries: u32,
}

impl Plan {
    pub fn choose(random: &mut ChaCha8Rng) -> Plan {
        let tight = random.random_bool(0.6);
        let budget = random.random_bool(0.5).then(|| Budget {
            percent: if random.random_bool(0.5) { 0 } else { 20 },
            min_concurrency: random.random_range(1..=2),
        });
        let mut limit = |tight_range: std::ops::RangeInclusive<u32>| match tight {
            true => random.random_range(tight_range),
            false => 1024,
        };
        let limits = Limits {
            connections: limit(1..=4),
            pending: limit(4..=16),
            requests: limit(8..=32),
            retries: random.random_range(1..=3),
            budget,
        };

        let clients = random.random_range(6..=12);
        let role = |random: &mut ChaCha8Rng| match random.random_bool(0.7) {
            true => NodeType::Sidecar,
            false => NodeType::Router,
        };
        let proxies = random.random_range(1..=2);
        let sync_min_us = random.random_range(200..=1_000);
        Plan {
            roles: (0..proxies).map(|_| role(random)).collect(),
            workers: random.random_range(1..=2),
            disk: DiskProfile {
                sync_min_us,
                sync_max_us: sync_min_us + random.random_range(200..=3_000),
                reports_size: false,
            },
            timing: Timing {
                // Retain few entries, so that a briefly unavailable follower often needs a snapshot.
                snapshot_entries: random.random_range(40..=400),
                keep_entries: random.random_range(5..=60),
                ..Timing::simulated()
            },
            history: Duration::from_millis(random.random_range(1_000..=10_000)),
            upstreams: random.random_range(6..=7),
            clients,
            clients_http2: match random.random_bool(0.5) {
                true => random.random_range(0..=clients),
                false => 0,
            },
            upstream_http2: [random.random_bool(0.3), random.random_bool(0.3)],
            think_ms: random.random_range(15..=60),
            latency_ms: random.random_range(1..=5),
            fault_ms: 12_000,
            pause_ms: random.random_range(200..=900),
            balancing: [
                Balancing::RoundRobin,
                Balancing::LeastRequest,
                Balancing::Random,
                Balancing::RingHash,
                Balancing::Maglev,
            ][random.random_range(0..5)],
            outlier: Outlier {
                consecutive_5xx: random.random_range(1..=4),
                interval_ms: random.random_range(300..=800),
                base_ms: random.random_range(500..=1_000),
                max_percent: [20, 34, 50, 100][random.random_range(0..4)],
            },
            limits,
            panic_percent: [0, 30, 50][random.random_range(0..3)],
            retries: random.random_range(0..=3),
        }
    }

    /// Returns a simulator without hosts.
    pub fn new_sim(&self, random: &mut ChaCha8Rng) -> Sim {
        Sim::new(random.random(), Duration::from_millis(self.latency_ms))
    }

    pub fn proxies(&self) -> u64 {
        self.roles.len() as u64
    }

    /// Returns the maximum transit time of a message without faults: the link latency plus two simulation steps, one to
    /// send the message and one to read it.
    pub fn transit_ms(&self) -> u64 {
        self.latency_ms + 2
    }

    /// Returns how long outlier detection may keep a host ejected after all injected faults have ended. The n-th
    /// consecutive ejection lasts n times the base ejection time. The duration of the fault phase limits how large n
    /// can get.
    pub fn max_ejection_ms(&self) -> u64 {
        let base_ms = self.outlier.base_ms;
        let mut times = 1;
        while base_ms * times * (times - 1) / 2 <= self.fault_ms + ROUTE_TIMEOUT_MS {
            times += 1;
        }
        base_ms * times + self.outlier.interval_ms
    }

    pub fn bounds(&self) -> BTreeMap<String, Bounds> {
        let limits = &self.limits;
        let bounds = Bounds {
            wait_ms: ROUTE_TIMEOUT_MS,
            sweep_ms: self.outlier.interval_ms + SWEEP_LATE_MS,
            max_ejection_percent: u64::from(self.outlier.max_percent),
            panic_percent: u64::from(self.panic_percent),
            limits: BreakerCounts {
                connections: limits.connections,
                pending: limits.pending,
                requests: limits.requests,
                retries: limits
                    .budget
                    .map_or(limits.retries, |budget| budget.min_concurrency),
            },
            retry_budget_percent: limits.budget.map_or(0, |budget| u64::from(budget.percent)),
            retries_per_request: self.retries,
        };
        CLUSTERS
            .map(|name| (name.to_owned(), bounds.clone()))
            .into()
    }
}
