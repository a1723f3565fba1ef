//! Tests for Service IP and node port allocation, ServiceCIDRs and IPAddresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::cluster::{Cluster, DEPLOYMENTS, SERVICES, TestResponse, deployment};
use crate::unsupported_fields::warnings;

const SERVICE_CIDRS: &str = "/apis/networking.k8s.io/v1/servicecidrs";
const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";

fn service(name: &str, spec: Value) -> Value {
    let mut spec = spec;
    if spec["ports"].is_null() {
        spec["ports"] = json!([{"port": 80}]);
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn racing_services_get_different_addresses_and_ports() {
    // Six Services are created concurrently in a cluster that has only ten node ports and thirteen free ClusterIPs, so
    // their allocations are likely to collide.
    let cluster = Cluster::with(|config| {
        config.service_cidr = "10.43.0.0/28".into();
        config.node_port_range = 30000..=30009;
    })
    .await;
    let cluster = Arc::new(cluster);
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..6 {
        let cluster = cluster.clone();
        tasks.spawn(async move {
            cluster
                .call(
                    "POST",
                    SERVICES,
                    service(&format!("s{index}"), json!({"type": "NodePort"})),
                )
                .await
                .ok()
        });
    }

    let mut addresses = BTreeSet::new();
    let mut ports = BTreeSet::new();
    while let Some(created) = tasks.join_next().await {
        let created = created.unwrap();
        addresses.insert(created["spec"]["clusterIP"].as_str().unwrap().to_owned());
        ports.insert(created["spec"]["ports"][0]["nodePort"].as_i64().unwrap());
    }
    assert_eq!((addresses.len(), ports.len()), (6, 6));
    assert!(!addresses.contains("10.43.0.1"));
}

#[tokio::test]
async fn static_band_is_allocated_last() {
    let cluster = Cluster::with(|config| config.node_port_range = 30000..=30039).await;
    let mut ports = Vec::new();
    for index in 0..25 {
        let spec = json!({"type": "NodePort"});
        let created = cluster
            .call("POST", SERVICES, service(&format!("s{index}"), spec))
            .await
            .ok();
        let address = created["spec"]["clusterIP"].as_str().unwrap();
        assert!(!address.starts_with("10.43.0."), "{address}");
        ports.push(created["spec"]["ports"][0]["nodePort"].as_i64().unwrap());
    }
    let first = ports.pop().unwrap();
    assert!(ports.iter().all(|port| *port >= 30016), "{ports:?}");
    assert!(first < 30016, "{first}");
}

#[tokio::test]
async fn concurrent_identical_applies_do_not_conflict_on_node_port() {
    let cluster = Cluster::start().await;
    for port in 30000..30020 {
        let name = format!("s{port}");
        let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]});
        let path = format!("{SERVICES}/{name}?fieldManager=test");
        let apply = || cluster.patch(&path, "apply-patch+yaml", service(&name, spec.clone()));
        let (one, other) = tokio::join!(apply(), apply());
        assert_eq!(one.ok()["metadata"]["uid"], other.ok()["metadata"]["uid"]);
    }
}

#[tokio::test]
async fn full_range_rejects_until_a_service_is_deleted() {
    let cluster = Cluster::with(|config| config.node_port_range = 30000..=30000).await;
    cluster
        .call("POST", SERVICES, service("a", json!({"type": "NodePort"})))
        .await
        .ok();
    cluster
        .call("POST", SERVICES, service("b", json!({"type": "NodePort"})))
        .await
        .assert_error(
            422,
            "Invalid",
            "failed to allocate a nodePort: range is full",
        );
    let conflicting = service(
        "b",
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30000}]}),
    );
    cluster
        .call("POST", SERVICES, conflicting.clone())
        .await
        .assert_error(422, "Invalid", "provided port is already allocated");
    cluster
        .call("DELETE", &format!("{SERVICES}/a"), Value::Null)
        .await
        .ok();
    cluster.call("POST", SERVICES, conflicting).await.ok();
}

#[tokio::test]
async fn type_changes_keep_release_and_allocate_ips() {
    let cluster = Cluster::start().await;
    let created = cluster
        .call(
            "POST",
            SERVICES,
            service("a", json!({"clusterIP": "10.43.0.9"})),
        )
        .await
        .ok();
    assert_eq!(created["spec"]["clusterIPs"], json!(["10.43.0.9"]));
    cluster
        .call(
            "POST",
            SERVICES,
            service("b", json!({"clusterIP": "10.43.0.9"})),
        )
        .await
        .assert_error(422, "Invalid", "provided IP is already allocated");

    let path = format!("{SERVICES}/a");
    let to_port = cluster
        .patch(
            &path,
            "merge-patch+json",
            json!({"spec": {"type": "NodePort"}}),
        )
        .await
        .ok();
    let port = to_port["spec"]["ports"][0]["nodePort"].as_i64().unwrap();
    assert!((30000..=32767).contains(&port));
    assert_eq!(to_port["spec"]["clusterIP"], "10.43.0.9");

    let back = cluster
        .patch(
            &path,
            "merge-patch+json",
            json!({"spec": {"type": "ClusterIP"}}),
        )
        .await
        .ok();
    assert!(back["spec"]["ports"][0].get("nodePort").is_none(), "{back}");

    let again = service(
        "b",
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}),
    );
    cluster.call("POST", SERVICES, again).await.ok();

    let external = json!({"spec": {"type": "ExternalName", "externalName": "example.com"}});
    let external = cluster
        .patch(&path, "merge-patch+json", external)
        .await
        .ok();
    assert!(external["spec"].get("clusterIP").is_none(), "{external}");
    cluster
        .call(
            "POST",
            SERVICES,
            service("c", json!({"clusterIP": "10.43.0.9"})),
        )
        .await
        .ok();

    let headless = cluster
        .call("POST", SERVICES, service("d", json!({"clusterIP": "None"})))
        .await
        .ok();
    assert_eq!(headless["spec"]["clusterIP"], "None");
}

const DUAL_STACK: &str = "10.43.0.0/16,fd43::/112";

fn families(service: &Value) -> Value {
    let spec = &service["spec"];
    json!([spec["ipFamilyPolicy"], spec["ipFamilies"]])
}

#[tokio::test]
async fn service_gets_requested_ip_families() {
    let cluster = Cluster::with(|config| config.service_cidr = DUAL_STACK.into()).await;
    let create = async |name: &str, spec: Value| {
        let created = cluster.call("POST", SERVICES, service(name, spec)).await;
        created.ok()
    };
    let plain = create("plain", json!({})).await;
    assert_eq!(families(&plain), json!(["SingleStack", ["IPv4"]]));
    assert_eq!(plain["spec"]["clusterIPs"].as_array().unwrap().len(), 1);

    let both = create("both", json!({"ipFamilyPolicy": "PreferDualStack"})).await;
    let expected = json!(["PreferDualStack", ["IPv4", "IPv6"]]);
    assert_eq!(families(&both), expected);
    let addresses = both["spec"]["clusterIPs"].as_array().unwrap();
    assert_eq!(addresses.len(), 2);
    assert_eq!(both["spec"]["clusterIP"], addresses[0]);
    assert!(addresses[0].as_str().unwrap().starts_with("10.43."));
    assert!(addresses[1].as_str().unwrap().starts_with("fd43::"));

    let six = json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]});
    let six = create("six", six).await;
    let first = six["spec"]["clusterIP"].as_str().unwrap();
    assert!(first.starts_with("fd43::"), "{first}");
}

#[tokio::test]
async fn secondary_ip_is_allocated_and_released() {
    let cluster = Cluster::with(|config| config.service_cidr = DUAL_STACK.into()).await;
    let with_ip = |name: &str, first: &str| {
        let both = json!([first, "fd43::f"]);
        let policy = "RequireDualStack";
        service(
            name,
            json!({"ipFamilyPolicy": policy, "clusterIP": first, "clusterIPs": both}),
        )
    };
    let created = cluster.call("POST", SERVICES, with_ip("a", "10.43.0.9"));
    created.await.ok();
    let conflicting = cluster.call("POST", SERVICES, with_ip("b", "10.43.0.8"));
    conflicting
        .await
        .assert_error(422, "Invalid", "provided IP is already allocated");
    let outside = json!({"clusterIP": "fd44::1"});
    let outside = cluster.call("POST", SERVICES, service("c", outside));
    outside
        .await
        .assert_error(422, "Invalid", "not in the valid range");

    // Changing a dual-stack Service to single-stack releases its secondary ClusterIP, which another Service can then
    // use.
    let path = format!("{SERVICES}/a");
    let policy = |policy: &str| json!({"spec": {"ipFamilyPolicy": policy}});
    let patch = async |body: Value| cluster.patch(&path, "merge-patch+json", body).await;
    let single = patch(policy("SingleStack")).await.ok();
    assert_eq!(single["spec"]["clusterIPs"], json!(["10.43.0.9"]));
    assert_eq!(families(&single), json!(["SingleStack", ["IPv4"]]));
    let free = cluster.call("POST", SERVICES, with_ip("b", "10.43.0.8"));
    free.await.ok();
    // Upgrading to dual-stack again allocates a new secondary IP.
    let again = patch(policy("PreferDualStack")).await.ok();
    let addresses = again["spec"]["clusterIPs"].as_array().unwrap();
    assert_eq!((addresses.len(), &addresses[0]), (2, &json!("10.43.0.9")));
    assert_ne!(addresses[1], "fd43::f");
}

#[tokio::test]
async fn single_stack_cluster_rejects_required_dual_stack() {
    let cluster = Cluster::start().await;
    let call = |name: &str, spec: Value| cluster.call("POST", SERVICES, service(name, spec));
    let rejected = call("a", json!({"ipFamilyPolicy": "RequireDualStack"})).await;
    rejected.assert_error(422, "Invalid", "not configured for dual-stack services");
    let rejected = call("a", json!({"ipFamilies": ["IPv6"]})).await;
    rejected.assert_error(422, "Invalid", "not configured on this cluster");
    let created = call("a", json!({"ipFamilyPolicy": "PreferDualStack"})).await;
    assert_eq!(
        families(&created.ok()),
        json!(["PreferDualStack", ["IPv4"]])
    );
}

/// Assigns a load balancer IP from an address pool to a Service, by patching the Service's status.
async fn assign(cluster: &Cluster, name: &str, address: &str) -> TestResponse {
    let condition = json!({"type": "AddressFromPool", "status": "True", "reason": "Assigned",
        "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z"});
    let status = json!({"status": {
        "conditions": [condition], "loadBalancer": {"ingress": [{"ip": address}]}}});
    let path = format!("{SERVICES}/{name}/status");
    cluster.patch(&path, "merge-patch+json", status).await
}

#[tokio::test]
async fn pool_address_is_exclusive_to_one_service() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c"] {
        let created = service(name, json!({"type": "LoadBalancer"}));
        cluster.call("POST", SERVICES, created).await.ok();
    }

    // Assign the same load balancer IP to two Services concurrently, as two leaders might if neither saw the other's
    // write. Only one assignment may succeed.
    let (one, other) = tokio::join!(
        assign(&cluster, "a", "192.0.2.7"),
        assign(&cluster, "b", "192.0.2.7")
    );
    let (winner, loser) = match one.code {
        200 => ("a", "b"),
        _ => ("b", "a"),
    };
    let mut codes = [one.code, other.code];
    codes.sort_unstable();
    assert_eq!(codes, [200, 409]);

    let message = format!("192.0.2.7 is already allocated to service default/{winner}");
    let again = assign(&cluster, loser, "192.0.2.7").await;
    again.assert_error(409, "Conflict", &message);
    // A load balancer IP is released when its Service is assigned a different IP or is deleted.
    assign(&cluster, winner, "192.0.2.8").await.ok();
    assign(&cluster, loser, "192.0.2.7").await.ok();

    let path = format!("{SERVICES}/{winner}");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assign(&cluster, "c", "192.0.2.8").await.ok();
    // Several Services can share a load balancer IP that is a node's address, because such an IP does not come from an
    // address pool.
    for name in [loser, "c"] {
        let status = json!({"status": {
            "conditions": null, "loadBalancer": {"ingress": [{"ip": "192.0.2.20"}]}}});
        let path = format!("{SERVICES}/{name}/status");
        cluster.patch(&path, "merge-patch+json", status).await.ok();
    }
}

#[tokio::test]
async fn unmatched_selector_or_port_produces_warning() {
    let cluster = Cluster::start().await;
    let to = |app: &str, port: &str| {
        let ports = json!([{"port": 80, "targetPort": port}]);
        json!({"selector": {"app": app}, "ports": ports})
    };

    // A selector that matches no pods yet causes no warning, because the pods may be defined later in the same
    // manifest.
    let first = service("first", to("first", "http"));
    let created = cluster.call("POST", SERVICES, first).await;
    assert_eq!(warnings(&created), [""; 0]);
    created.ok();

    let mut web = deployment("web");
    web["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"name": "http", "containerPort": 8080}]);
    cluster.call("POST", DEPLOYMENTS, web).await.ok();
    let invalid = cluster.call("POST", SERVICES, service("web", to("wbe", "http")));
    let actual = warnings(&invalid.await);
    assert_eq!(actual.len(), 1);

    let message = "no pod has the labels app=wbe; the intended target may be Deployment web, which no Service selects and which has app=web";
    assert!(actual[0].contains(message), "{actual:?}");
    let path = format!("{SERVICES}/web");
    let change = async |spec: Value| {
        let patch = json!({ "spec": spec });
        let changed = cluster.patch(&path, "merge-patch+json", patch).await;
        let actual = warnings(&changed).join("\n");
        changed.ok();
        actual
    };
    let actual = change(to("web", "web")).await;
    assert!(
        actual.contains("the selected pods have no TCP port"),
        "{actual}"
    );
    assert_eq!(change(to("web", "http")).await, "");
    assert!(change(to("gone", "http")).await.contains("app=gone"));

    // An update that changes only labels does not repeat the warning that the Service's selector matches no pods. The
    // Service's status condition keeps reporting that problem.
    let labels = json!({"metadata": {"labels": {"a": "b"}}});
    let changed = cluster.patch(&path, "merge-patch+json", labels).await;
    assert_eq!(warnings(&changed), [""; 0]);
}

#[tokio::test]
async fn additional_service_cidr_is_used_until_deleted() {
    let cluster = Cluster::with(|config| config.service_cidr = "10.43.0.0/29".into()).await;
    let create = |name: &str, spec: Value| cluster.call("POST", SERVICES, service(name, spec));
    for name in ["a", "b", "c", "d", "e"] {
        create(name, json!({})).await.ok();
    }
    create("f", json!({}))
        .await
        .assert_error(422, "Invalid", "range is full");
    let more = json!({"metadata": {"name": "more", "finalizers": ["example.com/hold"]}, "spec": {"cidrs": ["10.44.0.0/24"]}});
    cluster.call("POST", SERVICE_CIDRS, more).await.ok();
    let created = create("f", json!({})).await.ok();
    assert!(
        created["spec"]["clusterIP"]
            .as_str()
            .unwrap()
            .starts_with("10.44.0.")
    );
    create("g", json!({"clusterIP": "10.44.0.1"})).await.ok();
    let outside = create("h", json!({"clusterIP": "10.45.0.1"})).await;
    outside.assert_error(422, "Invalid", "10.43.0.0/29, 10.44.0.0/24");

    cluster
        .call("DELETE", &format!("{SERVICE_CIDRS}/more"), Value::Null)
        .await
        .ok();
    create("h", json!({}))
        .await
        .assert_error(422, "Invalid", "range is full");
    let label = json!({"metadata": {"labels": {"still": "there"}}});
    cluster
        .patch(&format!("{SERVICES}/g"), "merge-patch+json", label)
        .await
        .ok();
}

#[tokio::test]
async fn service_cidrs_are_validated_against_server_config() {
    let cluster = Cluster::start().await;
    let first = format!("{SERVICE_CIDRS}/kubernetes");
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    let patched = cluster.patch(&first, "merge-patch+json", label).await.ok();
    assert_eq!(patched["spec"]["cidrs"], json!(["10.43.0.0/16"]));

    let deleted = cluster.call("DELETE", &first, Value::Null).await;
    deleted.assert_error(403, "Forbidden", "create another ServiceCIDR");
    let range = |cidrs: &[&str]| json!({"metadata": {"name": "more"}, "spec": {"cidrs": cidrs}});
    for (invalid, message) in [
        (range(&[]), "at least one"),
        (range(&["10.44.0.0"]), "missing prefix length"),
        (range(&["10.44.0.7/24"]), "10.44.0.0/24"),
        (range(&["10.44.0.0/24", "10.45.0.0/24"]), "each IP family"),
        (range(&["fd44::/112"]), "IPv6 is not enabled"),
    ] {
        cluster
            .call("POST", SERVICE_CIDRS, invalid)
            .await
            .assert_error(422, "Invalid", message);
    }

    cluster
        .call("POST", SERVICE_CIDRS, range(&["10.44.0.0/24"]))
        .await
        .ok();
    let moved = cluster
        .call(
            "PUT",
            &format!("{SERVICE_CIDRS}/more"),
            range(&["10.45.0.0/24"]),
        )
        .await;
    moved.assert_error(422, "Invalid", "immutable");
}

#[tokio::test]
async fn ip_cannot_be_both_reserved_and_allocated() {
    let cluster = Cluster::with(|config| config.service_cidr = "10.43.0.0/29".into()).await;
    let reserve = |address: &str| {
        let parent = json!({"group": "example.com", "resource": "routers", "name": "edge"});
        cluster.call(
            "POST",
            ADDRESSES,
            json!({"metadata": {"name": address}, "spec": {"parentRef": parent}}),
        )
    };
    let create = |name: &str, spec: Value| cluster.call("POST", SERVICES, service(name, spec));
    reserve("10.43.0.1")
        .await
        .assert_error(409, "AlreadyExists", "10.43.0.1");
    reserve("fd43:0::7")
        .await
        .assert_error(422, "Invalid", "fd43::7");
    reserve("edge")
        .await
        .assert_error(422, "Invalid", "valid IP address");
    for last in 3..=6 {
        let address = format!("10.43.0.{last}");
        let create_service = create(&format!("s{last}"), json!({"clusterIP": address}));
        let (one, other) = tokio::join!(reserve(&address), create_service);
        let rejected = [one, other].map(|response| response.body["kind"] == "Status");
        assert_ne!(rejected[0], rejected[1], "{address}");
    }

    reserve("10.43.0.2").await.ok();
    create("a", json!({}))
        .await
        .assert_error(422, "Invalid", "range is full");
    let path = format!("{ADDRESSES}/10.43.0.2");
    let other = json!({"spec": {"parentRef": {"name": "core"}}});
    cluster
        .patch(&path, "merge-patch+json", other)
        .await
        .assert_error(422, "Invalid", "immutable");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(
        create("a", json!({})).await.ok()["spec"]["clusterIP"],
        "10.43.0.2"
    );
}
