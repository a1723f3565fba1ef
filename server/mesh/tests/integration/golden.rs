//! Golden tests for xDS generation. `golden/NAME.yaml` contains the input objects, and `golden/NAME.txt` contains the
//! configuration that is expected from them.
//!
//! Comments at the top of the YAML file control the output. `# for: sidecar default app=web` selects the workload. `#
//! show: routes 80` selects the resources to render, by resource type and full or partial name. Set `MESH_GOLDEN=write`
//! to regenerate the text files.

use std::path::Path;

use serde_json::json;
use trireme_mesh::{Kind, Mesh};
use trireme_proxy_xds::pb::envoy::config::cluster::v3::Cluster;
use trireme_proxy_xds::pb::envoy::config::core::v3::address::Address;
use trireme_proxy_xds::pb::envoy::config::listener::v3::Listener;
use trireme_proxy_xds::unpack;

use crate::support::{self, all_resources, mesh, render::render, workload};

fn render_case(text: &str, yaml: &str) -> String {
    let mesh = mesh(yaml);
    let mut out = String::new();
    let mut client = workload("sidecar default");
    for line in text.lines().take_while(|line| line.starts_with('#')) {
        if let Some(text) = line.strip_prefix("# for: ") {
            client = workload(text);
            out += &format!("## for {text}\n");
        }
        if let Some(text) = line.strip_prefix("# show: ") {
            let (kind, part) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
            let kind = match kind {
                "listeners" => Kind::Listener,
                "routes" => Kind::Route,
                "clusters" => Kind::Cluster,
                "endpoints" => Kind::Endpoint,
                other => panic!("unknown resource type {other}"),
            };
            let mut found = false;
            for (resource_kind, resource) in all_resources(&mesh, &client) {
                if resource_kind == kind
                    && (resource.name == part
                        || (part.len() > 5 && resource.name.contains(part))
                        || part.is_empty())
                {
                    out += &render(kind, &resource);
                    found = true;
                }
            }
            if !found {
                out += &format!("no {text}\n");
            }
        }
    }
    out
}

#[test]
fn generated_config_matches_golden_files() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let write = std::env::var("MESH_GOLDEN").is_ok_and(|it| it == "write");
    let base = std::fs::read_to_string(folder.join("base.yaml")).expect("base.yaml");
    let mut failures = Vec::new();
    let mut names: Vec<_> = std::fs::read_dir(&folder)
        .expect("failed to read the golden directory")
        .map(|entry| entry.expect("failed to read a directory entry").path())
        .filter(|path| path.extension().is_some_and(|it| it == "yaml"))
        .filter(|path| !path.ends_with("base.yaml"))
        .collect();
    names.sort();
    assert!(names.len() >= 10, "golden files are missing");
    for path in names {
        let text = std::fs::read_to_string(&path).expect("YAML");
        let got = render_case(&text, &format!("{base}\n---\n{text}"));
        let expected = path.with_extension("txt");
        if write {
            std::fs::write(&expected, &got).expect("failed to write the golden file");
            continue;
        }
        let want = std::fs::read_to_string(&expected).unwrap_or_default();
        if want != got {
            failures.push(format!(
                "{}\n--- expected\n{want}\n--- got\n{got}",
                path.display()
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The mesh may learn a node's locality labels after it has seen the node's pods. The proxies on that node must then
/// get new locality priorities.
#[test]
fn node_locality_change_invalidates_its_proxies() {
    let base = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/base.yaml");
    let mut mesh = mesh(&std::fs::read_to_string(base).expect("base.yaml"));
    let node = serde_json::json!({"apiVersion": "v1", "kind": "Node", "metadata": {
        "name": "node-2", "labels": {"topology.kubernetes.io/region": "asia"}}});
    let invalidation = support::apply(&mut mesh, &node);
    let pods = mesh.view().pods.iter();
    let pods_on_node: Vec<_> = pods.filter(|(_, pod)| pod.node == "node-2").collect();
    assert!(!pods_on_node.is_empty());
    assert_eq!(invalidation.workloads.len(), pods_on_node.len());
    assert!(
        pods_on_node
            .iter()
            .all(|(key, _)| invalidation.workloads.contains(key))
    );
    assert!(support::apply(&mut mesh, &node).is_empty());
}

/// Makes the test Service `reviews` dual-stack by giving it an IPv6 cluster IP and an IPv6 endpoint. Also adds an
/// IPv6-only Service.
fn add_ipv6(mesh: &mut Mesh, base: &str) {
    let mut all = support::documents(base).into_iter();
    let reviews = all.find(|it| it["kind"] == "Service" && it["metadata"]["name"] == "reviews");
    let mut reviews = reviews.expect("reviews");
    reviews["spec"]["clusterIPs"] = json!([reviews["spec"]["clusterIP"], "fd43::20"]);
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "reviews-6", "namespace": "default",
            "labels": {"kubernetes.io/service-name": "reviews"}},
        "addressType": "IPv6", "ports": [{"name": "http", "port": 9080}],
        "endpoints": [{"addresses": ["fd42::1"], "conditions": {"ready": true}}]});
    let ipv6_only = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "six", "namespace": "default"},
        "spec": {"clusterIP": "fd43::6", "clusterIPs": ["fd43::6"], "ports": [{"name": "tcp", "port": 70}]}});
    for object in [reviews, slice, ipv6_only] {
        support::apply(mesh, &object);
    }
}

fn base() -> String {
    let base = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/base.yaml");
    std::fs::read_to_string(base).expect("base.yaml")
}

#[test]
fn ipv4_proxies_receive_no_ipv6_config() {
    let mut mesh = mesh(&base());
    let resources = |mesh: &Mesh| {
        let all = all_resources(mesh, &workload("sidecar default")).into_iter();
        all.map(|(_, resource)| resource.body).collect::<Vec<_>>()
    };
    let before = resources(&mesh);
    add_ipv6(&mut mesh, &base());
    assert!(resources(&mesh) == before);
}

#[test]
fn proxy_uses_its_pods_ip_families() {
    let mut mesh = mesh(&base());
    add_ipv6(&mut mesh, &base());
    let both = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "both", "namespace": "default"},
        "spec": {"clusterIPs": ["10.96.7.7", "fd43::77"], "ports": [{"name": "tcp", "port": 71}]}});
    support::apply(&mut mesh, &both);
    for (pod_ips, listeners, any, endpoint, sources) in [
        (
            &["10.42.9.9"][..],
            [true, false, false],
            &["0.0.0.0"][..],
            false,
            &["127.0.0.6"][..],
        ),
        (
            &["10.42.9.9", "fd42::99"],
            [true; 3],
            &["0.0.0.0", "::"],
            false,
            &["127.0.0.6", "::6"],
        ),
        (
            &["fd42::99", "10.42.9.9"],
            [true; 3],
            &["0.0.0.0", "::"],
            true,
            &["::6", "127.0.0.6"],
        ),
        (&["fd42::99"], [false, true, true], &["::"], true, &["::6"]),
    ] {
        let mut client = workload("sidecar default");
        pod_ips[0].clone_into(&mut client.address);
        let all: Vec<_> = pod_ips.iter().map(|ip| json!({"ip": ip})).collect();
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": client.name, "namespace": "default"},
            "status": {"podIP": pod_ips[0], "podIPs": all}});
        support::apply(&mut mesh, &pod);
        let resources = all_resources(&mesh, &client);
        let find = |kind: Kind, name: &str| {
            let found = resources
                .iter()
                .find(|it| it.0 == kind && it.1.name == name);
            found.map(|(_, resource)| &resource.body)
        };
        let names = ["10.96.7.7_71", "fd43::77_71", "fd43::6_70"];
        assert_eq!(
            names.map(|name| find(Kind::Listener, name).is_some()),
            listeners,
            "{pod_ips:?}"
        );

        let listener: Listener = unpack(find(Kind::Listener, "virtualInbound").unwrap()).unwrap();
        let further = listener
            .additional_addresses
            .into_iter()
            .map(|it| it.address);
        let places = [listener.address].into_iter().chain(further);
        let places = places.filter_map(|place| match place?.address? {
            Address::SocketAddress(socket) => Some(socket.address),
            _ => None,
        });
        assert_eq!(places.collect::<Vec<_>>(), any);

        let inbound: Cluster =
            unpack(find(Kind::Cluster, "InboundPassthroughCluster").unwrap()).unwrap();
        let bind = inbound.upstream_bind_config.unwrap();
        let further = bind
            .extra_source_addresses
            .into_iter()
            .filter_map(|it| it.address);
        let found = bind.source_address.into_iter().chain(further);
        assert_eq!(found.map(|it| it.address).collect::<Vec<_>>(), sources);

        let reviews = "outbound|9080||reviews.default.svc.cluster.local";
        let endpoints = String::from_utf8_lossy(&find(Kind::Endpoint, reviews).unwrap().value);
        assert_eq!(endpoints.contains("fd42::1"), endpoint, "{pod_ips:?}");
        assert_eq!(endpoints.contains("10.42."), !endpoint, "{pod_ips:?}");
    }
}
