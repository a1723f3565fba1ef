//! Tests that Gateway API reconciliation converges and follows changes to the Gateway.

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_mesh::conditions::plan;
use trireme_reconcile::Action;

use super::{mesh_of, objects};

const DEDICATED_GATEWAY: &str = "
kind: GatewayClass
metadata: {name: istio}
spec: {controllerName: trireme.io/gateway-controller}
---
kind: Gateway
metadata: {name: own, uid: g}
spec: {gatewayClassName: istio, infrastructure: {labels: {team: a}}, listeners: [{name: a, port: 81, protocol: HTTP}]}
---
kind: HTTPRoute
metadata: {name: route}
spec: {parentRefs: [{name: own}]}";

fn find<'a>(all: &'a mut [Value], kind: &str, name: &str) -> &'a mut Value {
    all.iter_mut()
        .find(|it| it["kind"] == kind && it["metadata"]["name"] == name)
        .expect(name)
}

/// Simulates the Gateway controller: repeatedly computes its planned writes and applies them to the objects in `all`,
/// until there is nothing left to write.
fn reconcile(all: &mut Vec<Value>) {
    for second in 0..5 {
        let intents = plan(&mesh_of(all), Timestamp::from_second(second).unwrap()).intents;
        if intents.is_empty() {
            return;
        }
        for intent in intents {
            match intent.action {
                Action::Create { mut object, .. } => {
                    object["metadata"]["uid"] = json!("made");
                    all.push(object);
                }
                Action::Update { kind, object } => *find(all, kind.kind(), "own-istio") = object,
                Action::Patch {
                    kind, name, patch, ..
                } => find(all, kind.kind(), &name)["status"] = patch["status"].clone(),
                Action::Delete { kind, name, .. } => {
                    all.retain(|it| it["kind"] != kind.kind() || it["metadata"]["name"] != name)
                }
                other => panic!("{other:?}"),
            }
        }
    }
    panic!("reconciliation did not converge");
}

#[test]
fn dedicated_proxies_track_their_gateway() {
    let all = &mut objects(DEDICATED_GATEWAY).unwrap();
    let foreign = json!({"controllerName": "example.com/other", "parentRef": {"name": "theirs"}});
    find(all, "HTTPRoute", "route")["status"] = json!({"parents": [foreign]});
    let programmed = |all: &mut Vec<Value>| {
        reconcile(all);
        find(all, "Gateway", "own")["status"]["conditions"][1]["reason"].clone()
    };
    assert_eq!(programmed(all), "Pending");
    find(all, "Deployment", "own-istio")["status"] = json!({"readyReplicas": 1});
    assert_eq!(programmed(all), "AddressNotAssigned");
    find(all, "Service", "own-istio")["status"] =
        json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    assert_eq!(programmed(all), "Programmed");
    assert_eq!(
        find(all, "Gateway", "own")["status"]["listeners"][0]["attachedRoutes"],
        1
    );

    find(all, "Deployment", "own-istio")["spec"]["replicas"] = json!(3);
    let spec = &mut find(all, "Gateway", "own")["spec"];
    spec["listeners"][0]["port"] = json!(82);
    spec["infrastructure"]["labels"] = json!({"crew": "b"});
    reconcile(all);
    assert_eq!(
        find(all, "Service", "own-istio")["spec"]["ports"][0]["port"],
        82
    );
    let spec = &find(all, "Deployment", "own-istio")["spec"];
    let labels = &spec["template"]["metadata"]["labels"];
    assert_eq!(
        json!([spec["replicas"], labels["team"], labels["crew"]]),
        json!([3, null, "b"])
    );

    find(all, "Gateway", "own")["spec"]["gatewayClassName"] = json!("other");
    reconcile(all);
    assert!(all.iter().all(|it| it["metadata"]["name"] != "own-istio"));
    assert_eq!(
        find(all, "HTTPRoute", "route")["status"],
        json!({"parents": [foreign]})
    );
}

#[test]
fn unowned_objects_are_not_adopted() {
    let all = &mut objects(&format!(
        "{DEDICATED_GATEWAY}\n---\nkind: ServiceAccount\nmetadata: {{name: own-istio}}"
    ))
    .unwrap();
    reconcile(all);
    assert!(all.iter().all(|it| it["kind"] != "Deployment"));
    assert_eq!(
        find(all, "Gateway", "own")["status"]["conditions"][1]["reason"],
        "NoResources"
    );
}

#[test]
fn class_reports_supported_features() {
    let shared = DEDICATED_GATEWAY.replace("istio", "trireme");
    for (class, text, has_own_ports) in [
        ("istio", DEDICATED_GATEWAY, true),
        ("trireme", &shared, false),
    ] {
        let all = &mut objects(text).unwrap();
        reconcile(all);
        let features = &find(all, "GatewayClass", class)["status"]["supportedFeatures"];
        let features = features.as_array().unwrap().iter();
        let names: Vec<&str> = features.map(|it| it["name"].as_str().unwrap()).collect();
        assert!(names.is_sorted(), "{names:?}");
        for core in ["Gateway", "HTTPRoute", "GRPCRoute", "TLSRoute"] {
            assert!(names.contains(&core), "{core}");
        }
        assert_eq!(names.contains(&"GatewayPort8080"), has_own_ports);
    }
}
