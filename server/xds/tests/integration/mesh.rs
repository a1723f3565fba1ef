//! Tests for [`MeshSource`]. After any sequence of object changes, a client of either protocol variant must have the
//! same configuration that a freshly built mesh generates, and the proxy's parser must accept that configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};
use trireme_mesh::{Change, Mesh, ObjectKey, Subscription};
use trireme_model::kinds;
use trireme_proxy_core::config::{ClusterKind, Filter, RouteSource};
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::{Kind, parse};
use trireme_server_xds::session::Protocol;
use trireme_server_xds::{MeshSource, Resource, Source, Workload};

use crate::client::Client;

fn kind(name: &str) -> &'static kinds::Kind {
    let mut watched = Mesh::watched().iter().copied();
    watched
        .find(|kind| kind.kind() == name)
        .expect("the kind should be watched")
}

fn node() -> Node {
    Node {
        id: "sidecar~10.42.0.9~caller.shop~shop.svc.cluster.local".into(),
        ..Node::default()
    }
}

fn key(object: &Value) -> (String, ObjectKey) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let metadata = &object["metadata"];
    let key = ObjectKey::new(text(&metadata["namespace"]), text(&metadata["name"]));
    (text(&object["kind"]), key)
}

/// Returns a Service and its EndpointSlice.
fn service(number: u8, addresses: u8) -> Vec<Value> {
    let name = format!("s{number}");
    let endpoints: Vec<Value> = (0..addresses)
        .map(|index| {
            json!({
                "addresses": [format!("10.42.{number}.{}", index + 1)],
                "conditions": { "ready": true, "serving": true, "terminating": false },
            })
        })
        .collect();
    vec![
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": name, "namespace": "shop", "creationTimestamp": "2026-01-01T00:00:00Z" },
            "spec": {
                "clusterIP": format!("10.43.0.{}", number + 10),
                "clusterIPs": [format!("10.43.0.{}", number + 10)],
                "selector": { "app": name },
                "ports": [{ "name": "http", "port": 80, "targetPort": 8080, "protocol": "TCP" }],
            },
        }),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {
                "name": format!("{name}-x"), "namespace": "shop",
                "labels": { "kubernetes.io/service-name": name },
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "endpoints": endpoints,
            "ports": [{ "name": "http", "port": 8080, "protocol": "TCP" }],
        }),
    ]
}

fn virtual_service(from: u8, to: u8, weight: u8) -> Value {
    json!({
        "apiVersion": "networking.istio.io/v1", "kind": "VirtualService",
        "metadata": { "name": format!("v{from}"), "namespace": "shop", "creationTimestamp": "2026-01-01T00:00:01Z" },
        "spec": {
            "hosts": [format!("s{from}")],
            "http": [{ "route": [
                { "destination": { "host": format!("s{from}") }, "weight": 100 - u32::from(weight) },
                { "destination": { "host": format!("s{to}") }, "weight": weight },
            ]}],
        },
    })
}

fn destination_rule(of: u8, connections: u8) -> Value {
    json!({
        "apiVersion": "networking.istio.io/v1", "kind": "DestinationRule",
        "metadata": { "name": format!("d{of}"), "namespace": "shop", "creationTimestamp": "2026-01-01T00:00:01Z" },
        "spec": {
            "host": format!("s{of}"),
            "trafficPolicy": { "connectionPool": { "tcp": { "maxConnections": connections } } },
        },
    })
}

/// A test fixture that holds the Kubernetes and Istio objects of a simulated cluster, and passes each change to them to
/// a `MeshSource`.
struct Objects {
    objects: BTreeMap<(String, ObjectKey), Value>,
    source: MeshSource,
}

impl Objects {
    fn new() -> Objects {
        let source = MeshSource::new();
        source.complete();
        Objects {
            objects: BTreeMap::new(),
            source,
        }
    }

    fn put(&mut self, object: Value) {
        let (name, at) = key(&object);
        self.objects.insert((name.clone(), at), object.clone());
        self.source.apply([(kind(&name), Change::Upsert(object))]);
    }

    fn remove(&mut self, name: &str, object: &str) {
        let at = ObjectKey::new("shop", object);
        if self
            .objects
            .remove(&(name.to_owned(), at.clone()))
            .is_some()
        {
            self.source.apply([(kind(name), Change::Delete(at))]);
        }
    }

    /// Builds a new `Mesh` from the current objects, and returns the names and versions of the resources that it
    /// generates for the client's subscriptions. This is the expected result for a mesh that was updated incrementally.
    fn fresh_versions(&self, kind_of: Kind, client: &Client) -> BTreeMap<String, u64> {
        let mut mesh = Mesh::new();
        for ((name, _), object) in &self.objects {
            let result = mesh.update(kind(name), Change::Upsert(object.clone()));
            result.expect("the object should be well-formed");
        }
        let workload = mesh.workload(&node()).expect("the node ID should be valid");
        let names = match kind_of {
            Kind::Cluster | Kind::Listener => Subscription::All,
            other => Subscription::Names(client.subscribed(other)),
        };
        let generated = mesh.generate(&workload, kind_of, &names).into_iter();
        generated.map(|one| (one.name, one.version)).collect()
    }
}

/// Parses an xDS resource with the proxy's parser, and returns the names that it refers to: the EDS resource of a
/// cluster, or the route configurations of a listener.
fn references(resource: &Resource) -> Vec<String> {
    match parse::resource(&resource.body).expect("the proxy should accept the generated resource") {
        parse::Parsed::Cluster(cluster) if cluster.kind == ClusterKind::Eds => {
            vec![cluster.endpoints_name().to_string()]
        }
        parse::Parsed::Listener(listener) => {
            let chains = listener
                .filter_chains
                .iter()
                .chain(&listener.default_filter_chain);
            let names = chains.filter_map(|chain| match &chain.filter {
                Filter::Http(manager) => match &manager.routes {
                    RouteSource::Rds(name) => Some(name.to_string()),
                    RouteSource::Inline(_) => None,
                },
                _ => None,
            });
            names.collect()
        }
        _ => Vec::new(),
    }
}

fn drain(client: &mut Client, workload: &Arc<dyn Workload>) -> usize {
    let mut sent = 0;
    workload.with_view(&mut |view| {
        for response in client.drain(view) {
            sent += response.resources.len();
            for resource in &response.resources {
                parse::resource(&resource.body)
                    .expect("the proxy should accept the generated resource");
            }
        }
    });
    sent
}

#[derive(Clone, Debug)]
enum Event {
    Service { number: u8, addresses: u8 },
    RemoveService(u8),
    Virtual { from: u8, to: u8, weight: u8 },
    RemoveVirtual(u8),
    Rule { of: u8, connections: u8 },
    RemoveRule(u8),
    Exchange,
    Reconnect,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..4_u8, 0..4_u8).prop_map(|(number, addresses)| Event::Service { number, addresses }),
        1 => (0..4_u8).prop_map(Event::RemoveService),
        3 => (0..4_u8, 0..4_u8, 0..=100_u8)
            .prop_map(|(from, to, weight)| Event::Virtual { from, to, weight }),
        1 => (0..4_u8).prop_map(Event::RemoveVirtual),
        2 => (0..4_u8, 1..4_u8).prop_map(|(of, connections)| Event::Rule { of, connections }),
        1 => (0..4_u8).prop_map(Event::RemoveRule),
        3 => Just(Event::Exchange),
        1 => Just(Event::Reconnect),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn both_protocols_converge_to_a_fresh_mesh(events in prop::collection::vec(event(), 1..25)) {
        let mut objects = Objects::new();
        let workload = objects.source.workload(&node()).expect("the source should accept the node");
        let mut clients = [Protocol::Delta, Protocol::StateOfTheWorld]
            .map(|protocol| Client::with_references(protocol, references));
        for client in &mut clients {
            client.connect();
        }

        for event in events {
            match event {
                Event::Service { number, addresses } => {
                    for object in service(number, addresses) {
                        objects.put(object);
                    }
                }
                Event::RemoveService(number) => {
                    objects.remove("EndpointSlice", &format!("s{number}-x"));
                    objects.remove("Service", &format!("s{number}"));
                }
                Event::Virtual { from, to, weight } => objects.put(virtual_service(from, to, weight)),
                Event::RemoveVirtual(from) => objects.remove("VirtualService", &format!("v{from}")),
                Event::Rule { of, connections } => objects.put(destination_rule(of, connections)),
                Event::RemoveRule(of) => objects.remove("DestinationRule", &format!("d{of}")),
                Event::Exchange => {
                    for client in &mut clients {
                        drain(client, &workload);
                    }
                }
                Event::Reconnect => clients.iter_mut().for_each(Client::reconnect),
            }
        }

        for client in &mut clients {
            drain(client, &workload);
            for kind in [Kind::Cluster, Kind::Listener, Kind::Route, Kind::Endpoint] {
                prop_assert_eq!(client.resources(kind), objects.fresh_versions(kind, client), "{}", kind);
            }
        }
    }
}

#[test]
fn endpoint_change_sends_only_that_service() {
    let mut objects = Objects::new();
    for number in 0..4 {
        for object in service(number, 2) {
            objects.put(object);
        }
    }
    let workload = objects
        .source
        .workload(&node())
        .expect("the source should accept the node");
    let mut client = Client::with_references(Protocol::Delta, references);
    client.connect();
    drain(&mut client, &workload);
    for object in service(2, 3) {
        objects.put(object);
    }
    assert_eq!(drain(&mut client, &workload), 1);
    // Applying the same objects again sends nothing.
    for object in service(2, 3) {
        objects.put(object);
    }
    assert_eq!(drain(&mut client, &workload), 0);
}

#[test]
fn source_rejects_clients_until_synced() {
    let source = MeshSource::new();
    assert!(source.workload(&node()).is_err());
    source.complete();
    assert!(source.workload(&node()).is_ok());
    let bad = Node {
        id: "me".into(),
        ..Node::default()
    };
    assert!(source.workload(&bad).is_err());
}
