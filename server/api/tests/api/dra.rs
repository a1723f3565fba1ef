//! Tests for the Dynamic Resource Allocation (DRA) kinds in resource.k8s.io.

use serde_json::{Value, json};
use trireme_api::Identity;
use trireme_device_selector::{DeviceProperties, Selector};
use trireme_model::kinds::{self, Kind};
use trireme_model::{dra, meta, patch};

use crate::authentication::grant;
use crate::cluster::{Cluster, PODS, TestResponse, WatchEvents, pod, version};

const GROUP: &str = "/apis/resource.k8s.io/v1";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
const MERGE: &str = "merge-patch+json";

fn collection(kind: &Kind) -> String {
    let namespace_path = if kind.is_namespaced() {
        "/namespaces/default"
    } else {
        ""
    };
    format!("{GROUP}{namespace_path}/{}", kind.plural())
}

fn named(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name, "labels": {"test": "yes"}}, "spec": spec})
}

/// Returns a ResourceClaim spec with one request for the class `gpu`, extended by the fields in `more`.
fn claim_spec(mut more: Value) -> Value {
    more["deviceClassName"] = "gpu".into();
    json!({"devices": {"requests": [{"name": "a", "exactly": more}]}})
}

fn slice_spec(node: &str, devices: Value) -> Value {
    json!({"driver": "example.com", "nodeName": node, "pool": {"name": node, "resourceSliceCount": 1}, "devices": devices})
}

fn class_spec(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

async fn status(cluster: &Cluster, claim: &str, status: Value) -> TestResponse {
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

async fn expect_event(watches: &mut [WatchEvents], event: &str) {
    for watch in watches {
        assert_eq!(watch.next_summary().await, format!("{event} x"));
    }
}

/// Sets one field of an object or its status, using the given patch type or `PUT`.
async fn change(cluster: &Cluster, path: &str, write_method: &str, pointer: &str, value: &Value) {
    let old = cluster.get(path).await.ok();
    let fields = pointer[1..].rsplit('/');
    let mut part = fields.fold(value.clone(), |inner, field| json!({field: inner}));
    for field in ["apiVersion", "kind"] {
        part[field] = old[field].clone();
    }

    meta::set_name(&mut part, meta::name(&old));
    meta::set_uid(&mut part, meta::uid(&old));
    let path = format!("{path}?fieldValidation=Strict");
    let new = match write_method {
        "PUT" => {
            cluster
                .call(write_method, &path, patch::merge(&old, &part).unwrap())
                .await
        }
        "json-patch+json" => {
            cluster
                .patch(
                    &path,
                    write_method,
                    json!([{"op": "add", "path": pointer, "value": value}]),
                )
                .await
        }
        "apply-patch+yaml" => {
            cluster
                .patch(
                    &format!("{path}&fieldManager=test&force=true"),
                    write_method,
                    part,
                )
                .await
        }
        _ => cluster.patch(&path, write_method, part).await,
    }
    .ok();
    assert!(version(&new) > version(&old), "{write_method} {path}");
    assert_ne!(
        new.pointer(pointer),
        old.pointer(pointer),
        "{write_method} {path}"
    );
}

#[tokio::test]
async fn every_kind_supports_all_write_methods_and_watch() {
    let cluster = Cluster::start().await;
    let served = cluster.get(GROUP).await.ok();
    let label = "/metadata/labels/more";
    for (kind, spec, pointer, value) in [
        (
            kinds::DEVICE_CLASS,
            class_spec("false"),
            "/spec",
            class_spec("1 == 0"),
        ),
        (
            kinds::RESOURCE_CLAIM,
            claim_spec(json!({})),
            label,
            json!("yes"),
        ),
        (
            kinds::RESOURCE_CLAIM_TEMPLATE,
            json!({"spec": claim_spec(json!({}))}),
            label,
            json!("yes"),
        ),
        (
            kinds::RESOURCE_SLICE,
            slice_spec("gone", Value::Null),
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
        let object_path = format!("{all}/x");
        let lists = [all.clone(), format!("{GROUP}/{}", kind.plural())]
            .map(|it| it + "?labelSelector=test%3Dyes");
        let mut watches = Vec::new();
        for list in &lists {
            watches.push(cluster.watch(&format!("{list}&watch=true")).await);
        }
        for write_method in [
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
            expect_event(&mut watches, "ADDED").await;
            change(&cluster, &object_path, write_method, pointer, &value).await;
            expect_event(&mut watches, "MODIFIED").await;
            if kind == kinds::RESOURCE_CLAIM {
                change(
                    &cluster,
                    &format!("{object_path}/status"),
                    write_method,
                    "/status/allocation",
                    &json!({}),
                )
                .await;
                expect_event(&mut watches, "MODIFIED").await;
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
                    if write_method == "PUT" {
                        &lists[0]
                    } else {
                        &object_path
                    },
                    Value::Null,
                )
                .await
                .ok();
            expect_event(&mut watches, "DELETED").await;
            assert_eq!(cluster.get(&object_path).await.code, 404);
        }
    }
}

#[tokio::test]
async fn validation_errors_name_their_fields() {
    let cluster = Cluster::start().await;
    let class = kinds::DEVICE_CLASS;
    let claim = kinds::RESOURCE_CLAIM;
    let slice = kinds::RESOURCE_SLICE;
    let device = |field: &str, value: Value| slice_spec("n", json!([{"name": "d", field: value}]));
    let costly = "device.attributes.all(a, ".repeat(4) + "a != ''))))";
    let portions = json!({"value": "8", "requestPolicy": {"default": "3", "validRange": {"min": "2", "step": "2"}}});
    for (kind, spec, message) in [
        (class, class_spec("device.colour"), "compilation failed"),
        (class, class_spec("device.driver"), "must evaluate to bool"),
        (
            class,
            class_spec(&costly),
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
            claim_spec(json!({"count": -1})),
            "exactly.count: Invalid value: -1",
        ),
        (
            claim,
            claim_spec(json!({"count": 2, "allocationMode": "All"})),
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
            slice_spec("n", json!([{"name": "d"}, {"name": "d"}])),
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
            slice_spec(
                "n",
                json!([{"name": "d", "allowMultipleAllocations": true, "capacity": {"c": portions}}]),
            ),
            "multiple of validRange.step",
        ),
    ] {
        cluster
            .call("POST", &collection(kind), named("x", spec))
            .await
            .assert_error(422, "Invalid", message);
    }

    let mut pod = pod("a");
    pod["spec"]["containers"][0]["resources"] = json!({"claims": [{"name": "gpu"}]});
    cluster.call("POST", PODS, pod).await.assert_error(
        422,
        "Invalid",
        "resources.claims[0]: Not found",
    );
}

#[test]
fn selectors_see_attributes_and_capacities_by_domain() {
    let attributes = json!({"model": {"string": "a100"}, "v": {"version": "1.2.3"}, "other.io/numa": {"int": 1}});
    let device = DeviceProperties::of(
        "a.io",
        &json!({"attributes": attributes, "capacity": {"memory": {"value": "80Gi"}}}),
    );
    for (expression, expected) in [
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
        let selector = Selector::compile(expression).unwrap();
        assert!(!selector.exceeds_cost_limit(), "{expression}");
        assert_eq!(
            selector
                .matches(&device)
                .0
                .map_err(|error| error.to_string()),
            expected.map_err(str::to_owned),
            "{expression}"
        );
    }
}

#[tokio::test]
async fn only_one_racing_claim_gets_the_device() {
    let cluster = Cluster::start().await;
    let names = ["a", "b", "c", "d"];
    for name in names {
        cluster
            .call("POST", CLAIMS, named(name, claim_spec(json!({}))))
            .await
            .ok();
    }

    let responses =
        futures_util::future::join_all(names.map(|name| status(&cluster, name, allocated(false))))
            .await;
    let (won, lost): (Vec<_>, Vec<_>) = names
        .into_iter()
        .zip(responses)
        .partition(|it| it.1.code == 200);
    assert_eq!(won.len(), 1);

    let winner = won[0].0;
    let next = lost[0].0;
    for (_, response) in lost {
        response.assert_error(409, "Conflict", "example.com/n/d is already allocated");
    }

    status(&cluster, winner, json!({"allocation": {"devices": null}}))
        .await
        .assert_error(422, "Invalid", "immutable");
    let report = json!({"devices": [{"driver": "example.com", "pool": "n", "device": "d", "data": {"up": true}}]});
    status(&cluster, next, report.clone()).await.assert_error(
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
    let spec = claim_spec(json!({"adminAccess": true}));
    let templates = collection(kinds::RESOURCE_CLAIM_TEMPLATE);
    cluster
        .call("POST", CLAIMS, named("plain", claim_spec(json!({}))))
        .await
        .ok();
    for (label, codes) in [("false", [422; 3]), ("true", [201, 201, 200])] {
        cluster
            .patch(
                "/api/v1/namespaces/default",
                MERGE,
                json!({"metadata": {"labels": {dra::ADMIN_LABEL: label}}}),
            )
            .await
            .ok();
        let responses = [
            cluster.call("POST", CLAIMS, named("x", spec.clone())).await,
            cluster
                .call("POST", &templates, named("x", json!({"spec": spec})))
                .await,
            status(&cluster, "plain", allocated(true)).await,
        ];
        assert_eq!(responses.map(|it| it.code), codes);
    }
}

#[tokio::test]
async fn a_quota_counts_devices_by_class() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CLAIMS, named("a", claim_spec(json!({"count": 2}))))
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
            named("b", claim_spec(json!({"allocationMode": "All"}))),
        )
        .await
        .assert_error(403, "Forbidden", "devices=32, used");
    cluster
        .call("POST", CLAIMS, named("b", claim_spec(json!({}))))
        .await
        .ok();
    cluster
        .call("POST", CLAIMS, named("c", claim_spec(json!({}))))
        .await
        .assert_error(403, "Forbidden", "exceeded quota");
}

#[tokio::test]
async fn device_taint_keeps_its_time_added() {
    let cluster = Cluster::start().await;
    let slice = named(
        "x",
        slice_spec(
            "n",
            json!([{"name": "d", "taints": [{"key": "hot", "effect": "NoExecute"}]}]),
        ),
    );
    let created = cluster.call("POST", SLICES, slice.clone()).await.ok();
    assert!(created["spec"]["devices"][0]["taints"][0]["timeAdded"].is_string());
    let again = cluster
        .call("PUT", &format!("{SLICES}/x"), slice)
        .await
        .ok();
    assert_eq!(
        (&again["spec"], meta::generation(&again)),
        (&created["spec"], 1)
    );
}

#[tokio::test]
async fn node_can_access_its_slices_and_its_pods_claims() {
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n", ["system:nodes"]);
    cluster
        .call("POST", SLICES, named("other", slice_spec("m", Value::Null)))
        .await
        .ok();
    cluster
        .call("POST", CLAIMS, named("used", claim_spec(json!({}))))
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
            named("own", slice_spec("m", Value::Null)),
            403,
        ),
        (
            "POST",
            SLICES.to_owned(),
            named("own", slice_spec("n", Value::Null)),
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

/// Returns a user who may write the status of claims, and who also has `rule`.
async fn status_writer(cluster: &Cluster, user: &str, mut rule: Value) -> Identity {
    rule["apiGroups"] = json!(["resource.k8s.io"]);
    let status_rule = json!({"apiGroups": ["resource.k8s.io"], "resources": ["resourceclaims/status"], "verbs": ["*"]});
    grant(cluster, user, json!([status_rule, rule])).await;
    Identity::new(user, [""; 0])
}

/// Patches the status of the claim `x`.
async fn status_as(cluster: &Cluster, user: &Identity, status: Value) -> TestResponse {
    let path = format!("{CLAIMS}/x/status");
    let headers = [("content-type", "application/merge-patch+json")];
    let body = json!({"status": status}).to_string();
    cluster
        .send(Some(user.clone()), "PATCH", &path, &headers, body)
        .await
}

#[tokio::test]
async fn allocation_needs_the_binding_permission_for_the_request_verb() {
    let cluster = Cluster::start().await;
    let claim = named("x", claim_spec(json!({})));
    cluster.call("POST", CLAIMS, claim).await.ok();
    let rule = |verb: &str| json!({"resources": ["resourceclaims/binding"], "verbs": [verb]});
    let updater = status_writer(&cluster, "updater", rule("update")).await;
    let patcher = status_writer(&cluster, "patcher", rule("patch")).await;

    let consumer = json!({"resource": "pods", "name": "a", "uid": "1"});
    let reserved = json!({"reservedFor": [consumer]});
    for update in [allocated(false), reserved] {
        let response = status_as(&cluster, &updater, update.clone()).await;
        response.assert_error(422, "Invalid", "resourceclaims/binding\", verb=\"patch\"");
        status_as(&cluster, &patcher, update).await.ok();
    }
}

#[tokio::test]
async fn device_status_needs_the_permission_for_its_driver_and_node() {
    let cluster = Cluster::start().await;
    let claim = named("x", claim_spec(json!({})));
    cluster.call("POST", CLAIMS, claim).await.ok();
    let field = json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
    let mut on_node = allocated(false);
    on_node["allocation"]["nodeSelector"] =
        json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
    status(&cluster, "x", on_node).await.ok();

    for (account, verb, driver, node, code) in [
        ("a", "associated-node:patch", "example.com", "n", 200),
        ("b", "associated-node:patch", "example.com", "other", 422),
        ("c", "arbitrary-node:patch", "example.com", "other", 200),
        ("d", "arbitrary-node:patch", "example.org", "n", 422),
    ] {
        let rule = json!({"resources": ["resourceclaims/driver"], "resourceNames": [driver], "verbs": [verb]});
        let name = format!("system:serviceaccount:default:{account}");
        let mut user = status_writer(&cluster, &name, rule).await;
        let node_key = "authentication.kubernetes.io/node-name".to_owned();
        user.extra.insert(node_key, vec![node.to_owned()]);

        let device = json!({"driver": "example.com", "pool": "n", "device": "d", "data": {"writer": account}});
        let response = status_as(&cluster, &user, json!({"devices": [device]})).await;
        assert_eq!(response.code, code, "{account}: {}", response.body);
    }
}

#[tokio::test]
async fn quota_on_an_extended_resource_exempts_only_one_claim_of_a_pod() {
    let cluster = Cluster::start().await;
    let class = named("gpu", json!({"extendedResourceName": "example.com/gpu"}));
    cluster
        .call("POST", &collection(kinds::DEVICE_CLASS), class)
        .await
        .ok();
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"hard": {"requests.example.com/gpu": "1"}});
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

    let mut owner = pod("p");
    owner["spec"]["containers"][0]["resources"] = json!({"limits": {"example.com/gpu": "1"}});
    let owner = cluster.call("POST", PODS, owner).await.ok();
    let mut generated = named("first", claim_spec(json!({})));
    meta::set_annotation(&mut generated, dra::EXTENDED_ANNOTATION, "true");
    generated["metadata"]["ownerReferences"] = json!([
        {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": meta::uid(&owner), "controller": true}
    ]);
    cluster.call("POST", CLAIMS, generated.clone()).await.ok();

    meta::set_name(&mut generated, "second");
    for claim in [generated, named("plain", claim_spec(json!({})))] {
        cluster.call("POST", CLAIMS, claim).await.assert_error(
            403,
            "Forbidden",
            "requested: requests.example.com/gpu=1",
        );
    }
}
