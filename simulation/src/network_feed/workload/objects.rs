//! Generators of random objects. They use few names and labels, so that writes collide and selectors match.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_model::meta;

use crate::network_feed::NODES;

/// Identifies a pod or a policy, and is the suffix of its name. No number is used twice, so a delayed write cannot affect
/// a later object.
pub type Number = u16;

pub const NAMESPACES: [&str; 3] = ["red", "green", "blue"];
/// An address that belongs to no pod.
pub const EXTERNAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// A port that no pod has and no policy names.
pub const CLOSED_PORT: u16 = 9;
/// The numbers that a pod's port can have.
pub const POD_PORTS: [u16; 2] = [8080, 8081];

const PORT_NAMES: [&str; 2] = ["http", "metrics"];
const TEAMS: [&str; 2] = ["shop", "bank"];
const SERVICES: [&str; 3] = ["service-a", "service-b", "service-c"];
const FIRST_POD_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 0);
const FIRST_MARKER_PORT: u16 = 10_000;

pub fn pod_address(pod: Number) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_POD_ADDRESS.to_bits() + u32::from(pod))
}

/// Returns the port that only this policy allows for [`EXTERNAL_ADDRESS`].
pub fn marker_port(policy: Number) -> u16 {
    FIRST_MARKER_PORT + policy
}

pub fn number_of(object: &Value) -> Result<Number> {
    let name = meta::name(object);
    let number = name
        .rsplit_once('-')
        .and_then(|(_, suffix)| suffix.parse().ok());
    number.with_context(|| format!("the name {name:?} does not end with a number"))
}

pub fn pick<T: Clone>(choices: &[T], random: &mut ChaCha8Rng) -> T {
    choices[random.random_range(0..choices.len())].clone()
}

pub fn namespace(name: &str, random: &mut ChaCha8Rng) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": name, "labels": {"team": pick(&TEAMS, random)}},
    })
}

/// Returns a Node that has no agent.
pub fn node(random: &mut ChaCha8Rng) -> Value {
    let name = format!("node-{}", random.random_range(1..=5));
    let rack = random.random_range(1..=100).to_string();
    let address = format!("198.51.100.{}", random.random_range(1..=250));
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": {"rack": rack}},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    })
}

pub fn service(namespace: &str, random: &mut ChaCha8Rng) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": namespace, "name": pick(&SERVICES, random)},
        "spec": {"ports": [{"name": "http", "port": random.random_range(80..100)}]},
    })
}

/// Returns an EndpointSlice. Its next version may belong to another Service.
pub fn endpoint_slice(namespace: &str, random: &mut ChaCha8Rng) -> Value {
    let mut endpoints = Vec::new();
    for host in 1..=6 {
        if random.random_bool(0.5) {
            endpoints.push(json!({
                "addresses": [format!("10.50.0.{host}")],
                "conditions": {"ready": random.random_bool(0.7)},
            }));
        }
    }
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "namespace": namespace,
            "name": format!("slice-{}", random.random_range(1..=4)),
            "labels": {"kubernetes.io/service-name": pick(&SERVICES, random)},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": POD_PORTS[0]}],
        "endpoints": endpoints,
    })
}

pub fn pod_labels(random: &mut ChaCha8Rng) -> Value {
    json!({"app": pick(&["web", "db"], random), "track": pick(&["stable", "canary"], random)})
}

pub fn pod(namespace: &str, number: Number, labels: &Value, random: &mut ChaCha8Rng) -> Value {
    let port =
        json!({"name": pick(&PORT_NAMES, random), "containerPort": pick(&POD_PORTS, random)});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": namespace, "name": format!("pod-{number}"), "labels": labels},
        "spec": {
            "nodeName": pick(&NODES, random),
            "automountServiceAccountToken": false,
            "containers": [{"name": "app", "image": "app:1", "ports": [port]}],
        },
    })
}

/// Returns a policy that selects the pods with these labels, and possibly others.
pub fn policy(namespace: &str, number: Number, labels: &Value, random: &mut ChaCha8Rng) -> Value {
    let types: [&[&str]; 3] = [&["Ingress"], &["Egress"], &["Ingress", "Egress"]];
    let marker = json!({"ports": [{"port": marker_port(number)}]});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": format!("policy-{number}")},
        "spec": {
            "podSelector": selector_of(labels, random),
            "policyTypes": pick(&types, random),
            "ingress": [marker, rule("from", random)],
            "egress": [marker, rule("to", random)],
        },
    })
}

fn selector_of(labels: &Value, random: &mut ChaCha8Rng) -> Value {
    let selectors = [
        json!({}),
        json!({"matchLabels": {"app": labels["app"]}}),
        json!({"matchLabels": labels}),
    ];
    pick(&selectors, random)
}

/// Returns a rule that restricts the peers, the ports or both.
fn rule(peers_field: &str, random: &mut ChaCha8Rng) -> Value {
    let pods = selector_of(&pod_labels(random), random);
    let namespaces = json!({"matchLabels": {"team": pick(&TEAMS, random)}});
    let peers = [
        json!({"podSelector": pods}),
        json!({"namespaceSelector": namespaces}),
        json!({"namespaceSelector": namespaces, "podSelector": pods}),
    ];
    let peer = pick(&peers, random);

    let ports = [
        json!({"port": pick(&PORT_NAMES, random)}),
        json!({"port": pick(&POD_PORTS, random)}),
    ];
    let port = pick(&ports, random);

    let rules = [
        json!({peers_field: [peer]}),
        json!({"ports": [port]}),
        json!({peers_field: [peer], "ports": [port]}),
    ];
    pick(&rules, random)
}
