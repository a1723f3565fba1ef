//! Addresses and ports belong to one Service at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::cluster::{Answer, Cluster, DEPLOYMENTS, SERVICES, deployment};
use crate::unsupported_fields::warnings;

const RANGES: &str = "/apis/networking.k8s.io/v1/servicecidrs";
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
    // Ten ports and thirteen addresses for six services that race.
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
    while let Some(made) = tasks.join_next().await {
        let made = made.unwrap();
        addresses.insert(made["spec"]["clusterIP"].as_str().unwrap().to_owned());
        ports.insert(made["spec"]["ports"][0]["nodePort"].as_i64().unwrap());
    }
    assert_eq!((addresses.len(), ports.len()), (6, 6));
    assert!(!addresses.contains("10.43.0.1"));
}

#[tokio::test]
async fn the_start_of_a_range_is_picked_last() {
    let cluster = Cluster::with(|config| config.node_port_range = 30000..=30039).await;
    let mut ports = Vec::new();
    for index in 0..25 {
        let spec = json!({"type": "NodePort"});
        let made = cluster
            .call("POST", SERVICES, service(&format!("s{index}"), spec))
            .await
            .ok();
        let address = made["spec"]["clusterIP"].as_str().unwrap();
        assert!(!address.starts_with("10.43.0."), "{address}");
        ports.push(made["spec"]["ports"][0]["nodePort"].as_i64().unwrap());
    }
    let first = ports.pop().unwrap();
    assert!(ports.iter().all(|port| *port >= 30016), "{ports:?}");
    assert!(first < 30016, "{first}");
}

#[tokio::test]
async fn an_apply_that_comes_twice_at_once_does_not_meet_its_own_port() {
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
async fn a_full_range_refuses_and_a_deletion_frees() {
    let cluster = Cluster::with(|config| config.node_port_range = 30000..=30000).await;
    cluster
        .call("POST", SERVICES, service("a", json!({"type": "NodePort"})))
        .await
        .ok();
    cluster
        .call("POST", SERVICES, service("b", json!({"type": "NodePort"})))
        .await
        .refused(
            422,
            "Invalid",
            "failed to allocate a nodePort: range is full",
        );
    let taken = service(
        "b",
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30000}]}),
    );
    cluster.call("POST", SERVICES, taken.clone()).await.refused(
        422,
        "Invalid",
        "provided port is already allocated",
    );
    cluster
        .call("DELETE", &format!("{SERVICES}/a"), Value::Null)
        .await
        .ok();
    cluster.call("POST", SERVICES, taken).await.ok();
}

#[tokio::test]
async fn an_address_is_kept_freed_and_taken_by_type() {
    let cluster = Cluster::start().await;
    let made = cluster
        .call(
            "POST",
            SERVICES,
            service("a", json!({"clusterIP": "10.43.0.9"})),
        )
        .await
        .ok();
    assert_eq!(made["spec"]["clusterIPs"], json!(["10.43.0.9"]));
    cluster
        .call(
            "POST",
            SERVICES,
            service("b", json!({"clusterIP": "10.43.0.9"})),
        )
        .await
        .refused(422, "Invalid", "provided IP is already allocated");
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

const BOTH: &str = "10.43.0.0/16,fd43::/112";

fn families(service: &Value) -> Value {
    let spec = &service["spec"];
    json!([spec["ipFamilyPolicy"], spec["ipFamilies"]])
}

#[tokio::test]
async fn a_service_has_the_families_that_it_asks_for() {
    let cluster = Cluster::with(|config| config.service_cidr = BOTH.into()).await;
    let make = async |name: &str, spec: Value| {
        let made = cluster.call("POST", SERVICES, service(name, spec)).await;
        made.ok()
    };
    let plain = make("plain", json!({})).await;
    assert_eq!(families(&plain), json!(["SingleStack", ["IPv4"]]));
    assert_eq!(plain["spec"]["clusterIPs"].as_array().unwrap().len(), 1);

    let both = make("both", json!({"ipFamilyPolicy": "PreferDualStack"})).await;
    let expected = json!(["PreferDualStack", ["IPv4", "IPv6"]]);
    assert_eq!(families(&both), expected);
    let addresses = both["spec"]["clusterIPs"].as_array().unwrap();
    assert_eq!(addresses.len(), 2);
    assert_eq!(both["spec"]["clusterIP"], addresses[0]);
    assert!(addresses[0].as_str().unwrap().starts_with("10.43."));
    assert!(addresses[1].as_str().unwrap().starts_with("fd43::"));

    let six = json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]});
    let six = make("six", six).await;
    let first = six["spec"]["clusterIP"].as_str().unwrap();
    assert!(first.starts_with("fd43::"), "{first}");
}

#[tokio::test]
async fn a_second_address_is_taken_and_freed_like_the_first() {
    let cluster = Cluster::with(|config| config.service_cidr = BOTH.into()).await;
    let named = |name: &str, first: &str| {
        let both = json!([first, "fd43::f"]);
        let policy = "RequireDualStack";
        service(
            name,
            json!({"ipFamilyPolicy": policy, "clusterIP": first, "clusterIPs": both}),
        )
    };
    let made = cluster.call("POST", SERVICES, named("a", "10.43.0.9"));
    made.await.ok();
    let taken = cluster.call("POST", SERVICES, named("b", "10.43.0.8"));
    taken
        .await
        .refused(422, "Invalid", "provided IP is already allocated");
    let outside = json!({"clusterIP": "fd44::1"});
    let outside = cluster.call("POST", SERVICES, service("c", outside));
    outside
        .await
        .refused(422, "Invalid", "not in the valid range");

    // One that goes back to one family gives the other's address away.
    let path = format!("{SERVICES}/a");
    let policy = |policy: &str| json!({"spec": {"ipFamilyPolicy": policy}});
    let patch = async |body: Value| cluster.patch(&path, "merge-patch+json", body).await;
    let single = patch(policy("SingleStack")).await.ok();
    assert_eq!(single["spec"]["clusterIPs"], json!(["10.43.0.9"]));
    assert_eq!(families(&single), json!(["SingleStack", ["IPv4"]]));
    let free = cluster.call("POST", SERVICES, named("b", "10.43.0.8"));
    free.await.ok();
    // And gets another when it wants both again.
    let again = patch(policy("PreferDualStack")).await.ok();
    let addresses = again["spec"]["clusterIPs"].as_array().unwrap();
    assert_eq!((addresses.len(), &addresses[0]), (2, &json!("10.43.0.9")));
    assert_ne!(addresses[1], "fd43::f");
}

#[tokio::test]
async fn a_cluster_of_one_family_refuses_to_promise_both() {
    let cluster = Cluster::start().await;
    let call = |name: &str, spec: Value| cluster.call("POST", SERVICES, service(name, spec));
    let refused = call("a", json!({"ipFamilyPolicy": "RequireDualStack"})).await;
    refused.refused(422, "Invalid", "not configured for dual-stack services");
    let refused = call("a", json!({"ipFamilies": ["IPv6"]})).await;
    refused.refused(422, "Invalid", "not configured on this cluster");
    let made = call("a", json!({"ipFamilyPolicy": "PreferDualStack"})).await;
    assert_eq!(families(&made.ok()), json!(["PreferDualStack", ["IPv4"]]));
}

/// Writes the status that says that a Service has an address out of a pool.
async fn assign(cluster: &Cluster, name: &str, address: &str) -> Answer {
    let condition = json!({"type": "AddressFromPool", "status": "True", "reason": "Assigned",
        "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z"});
    let status = json!({"status": {
        "conditions": [condition], "loadBalancer": {"ingress": [{"ip": address}]}}});
    let path = format!("{SERVICES}/{name}/status");
    cluster.patch(&path, "merge-patch+json", status).await
}

#[tokio::test]
async fn an_address_out_of_a_pool_is_one_services_alone() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c"] {
        let made = service(name, json!({"type": "LoadBalancer"}));
        cluster.call("POST", SERVICES, made).await.ok();
    }
    // Two leaders that have not heard of each other choose the same.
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
    let why = format!("192.0.2.7 is the address of service default/{winner}");
    let again = assign(&cluster, loser, "192.0.2.7").await;
    again.refused(409, "Conflict", &why);
    // It is free when its Service has another one, and when that is gone.
    assign(&cluster, winner, "192.0.2.8").await.ok();
    assign(&cluster, loser, "192.0.2.7").await.ok();
    let path = format!("{SERVICES}/{winner}");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assign(&cluster, "c", "192.0.2.8").await.ok();
    // The nodes' addresses are everybody's.
    for name in [loser, "c"] {
        let status = json!({"status": {
            "conditions": null, "loadBalancer": {"ingress": [{"ip": "192.0.2.20"}]}}});
        let path = format!("{SERVICES}/{name}/status");
        cluster.patch(&path, "merge-patch+json", status).await.ok();
    }
}

#[tokio::test]
async fn who_leads_nowhere_is_told_when_it_can_be_known() {
    let cluster = Cluster::start().await;
    let to = |app: &str, port: &str| {
        let ports = json!([{"port": 80, "targetPort": port}]);
        json!({"selector": {"app": app}, "ports": ports})
    };
    // Its pods come later, in the same manifest.
    let first = service("first", to("first", "http"));
    let made = cluster.call("POST", SERVICES, first).await;
    assert_eq!(warnings(&made), [""; 0]);
    made.ok();
    let mut web = deployment("web");
    web["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"name": "http", "containerPort": 8080}]);
    cluster.call("POST", DEPLOYMENTS, web).await.ok();
    let wrong = cluster.call("POST", SERVICES, service("web", to("wbe", "http")));
    let told = warnings(&wrong.await);
    assert_eq!(told.len(), 1);
    let why =
        "no pod has the labels app=wbe; no Service leads to Deployment web, which has app=web";
    assert!(told[0].contains(why), "{told:?}");
    let path = format!("{SERVICES}/web");
    let change = async |spec: Value| {
        let patch = json!({ "spec": spec });
        let changed = cluster.patch(&path, "merge-patch+json", patch).await;
        let told = warnings(&changed).join("\n");
        changed.ok();
        told
    };
    let told = change(to("web", "web")).await;
    assert!(told.contains("its pods have no TCP port"), "{told}");
    assert_eq!(change(to("web", "http")).await, "");
    assert!(change(to("gone", "http")).await.contains("app=gone"));
    // Nothing new: the condition goes on telling.
    let labels = json!({"metadata": {"labels": {"a": "b"}}});
    let changed = cluster.patch(&path, "merge-patch+json", labels).await;
    assert_eq!(warnings(&changed), [""; 0]);
}

#[tokio::test]
async fn a_further_range_gives_addresses_until_it_is_deleted() {
    let cluster = Cluster::with(|config| config.service_cidr = "10.43.0.0/29".into()).await;
    let create = |name: &str, spec: Value| cluster.call("POST", SERVICES, service(name, spec));
    for name in ["a", "b", "c", "d", "e"] {
        create(name, json!({})).await.ok();
    }
    create("f", json!({}))
        .await
        .refused(422, "Invalid", "range is full");
    let more = json!({"metadata": {"name": "more", "finalizers": ["example.com/hold"]}, "spec": {"cidrs": ["10.44.0.0/24"]}});
    cluster.call("POST", RANGES, more).await.ok();
    let made = create("f", json!({})).await.ok();
    assert!(
        made["spec"]["clusterIP"]
            .as_str()
            .unwrap()
            .starts_with("10.44.0.")
    );
    create("g", json!({"clusterIP": "10.44.0.1"})).await.ok();
    let outside = create("h", json!({"clusterIP": "10.45.0.1"})).await;
    outside.refused(422, "Invalid", "10.43.0.0/29, 10.44.0.0/24");

    cluster
        .call("DELETE", &format!("{RANGES}/more"), Value::Null)
        .await
        .ok();
    create("h", json!({}))
        .await
        .refused(422, "Invalid", "range is full");
    let label = json!({"metadata": {"labels": {"still": "there"}}});
    cluster
        .patch(&format!("{SERVICES}/g"), "merge-patch+json", label)
        .await
        .ok();
}

#[tokio::test]
async fn ranges_are_held_to_what_the_servers_have() {
    let cluster = Cluster::start().await;
    let first = format!("{RANGES}/kubernetes");
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    let shown = cluster.patch(&first, "merge-patch+json", label).await.ok();
    assert_eq!(shown["spec"]["cidrs"], json!(["10.43.0.0/16"]));
    let deleted = cluster.call("DELETE", &first, Value::Null).await;
    deleted.refused(403, "Forbidden", "create another ServiceCIDR");
    let range = |cidrs: &[&str]| json!({"metadata": {"name": "more"}, "spec": {"cidrs": cidrs}});
    for (wrong, why) in [
        (range(&[]), "at least one"),
        (range(&["10.44.0.0"]), "no prefix length"),
        (range(&["10.44.0.7/24"]), "10.44.0.0/24"),
        (range(&["10.44.0.0/24", "10.45.0.0/24"]), "each IP family"),
        (range(&["fd44::/112"]), "no IPv6"),
    ] {
        cluster
            .call("POST", RANGES, wrong)
            .await
            .refused(422, "Invalid", why);
    }
    cluster
        .call("POST", RANGES, range(&["10.44.0.0/24"]))
        .await
        .ok();
    let moved = cluster
        .call("PUT", &format!("{RANGES}/more"), range(&["10.45.0.0/24"]))
        .await;
    moved.refused(422, "Invalid", "immutable");
}

#[tokio::test]
async fn an_address_is_set_aside_or_a_services_and_never_both() {
    let cluster = Cluster::with(|config| config.service_cidr = "10.43.0.0/29".into()).await;
    let set_aside = |address: &str| {
        let parent = json!({"group": "example.com", "resource": "routers", "name": "edge"});
        cluster.call(
            "POST",
            ADDRESSES,
            json!({"metadata": {"name": address}, "spec": {"parentRef": parent}}),
        )
    };
    let create = |name: &str, spec: Value| cluster.call("POST", SERVICES, service(name, spec));
    set_aside("10.43.0.1")
        .await
        .refused(409, "AlreadyExists", "10.43.0.1");
    set_aside("fd43:0::7")
        .await
        .refused(422, "Invalid", "fd43::7");
    set_aside("edge")
        .await
        .refused(422, "Invalid", "valid IP address");
    for last in 3..=6 {
        let address = format!("10.43.0.{last}");
        let named = create(&format!("s{last}"), json!({"clusterIP": address}));
        let (one, other) = tokio::join!(set_aside(&address), named);
        let refused = [one, other].map(|answer| answer.body["kind"] == "Status");
        assert_ne!(refused[0], refused[1], "{address}");
    }
    set_aside("10.43.0.2").await.ok();
    create("a", json!({}))
        .await
        .refused(422, "Invalid", "range is full");
    let path = format!("{ADDRESSES}/10.43.0.2");
    let other = json!({"spec": {"parentRef": {"name": "core"}}});
    cluster
        .patch(&path, "merge-patch+json", other)
        .await
        .refused(422, "Invalid", "immutable");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(
        create("a", json!({})).await.ok()["spec"]["clusterIP"],
        "10.43.0.2"
    );
}
