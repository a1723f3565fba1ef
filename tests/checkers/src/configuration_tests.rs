//! Tests of the xDS configuration checkers.

use super::*;
use crate::traffic::tests;

fn resources(all: &[(&str, u64)]) -> Vec<(String, u64)> {
    all.iter()
        .map(|(name, digest)| ((*name).to_owned(), *digest))
        .collect()
}

#[test]
fn delta_and_state_of_the_world_converge() {
    let mut delta = Client::default();
    let mut sotw = Client::default();
    delta.apply_delta("cds", resources(&[("a", 1), ("b", 1)]), []);
    sotw.apply_state_of_the_world("cds", true, resources(&[("a", 1), ("b", 1)]));
    delta.apply_delta("cds", resources(&[("c", 3)]), ["a"]);
    sotw.apply_state_of_the_world("cds", true, resources(&[("b", 1), ("c", 3)]));
    assert_eq!(delta.resources(), sotw.resources());
    // EDS resources are subscribed to by name. For such a type, a state-of-the-world response that omits a resource
    // does not remove it.
    sotw.apply_state_of_the_world("eds", false, resources(&[("b", 1)]));
    sotw.apply_state_of_the_world("eds", false, resources(&[("c", 1)]));
    delta.apply_delta("eds", resources(&[("b", 1), ("c", 1), ("gone", 1)]), []);
    assert!(matches!(
        check_convergence("it", delta.resources(), sotw.resources()),
        Some(Violation::Diverged { name, held: Some(1), expected: None, .. }) if name == "gone"
    ));
    delta.retain("eds", &BTreeSet::from(["b".to_owned(), "c".to_owned()]));
    assert_eq!(
        check_convergence("it", delta.resources(), sotw.resources()),
        None
    );
    delta.reset();
    assert!(check_convergence("it", delta.resources(), sotw.resources()).is_some());
}

fn arrival(at_ms: u64, request: u64, configuration: u64, host: &str) -> Arrival {
    Arrival {
        transit_ms: 1,
        configuration: Some(configuration),
        ..tests::arrival(at_ms, request, 1, host)
    }
}

fn request(id: u64, configuration: u64) -> Request {
    let response = RequestOutcome::Responded {
        status: 200,
        body: String::new(),
    };
    Request {
        configuration: Some(configuration),
        ..tests::request(id, response)
    }
}

fn versions() -> Vec<Version> {
    let version = |number, began_ms, hosts: &[&str], invalid| Version {
        number,
        route: "r".into(),
        began_ms,
        hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        invalid,
    };
    vec![
        version(1, 0, &["a"], false),
        version(2, 100, &["b"], false),
        version(3, 200, &["b"], true),
    ]
}

#[test]
fn a_request_has_one_version_of_its_route() {
    let check = |arrivals: &[Arrival], requests: &[Request]| {
        check_route_versions(&versions(), requests, arrivals)
    };
    assert_eq!(
        check(
            &[arrival(10, 1, 1, "a"), arrival(150, 2, 2, "b")],
            &[request(1, 1), request(2, 2)]
        ),
        None
    );
    assert!(matches!(
        check(&[arrival(110, 1, 1, "a"), arrival(120, 1, 2, "b")], &[]),
        Some(Violation::Mixed {
            one: 1,
            other: 2,
            ..
        })
    ));
    assert!(matches!(
        check(&[arrival(110, 1, 1, "a")], &[request(1, 2)]),
        Some(Violation::Mixed { .. })
    ));
    assert!(matches!(
        check(&[arrival(110, 1, 1, "b")], &[]),
        Some(Violation::WrongHost { .. })
    ));
    for (at_ms, number) in [(10, 2), (300, 3), (300, 4)] {
        assert!(matches!(
            check(&[arrival(at_ms, 1, number, "b")], &[]),
            Some(Violation::NoVersion { .. })
        ));
    }
}

#[test]
fn a_control_plane_outage_must_not_affect_requests() {
    let outage = ControlPlaneOutage {
        from_ms: 400,
        to_ms: 700,
    };
    assert_eq!(check_outage(outage, 1, &[request(1, 1)]), []);
    assert_eq!(
        check_outage(outage, 2, &[request(1, 1)]),
        [Violation::Idle { proxy: 2 }]
    );
    let response = |body: &str| Request {
        outcome: RequestOutcome::Responded {
            status: 503,
            body: body.to_owned(),
        },
        ..request(2, 1)
    };
    let overflow = response(
        "upstream connect error or disconnect/reset before headers. reset reason: overflow",
    );
    assert_eq!(check_outage(outage, 1, &[request(1, 1), overflow]), []);
    assert!(matches!(
        check_outage(outage, 1, &[request(1, 1), response("no healthy upstream")])[..],
        [Violation::FailedDuringOutage { request: 2, .. }]
    ));
}
