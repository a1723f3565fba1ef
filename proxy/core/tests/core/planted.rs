//! Checks that the property tests can detect each deliberately planted bug. With a bug enabled, a property that
//! normally holds must be violated within a fixed number of random seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::Nanos;
use trireme_proxy_core::circuit_breaker::{CircuitBreaker, Resource};
use trireme_proxy_core::config::{
    Cluster, OutlierDetection, Priority, RetryBudget, Threshold, Thresholds, Update,
};
use trireme_proxy_core::outlier_detection::Outcome;
use trireme_proxy_core::planted::{ALL, Bug, set};
use trireme_proxy_core::upstream::{ClusterState, LiveConfig};

use crate::fixtures::{catch_all_host, cluster, forward, rng, route, routes, snapshot};
use crate::properties::{Parameters, random_event};

fn setting() -> Parameters {
    Parameters {
        hosts: 4,
        connections: 2,
        pending: 3,
        requests: 5,
        retries: 2,
        budget: None,
        num_retries: 2,
        faults: 5,
    }
}

/// Runs 400 random events through the simulated proxy, and returns true if no invariant check panics.
fn driver_invariants_hold(seed: u64) -> bool {
    catch_unwind(AssertUnwindSafe(|| {
        let setting = setting();
        let mut driver = setting.driver(seed);
        for _ in 0..400 {
            random_event(&mut driver, &setting);
        }
        driver.close();
    }))
    .is_ok()
}

fn cluster_with_detection(hosts: u8) -> ClusterState {
    let config = Cluster {
        outlier: Some(OutlierDetection {
            consecutive_5xx: 1,
            max_ejection_percent: 40,
            base_ejection_time: Duration::from_secs(1),
            ..OutlierDetection::default()
        }),
        ..cluster("c", hosts)
    };
    let endpoints = config.endpoints.clone();
    ClusterState::new(Arc::new(config), endpoints, None, Nanos::ZERO)
}

/// Returns true if ejections stay within the cap when all hosts fail.
fn ejections_are_capped(_seed: u64) -> bool {
    let cluster = cluster_with_detection(10);
    for host in cluster.members.iter() {
        cluster.report(host, Outcome::Status(500), Nanos::ZERO, &mut rng(0));
    }
    cluster
        .detector()
        .expect("outlier detection should be enabled")
        .ejected()
        <= 4
}

/// Returns true if a host stays ejected until a sweep.
fn unejection_waits_for_sweep(_seed: u64) -> bool {
    let cluster = cluster_with_detection(10);
    let host = cluster
        .members
        .iter()
        .next()
        .expect("cluster should have a host");
    cluster.report(host, Outcome::Status(500), Nanos::ZERO, &mut rng(0));
    cluster.report(host, Outcome::Status(200), Nanos::from_secs(5), &mut rng(0));
    host.is_ejected()
}

/// Returns true if retries stay within the budget.
fn retries_stay_within_budget(_seed: u64) -> bool {
    let thresholds = Thresholds {
        default: Threshold {
            retry_budget: Some(RetryBudget {
                percent: 20.0,
                min_retry_concurrency: 3,
            }),
            ..Threshold::default()
        },
        ..Thresholds::default()
    };
    let breaker = CircuitBreaker::new(thresholds, Arc::default());
    let retries: Vec<_> =
        std::iter::from_fn(|| breaker.try_acquire(Priority::Default, Resource::Retries))
            .take(10)
            .collect();
    retries.len() <= 3
}

/// Returns true if a route and the new cluster that it refers to take effect together.
fn update_is_atomic(_seed: u64) -> bool {
    let to = |name: &str| {
        routes(vec![catch_all_host(vec![route(
            "/",
            trireme_proxy_core::config::RouteAction::Forward(Box::new(forward(name))),
        )])])
    };
    let live = LiveConfig::new(snapshot(vec![cluster("v1", 1)], to("v1")), Nanos::ZERO);
    let update = Update {
        routes: vec![(Arc::from("routes"), Some(Arc::new(to("v2"))))],
        clusters: vec![(Arc::from("v2"), Some(Arc::new(cluster("v2", 1))))],
        ..Update::default()
    };
    let next = live.update(live.snapshot().with(&update), Nanos::ZERO);
    next.cluster("v2", Nanos::ZERO).is_some()
}

/// Number of random seeds to try for each deliberately planted bug. At least one seed must expose the bug.
const SEEDS: u64 = 40;

#[test]
fn every_planted_bug_is_found() {
    let searches: [(Bug, fn(u64) -> bool); 9] = [
        (Bug::EjectionCapOffByOne, ejections_are_capped),
        (Bug::UnejectBetweenSweeps, unejection_waits_for_sweep),
        (Bug::LeakedPendingSlot, driver_invariants_hold),
        (Bug::RetrySameHost, driver_invariants_hold),
        (Bug::StaleEndpointAfterDrain, driver_invariants_hold),
        (Bug::PanicMiscount, driver_invariants_hold),
        (Bug::HalfOpenStampede, driver_invariants_hold),
        (Bug::BudgetOverflow, retries_stay_within_budget),
        (Bug::NonAtomicSubsetSwitch, update_is_atomic),
    ];

    // Detecting these bugs requires TLS and control plane servers, so the simulator covers them instead of this test.
    let simulator_only = [
        Bug::AnyServerIdentity,
        Bug::NoRenewal,
        Bug::PlaintextAccepted,
    ];
    assert_eq!(searches.len() + simulator_only.len(), ALL.len());
    for (bug, holds) in searches {
        assert!(
            (0..5).all(holds),
            "{bug:?}: the property fails although the bug is disabled"
        );
        set(bug, true);
        let seed = (0..SEEDS).find(|seed| !holds(*seed));
        set(bug, false);
        println!("{bug:?}: {seed:?}");
        assert!(seed.is_some(), "the planted bug {bug:?} was not detected");
    }
}
