//! Property tests for xDS generation. They apply randomly generated Kubernetes and Istio objects to the mesh in random
//! order.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde_json::{Value, json};
use trireme_mesh::{Kind, Mesh, Workload};
use trireme_proxy_xds::pb::envoy::config::cluster::v3::Cluster;
use trireme_proxy_xds::pb::envoy::config::listener::v3::{Listener, filter::ConfigType};
use trireme_proxy_xds::pb::envoy::config::route::v3 as route;
use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use trireme_proxy_xds::{parse, unpack};

use crate::support::{self, all_resources, apply, delete, workload};

const NAMESPACES: [&str; 2] = ["default", "other"];
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const VERSIONS: [&str; 2] = ["v1", "v2"];

fn metadata(name: &str, namespace: &str, age: u32) -> Value {
    json!({"name": name, "namespace": namespace, "uid": format!("{namespace}-{name}-{age}"), "creationTimestamp": format!("2026-01-01T00:00:{age:02}Z")})
}

fn service(name: &str, namespace: &str, age: u32, variant: u32) -> Value {
    let ports = match variant % 4 {
        0 => json!([{"name": "http", "port": 80, "targetPort": 8080}]),
        1 => json!([{"name": "web", "port": 8000}, {"name": "grpc", "port": 9000}]),
        2 => json!([{"name": "tcp", "port": 5432}, {"name": "http-x", "port": 80}]),
        _ => json!([{"name": "tls", "port": 443}, {"name": "auto", "port": 80}]),
    };
    let service_index = NAMES.iter().position(|it| *it == name).unwrap_or(0) as u32
        + if namespace == "other" { 10 } else { 0 };
    let address = if variant % 5 == 4 {
        "None".to_owned()
    } else {
        format!("10.96.0.{}", service_index + 1)
    };
    json!({"kind": "Service", "apiVersion": "v1", "metadata": metadata(name, namespace, age), "spec": {"clusterIP": address, "selector": {"app": name}, "ports": ports}})
}

fn pod(name: &str, namespace: &str, version: &str, address: u32) -> Value {
    json!({
        "kind": "Pod", "apiVersion": "v1",
        "metadata": {"name": format!("{name}-{version}-{address}"), "namespace": namespace, "labels": {"app": name, "version": version}},
        "spec": {"nodeName": format!("node-{}", address % 2), "containers": []},
        "status": {"podIP": format!("10.42.0.{}", address + 1), "phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn host(name: &str, namespace: &str) -> String {
    format!("{name}.{namespace}.svc.cluster.local")
}

fn virtual_service(
    name: &str,
    namespace: &str,
    age: u32,
    to: &str,
    share: u32,
    variant: u32,
) -> Value {
    let first =
        json!({"destination": {"host": host(name, namespace), "subset": "v1"}, "weight": share});
    let second = json!({"destination": {"host": host(to, namespace), "subset": "v2"}, "weight": 100 - share});
    let split = json!({"route": [first, second]});
    let http = match variant % 4 {
        0 => json!([split]),
        1 => {
            json!([{"match": [{"headers": {"x": {"exact": "y"}}}], "route": [{"destination": {"host": to}}]}, split])
        }
        2 => {
            json!([{"match": [{"sourceLabels": {"app": "a"}}], "route": [{"destination": {"host": to}}]}, split])
        }
        _ => {
            json!([{"match": [{"uri": {"prefix": "/x"}}], "delegate": {"name": "leaf", "namespace": namespace}}, split])
        }
    };

    let hosts = if variant % 6 == 5 {
        json!(["*.svc.cluster.local"])
    } else {
        json!([name])
    };
    json!({"kind": "VirtualService", "metadata": metadata(name, namespace, age), "spec": {"hosts": hosts, "http": http}})
}

fn destination_rule(name: &str, namespace: &str, age: u32, host_name: &str, variant: u32) -> Value {
    let subsets: Vec<Value> = VERSIONS
        .iter()
        .take(1 + variant as usize % 2)
        .map(|it| json!({"name": it, "labels": {"version": it}}))
        .collect();
    let policy = match variant % 3 {
        0 => json!({"outlierDetection": {"consecutive5xxErrors": 2}}),
        1 => json!({"loadBalancer": {"consistentHash": {"httpHeaderName": "x"}}}),
        _ => json!({"connectionPool": {"tcp": {"maxConnections": 3}}}),
    };
    json!({"kind": "DestinationRule", "metadata": metadata(name, namespace, age), "spec": {"host": host_name, "subsets": subsets, "trafficPolicy": policy}})
}

fn ingress(name: &str, namespace: &str, age: u32) -> Value {
    let path_rule = |path: &str, path_type: &str| {
        let service = json!({"name": name, "port": {"number": 80}});
        json!({"path": path, "pathType": path_type, "backend": {"service": service}})
    };
    let host = ["edge.example.com", "*.example.com", ""][age as usize % 3];
    let target = ["/", "/$1", "/$2\\"][age as usize / 3 % 3];
    let mut metadata = metadata(name, namespace, age);
    metadata["annotations"] = json!({"nginx.ingress.kubernetes.io/rewrite-target": target});
    let paths = [
        path_rule("/", "Exact"),
        path_rule("/a", "Prefix"),
        path_rule("/a(.*)", "ImplementationSpecific"),
    ];
    json!({"kind": "Ingress", "metadata": metadata, "spec": {"ingressClassName": "c", "tls": [{"secretName": "s"}], "rules": [{"host": host, "http": {"paths": paths}}]}})
}

fn other(index: u32, namespace: &str, age: u32, name: &str) -> Value {
    match index % 10 {
        0 => {
            json!({"kind": "ServiceEntry", "metadata": metadata("entry", namespace, age), "spec": {"hosts": ["x.example.com"], "ports": [{"number": 80, "name": "http", "protocol": "HTTP"}, {"number": 443, "name": "tls", "protocol": "TLS"}], "resolution": "DNS"}})
        }
        1 => {
            json!({"kind": "Sidecar", "metadata": metadata("default", namespace, age), "spec": {"egress": [{"hosts": ["./*", format!("other/{}", host(name, "other"))]}]}})
        }
        2 => {
            json!({"kind": "Gateway", "metadata": metadata("gate", namespace, age), "spec": {"selector": {"app": "gate"}, "servers": [{"port": {"number": 80, "name": "http", "protocol": "HTTP"}, "hosts": ["*"]}]}})
        }
        3 => {
            json!({"kind": "VirtualService", "metadata": metadata("edge", namespace, age), "spec": {"hosts": ["edge.example.com"], "gateways": ["gate"], "http": [{"route": [{"destination": {"host": name}}]}]}})
        }
        4 => {
            json!({"kind": "ServiceEntry", "metadata": metadata("picked", namespace, age), "spec": {"hosts": ["picked.example.com"], "ports": [{"number": 80, "name": "http", "protocol": "HTTP"}], "resolution": "STATIC", "workloadSelector": {"labels": {"app": name}}}})
        }
        5 => ingress(name, namespace, age),
        6 => {
            let controller = ["trireme.dev/ingress", "example.com/a"][age as usize % 2];
            json!({"kind": "IngressClass", "metadata": {"name": "c"}, "spec": {"controller": controller}})
        }
        7 => {
            json!({"kind": "Secret", "metadata": {"name": "s", "namespace": namespace}, "data": {"tls.crt": "QQ==", "tls.key": "Qg=="}})
        }
        8 => {
            json!({"kind": "Service", "metadata": metadata("istio-ingressgateway", "istio-system", 0), "spec": {"clusterIP": "10.96.1.1", "selector": {"app": "gate"}, "ports": [{"name": "http2", "port": 80, "targetPort": 8080}, {"name": "https", "port": 443, "targetPort": 8443}]}})
        }
        _ => {
            json!({"kind": "VirtualService", "metadata": metadata("leaf", namespace, age), "spec": {"http": [{"route": [{"destination": {"host": name}}]}]}})
        }
    }
}

fn object() -> impl Strategy<Value = Value> {
    let base = (
        0..11u32,
        0..4usize,
        0..2usize,
        0..60u32,
        0..60u32,
        0..4usize,
        0..101u32,
    );
    base.prop_map(|(kind, name, namespace, age, variant, to, share)| {
        let name = NAMES[name];
        let namespace = NAMESPACES[namespace];
        let to = NAMES[to];
        match kind {
            0 | 1 => service(name, namespace, age, variant),
            2 => pod(name, namespace, VERSIONS[variant as usize % 2], variant),
            3 => {
                let pods: Vec<Value> = (0..variant % 4).map(|it| pod(name, namespace, VERSIONS[it as usize % 2], it)).collect();
                support::slice(&service(name, namespace, 0, variant), &pods).expect("EndpointSlice should build")
            }
            4 | 5 => virtual_service(name, namespace, age, to, share, variant),
            6 => destination_rule(name, namespace, age, to, variant),
            7 => json!({"kind": "Node", "metadata": {"name": format!("node-{}", variant % 2), "labels": {"topology.kubernetes.io/region": to, "topology.kubernetes.io/zone": name}}}),
            _ => other(variant, namespace, age, name),
        }
    })
}

fn workloads() -> Vec<Workload> {
    [
        "sidecar default app=a",
        "sidecar default app=b @a/b",
        "sidecar other app=a",
        "router default app=gate",
        "router istio-system app=gate",
        "grpc default app=c",
    ]
    .map(workload)
    .into()
}

fn identity(object: &Value) -> (String, String, String) {
    let text = |value: &Value| value.as_str().unwrap_or("").to_owned();
    (
        text(&object["kind"]),
        text(&object["metadata"]["namespace"]),
        text(&object["metadata"]["name"]),
    )
}

/// Generates the xDS configuration of all test workloads, and returns the type, name and version of every resource. The
/// result is used to compare two meshes.
fn state(mesh: &Mesh) -> Vec<(Kind, String, u64)> {
    let all = workloads()
        .into_iter()
        .flat_map(|client| all_resources(mesh, &client));
    all.map(|(kind, it)| (kind, it.name, it.version)).collect()
}

/// Returns the clusters that a route configuration refers to.
fn referenced_clusters(routes: &route::RouteConfiguration) -> Vec<String> {
    use route::route_action::ClusterSpecifier;
    let routes = routes.virtual_hosts.iter().flat_map(|it| &it.routes);
    let actions = routes.filter_map(|it| match &it.action {
        Some(route::route::Action::Route(action)) => action.cluster_specifier.as_ref(),
        _ => None,
    });
    actions
        .flat_map(|it| match it {
            ClusterSpecifier::Cluster(name) => vec![name.clone()],
            ClusterSpecifier::WeightedClusters(many) => {
                many.clusters.iter().map(|it| it.name.clone()).collect()
            }
            _ => Vec::new(),
        })
        .collect()
}

/// Returns true if a route may refer to the Envoy cluster `cluster` even though that cluster is not generated. This is
/// the case if the test's `objects` do not define the cluster's service, port or subset.
fn may_be_unresolved(objects: &BTreeMap<(String, String, String), Value>, cluster: &str) -> bool {
    let parts: Vec<&str> = cluster.split('|').collect();
    let port = parts[1];
    let subset = parts[2];
    let host = parts[3];
    let Some((name, rest)) = host.split_once('.') else {
        return true;
    };
    let namespace = rest.split('.').next().unwrap_or("");
    let service = objects.get(&("Service".to_owned(), namespace.to_owned(), name.to_owned()));
    let entry = objects
        .values()
        .any(|it| it["kind"] == "ServiceEntry" && it["spec"]["hosts"][0] == host);
    let serves = service.is_some_and(|it| {
        let ports = it["spec"]["ports"].as_array().expect("ports");
        ports
            .iter()
            .any(|it| it["port"].as_u64() == port.parse().ok())
    });
    // Always allow a missing cluster for a subset, because whether the subset exists depends on which DestinationRule
    // applies. The golden tests cover subset resolution.
    !(serves || entry) || !subset.is_empty()
}

fn check(mesh: &Mesh, objects: &BTreeMap<(String, String, String), Value>) {
    let narrowed = objects.values().any(|it| it["kind"] == "Sidecar");
    for client in workloads() {
        let mut clusters = BTreeSet::new();
        let mut discovered = BTreeSet::new();
        let mut endpoints = BTreeSet::new();
        let mut referenced_routes = BTreeSet::new();
        let mut routes = BTreeMap::new();
        for (kind, resource) in all_resources(mesh, &client) {
            if let Err(error) = parse::resource(&resource.body) {
                panic!("{client:?} would reject {kind} {}: {error}", resource.name);
            }
            match kind {
                Kind::Cluster => {
                    let cluster: Cluster = unpack(&resource.body).expect("valid cluster");
                    discovered.extend(cluster.eds_cluster_config.map(|it| it.service_name));
                    assert!(
                        clusters.insert(resource.name.clone()),
                        "duplicate cluster {}",
                        resource.name
                    );
                }
                Kind::Endpoint => drop(endpoints.insert(resource.name.clone())),
                Kind::Listener => {
                    let listener: Listener = unpack(&resource.body).expect("valid listener");
                    let chains = listener
                        .filter_chains
                        .iter()
                        .chain(&listener.default_filter_chain);
                    for filter in chains.flat_map(|it| &it.filters) {
                        let Some(ConfigType::TypedConfig(any)) = &filter.config_type else {
                            continue;
                        };
                        let Ok(manager) = unpack::<hcm::HttpConnectionManager>(any) else {
                            continue;
                        };
                        if let Some(hcm::http_connection_manager::RouteSpecifier::Rds(rds)) =
                            manager.route_specifier
                        {
                            referenced_routes.insert(rds.route_config_name);
                        }
                    }
                }
                Kind::Route => {
                    let configuration: route::RouteConfiguration =
                        unpack(&resource.body).expect("routes");
                    routes.insert(resource.name.clone(), configuration);
                }
                Kind::Secret => {}
            }
        }

        for name in &discovered {
            assert!(
                endpoints.contains(name),
                "{client:?}: cluster {name} has no EDS resource"
            );
        }

        for name in &referenced_routes {
            assert!(
                routes.contains_key(name),
                "{client:?}: route configuration {name} is missing"
            );
        }

        for (name, configuration) in &routes {
            for cluster in referenced_clusters(configuration) {
                let exists = clusters.contains(&cluster);
                assert!(
                    exists || narrowed || may_be_unresolved(objects, &cluster),
                    "{client:?}: route configuration {name} refers to missing cluster {cluster}"
                );
            }
            for host in &configuration.virtual_hosts {
                for one in &host.routes {
                    if let Some(route::route::Action::Route(action)) = &one.action
                        && let Some(route::route_action::ClusterSpecifier::WeightedClusters(many)) =
                            &action.cluster_specifier
                    {
                        let sum: u32 = many
                            .clusters
                            .iter()
                            .filter_map(|it| it.weight)
                            .map(|it| it.value)
                            .sum();
                        assert_eq!(sum, 100, "{client:?}: {name} {}", host.name);
                    }
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn incremental_updates_match_full_rebuild(changes in proptest::collection::vec((object(), any::<bool>()), 1..40)) {
        let mut mesh = Mesh::new();
        let mut objects: BTreeMap<(String, String, String), Value> = BTreeMap::new();
        for (index, (object, gone)) in changes.iter().enumerate() {
            if *gone && index % 3 == 0 {
                delete(&mut mesh, object);
                objects.remove(&identity(object));
            } else {
                apply(&mut mesh, object);
                objects.insert(identity(object), object.clone());
            }
            // Generate configuration between changes to fill the caches, which later changes must then invalidate.
            if index % 2 == 0 {
                state(&mesh);
            }
        }
        let mut whole = Mesh::new();
        for object in objects.values().rev() {
            apply(&mut whole, object);
        }
        prop_assert_eq!(state(&mesh), state(&whole));
        check(&whole, &objects);
    }

    #[test]
    fn invalidation_covers_every_change(changes in proptest::collection::vec(object(), 2..25)) {
        let mut mesh = Mesh::new();
        for object in &changes {
            let before: Vec<_> = workloads().iter().map(|who| all_resources(&mesh, who)).collect();
            let sights: Vec<_> = workloads().iter().map(|who| mesh.scope(who).version).collect();
            let stale = apply(&mut mesh, object);
            for ((who, before), sight) in workloads().iter().zip(before).zip(sights) {
                let affected = mesh.affected(&stale, who, sight);
                let known: BTreeMap<_, _> = before.into_iter().map(|(kind, it)| ((kind, it.name), it.version)).collect();
                for (kind, resource) in all_resources(&mesh, who) {
                    let same = known.get(&(kind, resource.name.clone())) == Some(&resource.version);
                    let invalidated = affected.types.contains(trireme_mesh::Types::of(kind))
                        || (kind == Kind::Endpoint && affected.endpoints.contains(&resource.name));
                    prop_assert!(same || invalidated, "{} {} was changed by {} but not invalidated: {:?}", kind, resource.name, object, affected);
                }
            }
            // Applying the same object again invalidates nothing.
            prop_assert!(apply(&mut mesh, object).is_empty());
        }
    }
}
