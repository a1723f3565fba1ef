//! Tests of circuit breakers and connection pool admission.

use std::sync::Arc;

use proptest::prelude::*;
use trireme_proxy_core::Nanos;
use trireme_proxy_core::circuit_breaker::{CircuitBreaker, Permit, Resource};
use trireme_proxy_core::config::{Cluster, Priority, RetryBudget, Threshold, Thresholds};
use trireme_proxy_core::upstream::{Admission, ClusterState, PoolView, admit};

use crate::fixtures::cluster;

fn breaker(threshold: Threshold) -> CircuitBreaker {
    CircuitBreaker::new(
        Thresholds {
            default: threshold,
            ..Thresholds::default()
        },
        Arc::default(),
    )
}

const RESOURCES: [Resource; 4] = [
    Resource::Connections,
    Resource::Pending,
    Resource::Requests,
    Resource::Retries,
];

proptest! {
    /// Limits are never exceeded, and every permit is released.
    #[test]
    fn limits_are_never_exceeded(
        max in 0u32..6,
        steps in prop::collection::vec((0usize..4, any::<bool>(), any::<prop::sample::Index>()), 1..200),
    ) {
        let breaker = breaker(Threshold {
            max_connections: max,
            max_pending_requests: max,
            max_requests: max,
            max_retries: max,
            ..Threshold::default()
        });
        let mut held: Vec<Permit> = Vec::new();
        for (resource, take, index) in steps {
            let resource = RESOURCES[resource];
            if take {
                let before = breaker.current(Priority::Default, resource);
                let token = breaker.try_acquire(Priority::Default, resource);
                prop_assert_eq!(token.is_some(), before < max);
                held.extend(token);
            } else if !held.is_empty() {
                let at = index.index(held.len());
                let token = held.swap_remove(at);
                if token.resource() == Resource::Pending { token.cancel() } else { drop(token) }
            }
            for resource in RESOURCES {
                prop_assert!(breaker.current(Priority::Default, resource) <= max);
            }
        }

        drop(held);
        for resource in RESOURCES {
            prop_assert_eq!(breaker.current(Priority::Default, resource), 0);
        }
    }

    /// Retries are admitted up to the larger of the budget percentage and the minimum concurrency.
    #[test]
    fn retry_budget_is_enforced(percent in 0f64..100.0, minimum in 0u32..5, requests in 0u32..50, pending in 0u32..50) {
        let breaker = breaker(Threshold {
            retry_budget: Some(RetryBudget { percent, min_retry_concurrency: minimum }),
            ..Threshold::default()
        });
        let _requests: Vec<_> = (0..requests)
            .filter_map(|_| breaker.try_acquire(Priority::Default, Resource::Requests))
            .collect();
        let _pending: Vec<_> = (0..pending)
            .filter_map(|_| breaker.try_acquire(Priority::Default, Resource::Pending))
            .collect();
        let retries: Vec<_> =
            std::iter::from_fn(|| breaker.try_acquire(Priority::Default, Resource::Retries)).collect();
        let share = (percent / 100.0 * f64::from(requests + pending)) as usize;
        prop_assert_eq!(retries.len(), share.max(minimum as usize));
    }
}

fn state(threshold: Threshold) -> ClusterState {
    let config = Cluster {
        thresholds: Thresholds {
            default: threshold,
            ..Thresholds::default()
        },
        ..cluster("c", 1)
    };
    let endpoints = config.endpoints.clone();
    ClusterState::new(Arc::new(config), endpoints, None, Nanos::ZERO)
}

/// Reproduces the "Circuit Breaking" task in Istio's documentation: with limits of one connection and one pending
/// request, the third concurrent request is rejected.
#[test]
fn third_request_overflows_one_connection_and_one_pending() {
    let cluster = state(Threshold {
        max_connections: 1,
        max_pending_requests: 1,
        ..Threshold::default()
    });
    let host = cluster
        .members
        .iter()
        .next()
        .expect("cluster should have a host")
        .clone();
    let mut pool = PoolView::default();
    let Admission::Wait(first, Some(connection)) = admit(&cluster, &host, Priority::Default, pool)
    else {
        panic!("the first request should be queued and open a connection");
    };

    // Once the connection is established, the first request uses it. The second request is queued without opening
    // another connection.
    drop(first);
    pool.connections = 1;
    let Admission::Wait(second, None) = admit(&cluster, &host, Priority::Default, pool) else {
        panic!("the second request should be queued without opening a connection");
    };
    pool.pending = 1;
    assert!(matches!(
        admit(&cluster, &host, Priority::Default, pool),
        Admission::Overflow
    ));

    let stats: std::collections::BTreeMap<_, _> = cluster.stats.iter().collect();
    assert_eq!(stats["upstream_rq_pending_overflow"], 1);
    assert_eq!(stats["upstream_cx_overflow"], 1);
    second.cancel(&cluster);
    drop(connection);
    for resource in RESOURCES {
        assert_eq!(cluster.breaker.current(Priority::Default, resource), 0);
    }
}

/// A connection pool that has no connections may open one connection even if that exceeds `max_connections`. It may not
/// open a second one.
#[test]
fn pool_without_connections_may_exceed_limit() {
    let cluster = state(Threshold {
        max_connections: 0,
        ..Threshold::default()
    });
    let host = cluster
        .members
        .iter()
        .next()
        .expect("cluster should have a host")
        .clone();
    let mut pool = PoolView::default();
    let Admission::Wait(_first, Some(_connection)) =
        admit(&cluster, &host, Priority::Default, pool)
    else {
        panic!("the first request should open a connection");
    };
    pool = PoolView {
        connecting_capacity: 1,
        pending: 1,
        connections: 1,
        ..pool
    };
    assert!(matches!(
        admit(&cluster, &host, Priority::Default, pool),
        Admission::Wait(_, None)
    ));
}
