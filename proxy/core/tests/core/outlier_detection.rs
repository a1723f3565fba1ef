//! Tests of the individual outlier detection rules, and property tests of its invariants.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use trireme_proxy_core::Nanos;
use trireme_proxy_core::config::{Cluster, OutlierDetection};
use trireme_proxy_core::outlier_detection::{EjectionEvent, Outcome, Reason};
use trireme_proxy_core::upstream::{ClusterState, Host};

use crate::fixtures::{cluster, endpoints, rng};

fn state(hosts: u8, outlier: OutlierDetection) -> ClusterState {
    let config = Cluster {
        outlier: Some(outlier),
        ..cluster("c", hosts)
    };
    let endpoints = config.endpoints.clone();
    ClusterState::new(Arc::new(config), endpoints, None, Nanos::ZERO)
}

fn hosts(cluster: &ClusterState) -> Vec<Arc<Host>> {
    cluster.members.iter().cloned().collect()
}

fn fail(cluster: &ClusterState, host: &Arc<Host>, times: u32, now: Nanos) -> Option<EjectionEvent> {
    let mut change = None;
    for _ in 0..times {
        change = cluster.report(host, Outcome::Status(500), now, &mut rng(0));
    }
    change
}

fn sweep(cluster: &ClusterState, now: Nanos) -> Vec<EjectionEvent> {
    cluster
        .detector()
        .expect("outlier detection should be enabled")
        .sweep(now, &mut rng(0))
}

#[test]
fn the_fifth_consecutive_error_ejects_at_once() {
    let cluster = state(
        10,
        OutlierDetection {
            max_ejection_percent: 100,
            ..OutlierDetection::default()
        },
    );
    let host = hosts(&cluster)[0].clone();
    assert!(fail(&cluster, &host, 4, Nanos::ZERO).is_none());
    cluster.report(&host, Outcome::Status(200), Nanos::ZERO, &mut rng(0));
    assert!(fail(&cluster, &host, 4, Nanos::ZERO).is_none());
    assert!(matches!(
        fail(&cluster, &host, 1, Nanos::ZERO),
        Some(EjectionEvent::Ejected {
            reason: Reason::Consecutive5xx,
            ..
        })
    ));
    assert!(host.is_ejected());
}

/// With the default `max_ejection_percent` of 10, a cluster with fewer than ten hosts never ejects a host, because one
/// host would be more than 10% of the cluster.
#[test]
fn few_hosts_never_eject_by_default() {
    for (count, ejects) in [(1, false), (9, false), (10, true), (19, true)] {
        let cluster = state(count, OutlierDetection::default());
        let first = hosts(&cluster)[0].clone();
        assert_eq!(
            fail(&cluster, &first, 5, Nanos::ZERO).is_some(),
            ejects,
            "{count} hosts"
        );
        let second = hosts(&cluster).get(1).cloned();
        if let Some(second) = second {
            assert!(
                fail(&cluster, &second, 5, Nanos::ZERO).is_none(),
                "{count} hosts"
            );
        }
    }
    let cluster = state(
        3,
        OutlierDetection {
            always_eject_one_host: true,
            ..OutlierDetection::default()
        },
    );
    let all = hosts(&cluster);
    assert!(fail(&cluster, &all[0], 5, Nanos::ZERO).is_some());
    assert!(fail(&cluster, &all[1], 5, Nanos::ZERO).is_none());
}

#[test]
fn ejection_time_grows_and_decays() {
    let cluster = state(
        2,
        OutlierDetection {
            max_ejection_percent: 100,
            max_ejection_time: Duration::from_secs(70),
            ..OutlierDetection::default()
        },
    );
    let host = hosts(&cluster)[0].clone();
    let mut now = Nanos::ZERO;
    let mut expect_ejection_for = |expected_secs: u64| {
        assert!(fail(&cluster, &host, 5, now).is_some());
        let ejected_at = now;
        let mut guard = 0;
        while host.is_ejected() {
            now = cluster
                .detector()
                .expect("outlier detection should be enabled")
                .next_sweep();
            sweep(&cluster, now);
            guard += 1;
            assert!(guard < 100);
        }
        assert_eq!(now.since(ejected_at), Duration::from_secs(expected_secs));
    };

    // Each ejection here starts at the time of a periodic outlier check (sweep), so it lasts a whole number of sweep
    // intervals. Successive ejections last 30 s, 60 s and then the maximum of 70 s.
    expect_ejection_for(30);
    expect_ejection_for(60);
    expect_ejection_for(70);
    expect_ejection_for(70);

    // Starting one interval after the un-ejection, each sweep decrements the ejection time multiplier.
    for _ in 0..3 {
        now = cluster
            .detector()
            .expect("outlier detection should be enabled")
            .next_sweep();
        sweep(&cluster, now);
    }

    assert!(fail(&cluster, &host, 5, now).is_some());
    assert_eq!(
        host.monitor
            .ejection_expiry(
                cluster
                    .detector()
                    .expect("outlier detection should be enabled")
                    .config()
            )
            .since(now),
        Duration::from_secs(60)
    );
}

#[test]
fn max_ejection_time_caps_ejection() {
    let config = OutlierDetection {
        max_ejection_percent: 100,
        base_ejection_time: Duration::from_secs(30),
        max_ejection_time: Duration::from_secs(30),
        max_ejection_time_jitter: Duration::from_secs(4),
        ..OutlierDetection::default()
    };
    let cluster = state(2, config);
    let host = hosts(&cluster)[0].clone();
    assert!(fail(&cluster, &host, 5, Nanos::ZERO).is_some());
    let due = host.monitor.ejection_expiry(&config);
    assert!((Nanos::from_secs(30)..=Nanos::from_secs(34)).contains(&due));
    sweep(&cluster, Nanos::from_secs(29));
    assert!(host.is_ejected());
    sweep(&cluster, Nanos::from_secs(45));
    assert!(!host.is_ejected());
}

#[test]
fn gateway_and_local_failures_are_counted_separately() {
    let config = OutlierDetection {
        max_ejection_percent: 100,
        consecutive_5xx: 0,
        consecutive_gateway_failure: 3,
        enforcing_consecutive_gateway_failure: 100,
        split_external_local_origin_errors: true,
        consecutive_local_origin_failure: 2,
        ..OutlierDetection::default()
    };
    let cluster = state(3, config);
    let all = hosts(&cluster);
    let report =
        |host: &Arc<Host>, outcome| cluster.report(host, outcome, Nanos::ZERO, &mut rng(0));

    // The 500 response between the gateway failures resets the count of consecutive gateway failures.
    for status in [503, 503, 500, 502, 504] {
        assert!(report(&all[0], Outcome::Status(status)).is_none());
    }
    assert!(matches!(
        report(&all[0], Outcome::Status(503)),
        Some(EjectionEvent::Ejected {
            reason: Reason::ConsecutiveGatewayFailure,
            ..
        })
    ));
    assert!(report(&all[1], Outcome::ConnectFailed).is_none());
    assert!(report(&all[1], Outcome::Connected).is_none());
    assert!(report(&all[1], Outcome::ConnectFailed).is_none());
    assert!(matches!(
        report(&all[1], Outcome::Timeout(None)),
        Some(EjectionEvent::Ejected {
            reason: Reason::ConsecutiveLocalOriginFailure,
            ..
        })
    ));
}

/// Uses the example from Envoy's source code: hosts with success rates of 50%, 100%, 100%, 100% and 100% give an
/// ejection threshold of 52%, so the first host is an outlier.
#[test]
fn success_rates_find_the_outlier() {
    let cluster = state(
        5,
        OutlierDetection {
            max_ejection_percent: 100,
            consecutive_5xx: 0,
            ..OutlierDetection::default()
        },
    );
    let all = hosts(&cluster);
    for (index, host) in all.iter().enumerate() {
        for request in 0..100 {
            let status = if index == 0 && request % 2 == 0 {
                500
            } else {
                200
            };
            cluster.report(host, Outcome::Status(status), Nanos::ZERO, &mut rng(0));
        }
    }
    let changes = sweep(&cluster, Nanos::from_secs(10));
    assert!(matches!(
        changes.as_slice(),
        [EjectionEvent::Ejected {
            reason: Reason::SuccessRate,
            ..
        }]
    ));
    assert!(all[0].is_ejected());
}

#[test]
fn failure_percentages_need_volume() {
    let config = OutlierDetection {
        max_ejection_percent: 100,
        consecutive_5xx: 0,
        enforcing_success_rate: 0,
        enforcing_failure_percentage: 100,
        ..OutlierDetection::default()
    };
    for (requests, ejected) in [(49, 0), (50, 5)] {
        let cluster = state(5, config);
        for host in hosts(&cluster) {
            for request in 0..requests {
                let status = if request % 10 == 0 { 200 } else { 500 };
                cluster.report(&host, Outcome::Status(status), Nanos::ZERO, &mut rng(0));
            }
        }
        sweep(&cluster, Nanos::from_secs(10));
        assert_eq!(
            cluster
                .detector()
                .expect("outlier detection should be enabled")
                .ejected(),
            ejected
        );
    }
}

#[test]
fn removed_host_loses_its_ejection_state() {
    let before = state(
        10,
        OutlierDetection {
            max_ejection_percent: 10,
            ..OutlierDetection::default()
        },
    );
    let host = hosts(&before)[9].clone();
    assert!(fail(&before, &host, 5, Nanos::ZERO).is_some());

    let nine = Arc::new(endpoints("c", &[1; 9]));
    let without = ClusterState::new(
        before.config.clone(),
        Some(nine),
        Some(&before),
        Nanos::ZERO,
    );
    assert_eq!(
        without
            .detector()
            .expect("outlier detection should be enabled")
            .ejected(),
        0
    );
    assert!(host.is_removed());

    let ten = Arc::new(endpoints("c", &[1; 10]));
    let readded = ClusterState::new(
        before.config.clone(),
        Some(ten),
        Some(&without),
        Nanos::ZERO,
    );
    assert!(!hosts(&readded)[9].is_ejected());
    // Failures that are reported for a host after it was removed from the cluster do not cause an ejection.
    assert!(fail(&readded, &host, 20, Nanos::ZERO).is_none());
}

#[derive(Clone, Debug)]
enum Step {
    Fail(usize, u16),
    Succeed(usize),
    Sweep(u64),
    Resize(u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (any::<usize>(), 500u16..505).prop_map(|(host, status)| Step::Fail(host, status)),
        1 => any::<usize>().prop_map(Step::Succeed),
        2 => (1u64..40).prop_map(Step::Sweep),
        1 => (1u8..30).prop_map(Step::Resize),
    ]
}

proptest! {
    /// After any ejection, the share of ejected hosts is at most `max_ejection_percent`. A host is un-ejected by the
    /// first periodic outlier check (sweep) after its ejection expires, and at no other time.
    #[test]
    fn ejections_stay_within_bounds(
        count in 1u8..30,
        cap in 0u32..=100,
        enforcing in prop::sample::select(vec![0u32, 50, 100]),
        jitter in 0u64..5,
        steps in prop::collection::vec(step(), 1..300),
        seed: u64,
    ) {
        let config = OutlierDetection {
            consecutive_5xx: 2,
            enforcing_consecutive_5xx: enforcing,
            max_ejection_percent: cap,
            max_ejection_time_jitter: Duration::from_secs(jitter),
            base_ejection_time: Duration::from_secs(15),
            ..OutlierDetection::default()
        };
        let mut rng = rng(seed);
        let mut cluster = state(count, config);
        let mut now = Nanos::ZERO;
        for step in steps {
            let all = hosts(&cluster);
            match step {
                Step::Fail(host, status) => {
                    let host = &all[host % all.len()];
                    let before: Vec<bool> = all.iter().map(|host| host.is_ejected()).collect();
                    if let Some(EjectionEvent::Ejected { .. }) =
                        cluster.report(host, Outcome::Status(status), now, &mut rng)
                    {
                        let ejected = all.iter().filter(|host| host.is_ejected()).count();
                        prop_assert!(100 * ejected <= cap as usize * all.len());
                    }
                    for (host, was) in all.iter().zip(before) {
                        prop_assert!(!was || host.is_ejected(), "a host was un-ejected between sweeps");
                    }
                }
                Step::Succeed(host) => {
                    let host = &all[host % all.len()];
                    let was = host.is_ejected();
                    cluster.report(host, Outcome::Status(200), now, &mut rng);
                    prop_assert_eq!(was, host.is_ejected());
                }
                Step::Sweep(secs) => {
                    now = now.after(Duration::from_secs(secs));
                    let detector = cluster.detector().expect("outlier detection should be enabled");
                    let due = detector.next_sweep() <= now;
                    let out: Vec<_> = all
                        .iter()
                        .filter(|host| host.is_ejected())
                        .map(|host| (host.clone(), host.monitor.ejection_expiry(&config)))
                        .collect();
                    detector.sweep(now, &mut rng);
                    for (host, back) in out {
                        prop_assert_eq!(!host.is_ejected(), due && back <= now);
                    }
                }
                Step::Resize(count) => {
                    let next = Arc::new(endpoints("c", &vec![1; usize::from(count)]));
                    cluster = ClusterState::new(
                        cluster.config.clone(), Some(next), Some(&cluster), now);
                    let ejected = hosts(&cluster).iter().filter(|host| host.is_ejected()).count();
                    prop_assert_eq!(cluster.detector().expect("outlier detection should be enabled").ejected() as usize, ejected);
                }
            }
        }
    }
}
