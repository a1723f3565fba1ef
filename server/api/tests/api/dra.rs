//! The kinds of resource.k8s.io.

use serde_json::{Value, json};
use trireme_api::Identity;
use trireme_model::kinds::{self, Kind};
use trireme_model::{devices, meta, patch};

use crate::cluster::{Answer, Cluster, Lines, PODS, pod, version};

const GROUP: &str = "/apis/resource.k8s.io/v1";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
const MERGE: &str = "merge-patch+json";

fn collection(kind: &Kind) -> String {
    let within = if kind.is_namespaced() {
        "/namespaces/default"
    } else {
        ""
    };
    format!("{GROUP}{within}/{}", kind.plural())
}

fn named(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name, "labels": {"test": "yes"}}, "spec": spec})
}

/// A claim's specification: one request of the class `gpu`, with more.
fn asking(mut more: Value) -> Value {
    more["deviceClassName"] = "gpu".into();
    json!({"devices": {"requests": [{"name": "a", "exactly": more}]}})
}

fn offering(node: &str, devices: Value) -> Value {
    json!({"driver": "example.com", "nodeName": node, "pool": {"name": node, "resourceSliceCount": 1}, "devices": devices})
}

fn selecting(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

async fn status(cluster: &Cluster, claim: &str, status: Value) -> Answer {
    cluster
        .patch(
            &format!("{CLAIMS}/{claim}/status"),
            MERGE,
            json!({"status": status}),
        )
        .await
}

fn allocated(admin: bool) -> Value {
    let result = json!({"request": "a", "driver": "example.com", "pool": "n", "device": "d", "adminAccess": admin});
    json!({"allocation": {"devices": {"results": [result]}}})
}

async fn see(watches: &mut [Lines], event: &str) {
    for watch in watches {
        assert_eq!(watch.shown().await, format!("{event} x"));
    }
}

/// Sets one field of an object or its status: by a patch of that type, or by `PUT`.
async fn change(cluster: &Cluster, path: &str, way: &str, pointer: &str, value: &Value) {
    let old = cluster.get(path).await.ok();
    let fields = pointer[1..].rsplit('/');
    let mut part = fields.fold(value.clone(), |inner, field| json!({field: inner}));
    for field in ["apiVersion", "kind"] {
        part[field] = old[field].clone();
    }
    meta::set_name(&mut part, meta::name(&old));
    meta::set_uid(&mut part, meta::uid(&old));
    let path = format!("{path}?fieldValidation=Strict");
    let new = match way {
        "PUT" => {
            cluster
                .call(way, &path, patch::merge(&old, &part).unwrap())
                .await
        }
        "json-patch+json" => {
            cluster
                .patch(
                    &path,
                    way,
                    json!([{"op": "add", "path": pointer, "value": value}]),
                )
                .await
        }
        "apply-patch+yaml" => {
            cluster
                .patch(&format!("{path}&fieldManager=test&force=true"), way, part)
                .await
        }
        _ => cluster.patch(&path, way, part).await,
    }
    .ok();
    assert!(version(&new) > version(&old), "{way} {path}");
    assert_ne!(new.pointer(pointer), old.pointer(pointer), "{way} {path}");
}

#[tokio::test]
async fn every_kind_is_written_in_every_way_and_watched() {
    let cluster = Cluster::start().await;
    let served = cluster.get(GROUP).await.ok();
    let label = "/metadata/labels/more";
    for (kind, spec, pointer, value) in [
        (
            kinds::DEVICE_CLASS,
            selecting("false"),
            "/spec",
            selecting("1 == 0"),
        ),
        (
            kinds::RESOURCE_CLAIM,
            asking(json!({})),
            label,
            json!("yes"),
        ),
        (
            kinds::RESOURCE_CLAIM_TEMPLATE,
            json!({"spec": asking(json!({}))}),
            label,
            json!("yes"),
        ),
        (
            kinds::RESOURCE_SLICE,
            offering("gone", Value::Null),
            "/spec/devices",
            json!([{"name": "d"}]),
        ),
    ] {
        assert!(
            served["resources"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["name"] == kind.plural())
        );
        let all = collection(kind);
        let own = format!("{all}/x");
        let lists = [all.clone(), format!("{GROUP}/{}", kind.plural())]
            .map(|it| it + "?labelSelector=test%3Dyes");
        let mut watches = Vec::new();
        for list in &lists {
            watches.push(cluster.watch(&format!("{list}&watch=true")).await);
        }
        for way in [
            "PUT",
            "strategic-merge-patch+json",
            "apply-patch+yaml",
            MERGE,
            "json-patch+json",
        ] {
            cluster
                .call(
                    "POST",
                    &format!("{all}?fieldValidation=Strict"),
                    named("x", spec.clone()),
                )
                .await
                .ok();
            see(&mut watches, "ADDED").await;
            change(&cluster, &own, way, pointer, &value).await;
            see(&mut watches, "MODIFIED").await;
            if kind == kinds::RESOURCE_CLAIM {
                change(
                    &cluster,
                    &format!("{own}/status"),
                    way,
                    "/status/allocation",
                    &json!({}),
                )
                .await;
                see(&mut watches, "MODIFIED").await;
            }
            for list in &lists {
                assert_eq!(
                    cluster.get(list).await.ok()["items"]
                        .as_array()
                        .unwrap()
                        .len(),
                    1
                );
            }
            cluster
                .call(
                    "DELETE",
                    if way == "PUT" { &lists[0] } else { &own },
                    Value::Null,
                )
                .await
                .ok();
            see(&mut watches, "DELETED").await;
            assert_eq!(cluster.get(&own).await.code, 404);
        }
    }
}

#[tokio::test]
async fn faults_are_refused_by_their_fields() {
    let cluster = Cluster::start().await;
    let (class, claim, slice) = (
        kinds::DEVICE_CLASS,
        kinds::RESOURCE_CLAIM,
        kinds::RESOURCE_SLICE,
    );
    let device = |field: &str, value: Value| offering("n", json!([{"name": "d", field: value}]));
    let costly = "device.attributes.all(a, ".repeat(4) + "a != ''))))";
    let portions = json!({"value": "8", "requestPolicy": {"default": "3", "validRange": {"min": "2", "step": "2"}}});
    for (kind, spec, fault) in [
        (class, selecting("device.colour"), "compilation failed"),
        (class, selecting("device.driver"), "must evaluate to bool"),
        (
            class,
            selecting(&costly),
            "spec.selectors[0].cel.expression: Forbidden: too complex",
        ),
        (
            class,
            json!({"config": [{"opaque": {"driver": "a", "parameters": 1}}]}),
            "must be a valid JSON object",
        ),
        (
            class,
            json!({"extendedResourceName": "gpu"}),
            "spec.extendedResourceName",
        ),
        (
            claim,
            asking(json!({"count": -1})),
            "exactly.count: Invalid value: -1",
        ),
        (
            claim,
            asking(json!({"count": 2, "allocationMode": "All"})),
            "must not be specified",
        ),
        (
            claim,
            json!({"devices": {"requests": [{"name": "a"}]}}),
            "exactly one of `exactly`, `firstAvailable`",
        ),
        (
            claim,
            json!({"devices": {"constraints": [{"matchAttribute": "numa"}]}}),
            "must include a domain",
        ),
        (
            claim,
            json!({"devices": {"constraints": [{"requests": ["a/b"]}]}}),
            "must be the name of a request",
        ),
        (
            kinds::RESOURCE_CLAIM_TEMPLATE,
            json!({"metadata": {"name": "a"}}),
            "spec.metadata.name: Forbidden",
        ),
        (slice, json!({"driver": "a"}), "exactly one of `nodeName`"),
        (
            slice,
            offering("n", json!([{"name": "d"}, {"name": "d"}])),
            "spec.devices[1]: Duplicate",
        ),
        (
            slice,
            device("attributes", json!({"v": {"version": "1"}})),
            "attributes[v].version: Invalid",
        ),
        (
            slice,
            device("attributes", json!({"v": {"ints": [1]}})),
            "attributes[v].ints: Forbidden",
        ),
        (
            slice,
            device("allNodes", json!(true)),
            "spec.devices[0].allNodes: Forbidden",
        ),
        (
            slice,
            offering(
                "n",
                json!([{"name": "d", "allowMultipleAllocations": true, "capacity": {"c": portions}}]),
            ),
            "whole number of steps",
        ),
    ] {
        cluster
            .call("POST", &collection(kind), named("x", spec))
            .await
            .refused(422, "Invalid", fault);
    }
    let mut pod = pod("a");
    pod["spec"]["containers"][0]["resources"] = json!({"claims": [{"name": "gpu"}]});
    cluster
        .call("POST", PODS, pod)
        .await
        .refused(422, "Invalid", "resources.claims[0]: Not found");
}

#[test]
fn selectors_see_attributes_and_capacities_by_domain() {
    let attributes = json!({"model": {"string": "a100"}, "v": {"version": "1.2.3"}, "other.io/numa": {"int": 1}});
    let device = devices::Traits::of(
        "a.io",
        &json!({"attributes": attributes, "capacity": {"memory": {"value": "80Gi"}}}),
    );
    for (expression, wanted) in [
        (
            "device.driver == 'a.io' && !device.allowMultipleAllocations",
            Ok(true),
        ),
        (
            "device.attributes['a.io'].model.lowerAscii().matches('^a1.*')",
            Ok(true),
        ),
        ("device.attributes['other.io'].numa == 0", Ok(false)),
        (
            "cel.bind(a, device.attributes['a.io'], a.v.isGreaterThan(semver('1.0.0')) && a.model != '')",
            Ok(true),
        ),
        (
            "device.capacity['a.io'].memory.compareTo(quantity('40Gi')) >= 0",
            Ok(true),
        ),
        (
            "has(device.attributes['b.io'].model) || 'b.io' in device.attributes",
            Ok(false),
        ),
        (
            "device.attributes['b.io'].?model.orValue('') == ''",
            Ok(true),
        ),
        (
            "device.attributes['b.io'].model == ''",
            Err("no such key: model"),
        ),
    ] {
        let selector = devices::Selector::compile(expression).unwrap();
        assert!(!selector.is_too_costly(), "{expression}");
        assert_eq!(
            selector.picks(&device).0.map_err(|error| error.to_string()),
            wanted.map_err(str::to_owned),
            "{expression}"
        );
    }
}

#[tokio::test]
async fn of_claims_that_race_for_a_device_one_gets_it() {
    let cluster = Cluster::start().await;
    let names = ["a", "b", "c", "d"];
    for name in names {
        cluster
            .call("POST", CLAIMS, named(name, asking(json!({}))))
            .await
            .ok();
    }
    let answers =
        futures_util::future::join_all(names.map(|name| status(&cluster, name, allocated(false))))
            .await;
    let (won, lost): (Vec<_>, Vec<_>) = names
        .into_iter()
        .zip(answers)
        .partition(|it| it.1.code == 200);
    assert_eq!(won.len(), 1);
    let (winner, next) = (won[0].0, lost[0].0);
    for (_, answer) in lost {
        answer.refused(409, "Conflict", "device example.com/n/d is allocated");
    }
    status(&cluster, winner, json!({"allocation": {"devices": null}}))
        .await
        .refused(422, "Invalid", "immutable");
    let report = json!({"devices": [{"driver": "example.com", "pool": "n", "device": "d", "data": {"up": true}}]});
    status(&cluster, next, report.clone()).await.refused(
        422,
        "Invalid",
        "must be an allocated device",
    );
    let applied = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": winner}, "status": report});
    cluster
        .apply(
            &format!("{CLAIMS}/{winner}/status"),
            "driver",
            false,
            applied,
        )
        .await
        .ok();
    assert_eq!(
        status(&cluster, winner, json!({"allocation": null}))
            .await
            .ok()["status"],
        json!({})
    );
    status(&cluster, next, allocated(false)).await.ok();
}

#[tokio::test]
async fn admin_access_needs_the_label_of_the_namespace() {
    let cluster = Cluster::start().await;
    let spec = asking(json!({"adminAccess": true}));
    let templates = collection(kinds::RESOURCE_CLAIM_TEMPLATE);
    cluster
        .call("POST", CLAIMS, named("plain", asking(json!({}))))
        .await
        .ok();
    for (label, codes) in [("false", [422; 3]), ("true", [201, 201, 200])] {
        cluster
            .patch(
                "/api/v1/namespaces/default",
                MERGE,
                json!({"metadata": {"labels": {devices::ADMIN_LABEL: label}}}),
            )
            .await
            .ok();
        let answers = [
            cluster.call("POST", CLAIMS, named("x", spec.clone())).await,
            cluster
                .call("POST", &templates, named("x", json!({"spec": spec})))
                .await,
            status(&cluster, "plain", allocated(true)).await,
        ];
        assert_eq!(answers.map(|it| it.code), codes);
    }
}

#[tokio::test]
async fn a_quota_counts_devices_by_class() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CLAIMS, named("a", asking(json!({"count": 2}))))
        .await
        .ok();
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"hard": {"gpu.deviceclass.resource.k8s.io/devices": "3"}});
    cluster
        .call("POST", quotas, named("q", hard.clone()))
        .await
        .ok();
    cluster
        .patch(
            &format!("{quotas}/q/status"),
            MERGE,
            json!({"status": hard}),
        )
        .await
        .ok();
    cluster
        .call(
            "POST",
            CLAIMS,
            named("b", asking(json!({"allocationMode": "All"}))),
        )
        .await
        .refused(403, "Forbidden", "devices=32, used");
    cluster
        .call("POST", CLAIMS, named("b", asking(json!({}))))
        .await
        .ok();
    cluster
        .call("POST", CLAIMS, named("c", asking(json!({}))))
        .await
        .refused(403, "Forbidden", "exceeded quota");
}

#[tokio::test]
async fn a_taint_keeps_the_time_when_it_came() {
    let cluster = Cluster::start().await;
    let slice = named(
        "x",
        offering(
            "n",
            json!([{"name": "d", "taints": [{"key": "hot", "effect": "NoExecute"}]}]),
        ),
    );
    let made = cluster.call("POST", SLICES, slice.clone()).await.ok();
    assert!(made["spec"]["devices"][0]["taints"][0]["timeAdded"].is_string());
    let again = cluster
        .call("PUT", &format!("{SLICES}/x"), slice)
        .await
        .ok();
    assert_eq!(
        (&again["spec"], meta::generation(&again)),
        (&made["spec"], 1)
    );
}

#[tokio::test]
async fn a_node_has_its_own_slices_and_the_claims_of_its_pods() {
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n", ["system:nodes"]);
    cluster
        .call("POST", SLICES, named("other", offering("m", Value::Null)))
        .await
        .ok();
    cluster
        .call("POST", CLAIMS, named("used", asking(json!({}))))
        .await
        .ok();
    let mut pod = pod("a");
    pod["spec"]["nodeName"] = "n".into();
    pod["spec"]["resourceClaims"] = json!([{"name": "gpu", "resourceClaimName": "used"}]);
    let mut pod = cluster.call("POST", PODS, pod).await.ok();
    pod["status"]["resourceClaimStatuses"] = json!([{"name": "gpu", "resourceClaimName": "other"}]);
    for (method, path, body, code) in [
        ("GET", format!("{CLAIMS}/used"), Value::Null, 200),
        ("GET", format!("{CLAIMS}/other"), Value::Null, 403),
        ("PUT", format!("{PODS}/a/status"), pod, 403),
        (
            "POST",
            SLICES.to_owned(),
            named("own", offering("m", Value::Null)),
            403,
        ),
        (
            "POST",
            SLICES.to_owned(),
            named("own", offering("n", Value::Null)),
            201,
        ),
        ("DELETE", format!("{SLICES}/other"), Value::Null, 403),
        ("DELETE", SLICES.to_owned(), Value::Null, 403),
        (
            "DELETE",
            format!("{SLICES}?fieldSelector=spec.nodeName%3Dn,spec.driver%3Dexample.com"),
            Value::Null,
            200,
        ),
        ("GET", format!("{SLICES}/own"), Value::Null, 404),
    ] {
        assert_eq!(
            cluster.as_user(&node, method, &path, body).await.code,
            code,
            "{method} {path}"
        );
    }
    cluster.get(&format!("{SLICES}/other")).await.ok();
}
