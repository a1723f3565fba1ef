//! Tests for parsing endpoints (EDS).

use trireme_proxy_core::config::EndpointHealth;
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::config::endpoint::v3 as endpoint;
use trireme_proxy_xds::{metadata, parse};

use crate::fixtures::{address, number};

fn lb_endpoint(host: &str, version: &str) -> endpoint::LbEndpoint {
    let mut labels = None;
    metadata::set_labels(&mut labels, [("version", version)]);
    endpoint::LbEndpoint {
        metadata: labels,
        host_identifier: Some(endpoint::lb_endpoint::HostIdentifier::Endpoint(
            endpoint::Endpoint {
                address: address(host, 8080),
                ..endpoint::Endpoint::default()
            },
        )),
        ..endpoint::LbEndpoint::default()
    }
}

fn locality(priority: u32, endpoints: Vec<endpoint::LbEndpoint>) -> endpoint::LocalityLbEndpoints {
    endpoint::LocalityLbEndpoints {
        locality: Some(core::Locality {
            region: "eu".into(),
            zone: format!("z{priority}"),
            ..core::Locality::default()
        }),
        priority,
        load_balancing_weight: number(3),
        lb_endpoints: endpoints,
        ..endpoint::LocalityLbEndpoints::default()
    }
}

#[test]
fn endpoints_of_one_workload_share_their_labels() {
    let mut draining = lb_endpoint("10.0.0.3", "v2");
    draining.health_status = core::HealthStatus::Draining as i32;
    draining.load_balancing_weight = number(5);
    let message = endpoint::ClusterLoadAssignment {
        cluster_name: "reviews".into(),
        endpoints: vec![
            locality(
                0,
                vec![lb_endpoint("10.0.0.1", "v1"), lb_endpoint("10.0.0.2", "v1")],
            ),
            locality(1, vec![draining]),
        ],
        ..endpoint::ClusterLoadAssignment::default()
    };
    let read = parse::endpoints(&message).expect("valid");
    assert_eq!(read.overprovisioning_factor, 140);
    let near = &read.localities[0];
    assert_eq!((near.priority, near.weight), (0, Some(3)));
    assert_eq!(&*near.locality.zone, "z0");
    let [one, two] = &near.endpoints[..] else {
        panic!("expected two endpoints");
    };
    assert!(std::sync::Arc::ptr_eq(&one.labels, &two.labels));
    assert_eq!(one.labels.get("version"), Some("v1"));
    let far = &read.localities[1].endpoints[0];
    assert_eq!((far.health, far.weight), (EndpointHealth::Draining, 5));
    assert_eq!(far.address.to_string(), "10.0.0.3:8080");
}

#[test]
fn rejects_priority_gaps_and_hostname_endpoints() {
    let error_for = |endpoints| {
        let message = endpoint::ClusterLoadAssignment {
            cluster_name: "reviews".into(),
            endpoints,
            ..endpoint::ClusterLoadAssignment::default()
        };
        parse::endpoints(&message)
            .expect_err("should be rejected")
            .to_string()
    };
    assert_eq!(
        error_for(vec![locality(0, vec![]), locality(2, vec![])]),
        "EDS \"reviews\": endpoints: priorities must be contiguous, but priority 1 is missing"
    );
    assert_eq!(
        error_for(vec![locality(0, vec![lb_endpoint("example.com", "v1")])]),
        "EDS \"reviews\": endpoints[0].lb_endpoints[0].endpoint.address.socket_address.address: \"example.com\" is \
         not a valid IP address"
    );
}
