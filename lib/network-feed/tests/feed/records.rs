//! The records of single objects.

use serde_json::json;
use trireme_model::kinds::{NODE, SERVICE};
use trireme_network_feed::endpoints::Health;

use crate::fixture::{Follower, Object, endpoint, namespace, pod, policy, publisher_of, slice};

fn health_of(slice: Object) -> Vec<Health> {
    let view = Follower::start(&publisher_of([slice]), &[]).view;
    let slices = view
        .services
        .slices
        .values()
        .flat_map(|slices| slices.values());
    let endpoints = slices.flat_map(|slice| &slice.endpoints);
    endpoints.map(|endpoint| endpoint.health).collect()
}

#[test]
fn only_the_controllers_slices_omit_endpoints_that_are_not_ready() {
    let terminating = json!({
        "addresses": ["10.0.0.3"],
        "conditions": {"ready": false, "serving": true, "terminating": true},
    });
    let endpoints = vec![
        endpoint("10.0.0.1", true),
        endpoint("10.0.0.2", false),
        terminating,
    ];
    let (kind, mut slice) = slice("a", "web-1", "web", endpoints);
    assert_eq!(
        health_of((kind, slice.clone())),
        [Health::Ready, Health::NotReady, Health::Terminating]
    );

    slice["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] =
        json!("endpointslice-controller.k8s.io");
    assert_eq!(
        health_of((kind, slice)),
        [Health::Ready, Health::Terminating]
    );
}

/// The digests cover the encoding of every key, value and member. If they change, nodes and servers of different releases
/// may misread each other.
#[test]
fn the_encoding_of_records_is_stable() {
    let node = json!({
        "metadata": {"name": "node-1", "labels": {"zone": "a"}, "annotations": {"trireme.dev/wireguard-key": "key"}},
        "spec": {"podCIDR": "10.42.0.0/24", "podCIDRs": ["10.42.0.0/24", "fd42::/64"]},
        "status": {
            "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
            "conditions": [{"type": "Ready", "status": "True"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        },
    });
    let service = json!({
        "metadata": {"namespace": "a", "name": "web", "uid": "1"},
        "spec": {
            "type": "LoadBalancer", "clusterIP": "10.43.0.5", "externalIPs": ["192.0.2.9"], "sessionAffinity": "ClientIP",
            "externalTrafficPolicy": "Local", "healthCheckNodePort": 30001, "loadBalancerSourceRanges": ["192.0.2.0/24"],
            "ports": [{"name": "http", "port": 80, "nodePort": 30000}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.10"}]}},
    });
    let hinted = json!({"addresses": ["10.42.0.2"], "hostname": "web-0", "hints": {"forZones": [{"name": "a"}]}});
    let across_namespaces = json!({
        "namespaceSelector": {"matchExpressions": [{"key": "team", "operator": "In", "values": ["b", "a"]}]},
        "podSelector": {"matchLabels": {"app": "web"}},
    });
    let publisher = publisher_of([
        (NODE, node),
        (SERVICE, service),
        slice("a", "web-1", "web", vec![hinted]),
        namespace("a", json!({"team": "a"})),
        policy("a", "p", across_namespaces, json!([{"port": "http"}])),
        pod("a", "web-0", json!({"app": "web"}), "10.42.0.2"),
    ]);

    let digests = Follower::start(&publisher, &["a"]).view.digests();
    let lines: Vec<String> = digests
        .iter()
        .map(|(shard, digest)| format!("{shard} {digest:016x}"))
        .collect();
    let expected = [
        "/a 9588a6c5497ec39f",
        "109 8f9aa85a3835db27",
        "172 3936956fc5c6102f",
        "6;app=web;team in (a,b) 4719b7afd68bb19b",
        "7;http;TCP 499fea4ab13cfa21",
        "88 3f7781fef8a40d25",
    ];
    assert_eq!(lines, expected);
}
