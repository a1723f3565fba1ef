//! Tests of the proxy traffic checkers.

use super::*;

fn bounds() -> BTreeMap<String, Bounds> {
    let bounds = Bounds {
        wait_ms: 1000,
        sweep_ms: 10,
        max_ejection_percent: 50,
        panic_percent: 50,
        limits: BreakerCounts {
            connections: 2,
            pending: 3,
            requests: 5,
            retries: 1,
        },
        retry_budget_percent: 0,
        retries_per_request: 2,
    };
    BTreeMap::from([("c".to_owned(), bounds)])
}

/// Builds a sample of a proxy's state for a test. Each letter in `hosts` is one upstream host, and a capital letter
/// means that the host is ejected.
fn sample(at_ms: u64, hosts: &str, next_sweep_ns: u64) -> Sample {
    let host = |name: char| Host {
        name: name.to_ascii_lowercase().to_string(),
        ejected: name.is_ascii_uppercase(),
        due_ms: u64::MAX / 2,
    };
    Sample {
        at_ms,
        proxy: 1,
        instance: 1,
        cluster: "c".into(),
        configuration: 0,
        hosts: hosts.chars().map(host).collect(),
        next_sweep_ns,
        counts: BreakerCounts::default(),
        waiting: 0,
        pools: 0,
        dangling: None,
    }
}

pub(crate) fn arrival(at_ms: u64, request: u64, attempt: u32, host: &str) -> Arrival {
    Arrival {
        at_ms,
        proxy: 1,
        cluster: "c".into(),
        route: "r".into(),
        request,
        attempt,
        host: host.into(),
        truncated: false,
        transit_ms: 100,
        configuration: None,
    }
}

pub(crate) fn request(id: u64, ending: RequestOutcome) -> Request {
    Request {
        id,
        proxy: 1,
        cluster: "c".into(),
        began_ms: 500,
        ended_ms: 600,
        outcome: ending,
        configuration: None,
    }
}

fn violations(
    samples: Vec<Sample>,
    arrivals: Vec<Arrival>,
    requests: Vec<Request>,
) -> Vec<Violation> {
    let traffic = Traffic {
        requests,
        arrivals,
        samples,
        ..Traffic::default()
    };
    check(&traffic, &bounds())
}

#[test]
fn each_request_gets_one_response() {
    let response = || RequestOutcome::Responded {
        status: 503,
        body: String::new(),
    };
    assert_eq!(violations(vec![], vec![], vec![request(1, response())]), []);
    for ending in [
        RequestOutcome::Closed,
        RequestOutcome::TimedOut,
        RequestOutcome::Surplus,
        RequestOutcome::Truncated,
    ] {
        let requests = vec![request(1, response()), request(2, ending.clone())];
        assert_eq!(
            violations(vec![], vec![], requests),
            [Violation::NotOneResponse { id: 2, ending }]
        );
    }

    let cut = Arrival {
        truncated: true,
        ..arrival(550, 2, 1, "a")
    };
    assert_eq!(
        violations(
            vec![],
            vec![cut],
            vec![request(2, RequestOutcome::Truncated)]
        ),
        []
    );
}

#[test]
fn ejected_hosts_receive_only_earlier_or_panic_mode_requests() {
    let samples = || vec![sample(0, "abc", 1), sample(1000, "Abc", 1)];
    assert_eq!(
        violations(samples(), vec![arrival(1050, 1, 1, "a")], vec![]),
        []
    );
    assert!(matches!(
        violations(samples(), vec![arrival(1200, 1, 1, "a")], vec![])[..],
        [Violation::SentToEjectedHost { since_ms: 1000, .. }]
    ));
    assert_eq!(
        violations(samples(), vec![arrival(1200, 1, 1, "b")], vec![]),
        []
    );
    let panic = vec![sample(0, "AbC", 1)];
    assert_eq!(
        violations(panic, vec![arrival(1200, 1, 1, "a")], vec![]),
        []
    );
}

#[test]
fn removed_hosts_receive_no_requests() {
    let samples = || vec![sample(0, "abc", 1), sample(1000, "bc", 1)];
    assert_eq!(
        violations(samples(), vec![arrival(1101, 1, 1, "a")], vec![]),
        []
    );
    assert!(matches!(
        violations(samples(), vec![arrival(1102, 1, 1, "a")], vec![])[..],
        [Violation::SentToRemovedHost { .. }]
    ));
}

#[test]
fn pending_requests_extend_the_selection_window() {
    let waiting = |at_ms: u64, hosts: &str, waiting: u32| Sample {
        waiting,
        ..sample(at_ms, hosts, 1)
    };
    let samples = |before: u32| {
        vec![
            waiting(0, "abc", before),
            waiting(900, "abc", 1),
            waiting(1000, "bc", 1),
            waiting(1300, "bc", 0),
        ]
    };

    // Host `a` was removed at 1000 ms, but a request had been pending since before then and until 1300 ms. That request
    // may still arrive at `a` up to one network transit time later.
    assert_eq!(
        violations(samples(0), vec![arrival(1399, 1, 1, "a")], vec![]),
        []
    );
    assert!(matches!(
        violations(samples(0), vec![arrival(1400, 1, 1, "a")], vec![])[..],
        [Violation::SentToRemovedHost { .. }]
    ));

    // Even if the samples always show pending requests, one request can wait for at most `wait_ms`. A later arrival at
    // the removed host is therefore a violation.
    let always = vec![waiting(0, "abc", 1), waiting(1000, "bc", 1)];
    assert_eq!(
        violations(always.clone(), vec![arrival(2101, 1, 1, "a")], vec![]),
        []
    );
    assert!(matches!(
        violations(always, vec![arrival(2102, 1, 1, "a")], vec![])[..],
        [Violation::SentToRemovedHost { .. }]
    ));
}

#[test]
fn outages_explain_missing_responses() {
    let requests_with = |ending: RequestOutcome| vec![request(1, ending)];
    let with =
        |outages: Vec<Outage>, upstream_outages: Vec<UpstreamOutage>, requests: Vec<Request>| {
            let traffic = Traffic {
                requests,
                arrivals: vec![arrival(550, 1, 1, "a")],
                outages,
                upstream_outages,
                ..Traffic::default()
            };
            check(&traffic, &bounds())
        };

    let outage = |proxy, from_ms, to_ms| {
        vec![Outage {
            proxy,
            from_ms,
            to_ms,
        }]
    };
    let broken = |host: &str, proxy, from_ms| {
        vec![UpstreamOutage {
            host: host.into(),
            proxy,
            from_ms,
            to_ms: 2 * from_ms,
        }]
    };
    assert_eq!(
        with(
            outage(1, 590, 700),
            vec![],
            requests_with(RequestOutcome::Closed)
        ),
        []
    );
    assert_eq!(
        with(
            outage(1, 400, 500),
            vec![],
            requests_with(RequestOutcome::Closed)
        ),
        []
    );
    assert_eq!(
        with(
            vec![],
            broken("a", None, 590),
            requests_with(RequestOutcome::Truncated)
        ),
        []
    );
    for (outages, upstream_outages, ending) in [
        (outage(2, 590, 700), vec![], RequestOutcome::Closed),
        (outage(1, 601, 700), vec![], RequestOutcome::Closed),
        (outage(1, 590, 700), vec![], RequestOutcome::TimedOut),
        (vec![], broken("a", None, 590), RequestOutcome::Closed),
        (vec![], broken("b", None, 590), RequestOutcome::Truncated),
        (vec![], broken("a", Some(2), 590), RequestOutcome::Truncated),
        (vec![], broken("a", Some(1), 601), RequestOutcome::Truncated),
    ] {
        assert!(matches!(
            with(outages, upstream_outages, requests_with(ending))[..],
            [Violation::NotOneResponse { id: 1, .. }]
        ));
    }
}

#[test]
fn an_ejection_ends_with_the_first_sweep_after_its_time() {
    let ejected = |at_ms: u64, due_ms: u64| {
        let mut sample = sample(at_ms, "Ab", at_ms);
        sample.hosts[0].due_ms = due_ms;
        sample
    };
    assert_eq!(
        violations(
            vec![ejected(0, 100), sample(110, "ab", 110)],
            vec![],
            vec![]
        ),
        []
    );
    assert!(matches!(
        violations(
            vec![ejected(0, 100), sample(111, "ab", 111)],
            vec![],
            vec![]
        )[..],
        [Violation::EjectionOverdue { due_ms: 100, .. }]
    ));

    let restarted = Sample {
        instance: 2,
        ..sample(111, "ab", 111)
    };
    assert_eq!(
        violations(vec![ejected(0, 100), restarted], vec![], vec![]),
        []
    );
}

#[test]
fn ejections_respect_the_maximum_and_end_at_sweeps() {
    let fine = vec![
        sample(0, "abcd", 1),
        sample(1, "ABcd", 1),
        sample(2, "abcd", 2),
    ];
    assert_eq!(violations(fine, vec![], vec![]), []);
    let over = vec![sample(0, "abcd", 1), sample(1, "ABCd", 1)];
    assert!(matches!(
        violations(over, vec![], vec![])[..],
        [Violation::MaxEjectionExceeded {
            ejected: 3,
            hosts: 4,
            ..
        }]
    ));
    // Removing a host raises the percentage of ejected hosts above the maximum. This is not a violation, because no
    // further host was ejected.
    let fewer = Sample {
        configuration: 1,
        ..sample(1, "ABc", 1)
    };
    let shrunk = vec![sample(0, "ABcd", 1), fewer];
    assert_eq!(violations(shrunk, vec![], vec![]), []);
    let between = vec![sample(0, "Abcd", 1), sample(1, "abcd", 1)];
    assert!(matches!(
        violations(between, vec![], vec![])[..],
        [Violation::BetweenSweeps { .. }]
    ));
}

#[test]
fn limits_hold() {
    let with = |counts: BreakerCounts, pools: u32| Sample {
        counts,
        pools,
        ..sample(0, "ab", 1)
    };
    let connections = |connections| BreakerCounts {
        connections,
        ..BreakerCounts::default()
    };
    assert_eq!(
        violations(vec![with(connections(4), 2)], vec![], vec![]),
        []
    );
    assert!(matches!(
        violations(vec![with(connections(5), 2)], vec![], vec![])[..],
        [Violation::OverLimit {
            what: "connections",
            ..
        }]
    ));

    let retries = BreakerCounts {
        retries: 2,
        ..BreakerCounts::default()
    };
    assert!(matches!(
        violations(vec![with(retries, 0)], vec![], vec![])[..],
        [Violation::OverLimit {
            what: "retries",
            ..
        }]
    ));
}

#[test]
fn retries_avoid_previous_hosts_and_are_limited() {
    let samples = || vec![sample(0, "abc", 1)];
    let to = |hosts: &[(u32, &str)]| {
        let arrivals = hosts.iter().zip(1000..);
        arrivals
            .map(|((attempt, host), at_ms)| arrival(at_ms, 1, *attempt, host))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        violations(samples(), to(&[(1, "a"), (2, "b"), (3, "c")]), vec![]),
        []
    );
    assert!(matches!(
        violations(samples(), to(&[(1, "a"), (2, "a")]), vec![])[..],
        [Violation::SameHost { attempt: 2, .. }]
    ));

    // The second attempt never arrived and may have gone to host `b`. Host `c` was then still untried, so the third
    // attempt must not return to host `a`.
    assert!(matches!(
        violations(samples(), to(&[(1, "a"), (3, "a")]), vec![])[..],
        [Violation::SameHost { .. }]
    ));

    let ejected = vec![sample(0, "abC", 1)];
    assert_eq!(violations(ejected, to(&[(1, "a"), (3, "a")]), vec![]), []);
    assert!(matches!(
        violations(
            samples(),
            to(&[(1, "a"), (2, "b"), (3, "c"), (4, "a")]),
            vec![]
        )[..],
        [Violation::TooManyAttempts { attempts: 4, .. }]
    ));
}

#[test]
fn panic_mode_finds_a_host() {
    let none = || RequestOutcome::Responded {
        status: 503,
        body: NO_HOST.into(),
    };
    let samples = vec![sample(0, "AbC", 1)];
    assert!(matches!(
        violations(samples, vec![], vec![request(1, none())])[..],
        [Violation::NoHost { hosts: 3, .. }]
    ));
    assert_eq!(
        violations(vec![sample(0, "", 1)], vec![], vec![request(1, none())]),
        []
    );
}

#[test]
fn a_dangling_cluster_reference_is_found() {
    let half = Sample {
        dangling: Some("green".into()),
        ..sample(0, "a", 1)
    };
    assert!(matches!(
        violations(vec![half], vec![], vec![])[..],
        [Violation::DanglingCluster { .. }]
    ));
}

#[test]
fn an_idle_proxy_has_no_counts_or_ejections() {
    let quiet = Sample {
        counts: BreakerCounts {
            connections: 3,
            ..BreakerCounts::default()
        },
        ..sample(0, "ab", 1)
    };
    assert_eq!(check_idle([&quiet], 9), []);
    let leaked = Sample {
        counts: BreakerCounts {
            pending: 1,
            ..BreakerCounts::default()
        },
        ..sample(0, "Ab", 1)
    };
    assert!(matches!(
        check_idle([&leaked], 9)[..],
        [
            Violation::LeakedCounts { .. },
            Violation::StillEjected { .. }
        ]
    ));
}

#[test]
fn all_requests_succeed_without_faults() {
    let response = |status| RequestOutcome::Responded {
        status,
        body: String::new(),
    };
    assert_eq!(check_all_succeeded(&[response(200), response(200)]), Ok(()));
    for first in [response(503), RequestOutcome::Closed] {
        let endings = [response(200), first.clone(), RequestOutcome::TimedOut];
        let expected = Violation::RequestsFailed {
            failed: 2,
            requests: 3,
            first,
        };
        assert_eq!(check_all_succeeded(&endings), Err(expected));
    }
}
