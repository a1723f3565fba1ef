//! What the API holds of Services: their status, Endpoints and EndpointSlices, and the objects that stand for their addresses.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    MERGE, Objects, STRATEGIC, among, holds, items, labelled, name, sees, until, with,
};
use crate::{Case, Scene};

pub const CASES: &[Case] = &[
    (
        "EndpointSlice should create Endpoints and EndpointSlices for Pods matching a Service",
        slices_of_pods,
    ),
    (
        "EndpointsController should create Endpoints for Pods matching a Service",
        endpoints_of_pods,
    ),
    (
        "EndpointSlice should create and delete EndpointSlices for a Service with a selector that matches no pods",
        slices_of_nothing,
    ),
    (
        "EndpointsController should create and delete Endpoints for a Service with a selector that matches no pods",
        endpoints_of_nothing,
    ),
    (
        "Endpoints should test the lifecycle of an Endpoint",
        endpoints_by_hand,
    ),
    (
        "Services should complete a service status lifecycle",
        status,
    ),
    (
        "API Server should provide secure master service",
        own_service,
    ),
    (
        "API Server should have Endpoints and EndpointSlices pointing to API Server",
        own_endpoints,
    ),
    (
        "ServiceCIDR and IPAddress API should support ServiceCIDR API operations",
        ranges,
    ),
    (
        "ServiceCIDR and IPAddress API should support IPAddress API operations",
        addresses,
    ),
];

pub fn slices<'a>(scene: &'a Scene) -> Objects<'a> {
    scene.local("discovery.k8s.io/v1", "EndpointSlice")
}

pub fn of_service(service: &str) -> String {
    format!("kubernetes.io/service-name={service}")
}

pub fn service(scene: &Scene, name: &str, spec: Value) -> Result<Value> {
    scene
        .core("Service")
        .create(json!({"metadata": {"name": name}, "spec": spec}))
}

/// A Service's name, and the pods and ports that it must lead to.
type Leads = (&'static str, Vec<(Value, u16)>);

/// Two pods that give one name to different ports, a Service that has a number, and one that has the name.
fn numbered_and_named(scene: &Scene) -> Result<[Leads; 2]> {
    let pods = [
        ("one", json!([{"name": "web", "containerPort": 3000}])),
        (
            "two",
            json!([{"name": "web", "containerPort": 3001}, {"name": "other", "containerPort": 3002}]),
        ),
    ];
    for (name, ports) in pods {
        let labels = json!({"metadata": {"labels": {name: "yes", "any": "yes"}}});
        scene
            .core("Pod")
            .create(with(scene.pod(name, json!({"ports": ports})), labels))?;
    }
    for (name, label, target) in [
        ("numbered", "one", json!(3000)),
        ("named", "any", json!("web")),
    ] {
        let port = json!({"name": "http", "port": 80, "targetPort": target, "protocol": "TCP"});
        service(
            scene,
            name,
            json!({"selector": {label: "yes"}, "publishNotReadyAddresses": true, "ports": [port]}),
        )?;
    }
    let (one, two) = (scene.ready("one")?, scene.ready("two")?);
    Ok([
        ("numbered", vec![(one.clone(), 3000)]),
        ("named", vec![(one, 3000), (two, 3001)]),
    ])
}

/// There is one part for each pod and no other: `part` makes its fields of the pod's address and reference.
fn has_parts(
    parts: &Value,
    targets: &[(Value, u16)],
    part: fn(&Value, Value) -> Value,
) -> Result<()> {
    for (pod, port) in targets {
        let metadata = &pod["metadata"];
        let reference = json!({"kind": "Pod", "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]});
        let ports = json!({"ports": [{"name": "http", "port": port, "protocol": "TCP"}]});
        among(
            parts,
            &with(part(&pod["status"]["podIP"], reference), ports),
        )?;
    }
    ensure!(
        items(parts).len() == targets.len(),
        "there are more: {parts}"
    );
    Ok(())
}

fn slices_of_pods(scene: &Scene) -> Result<()> {
    let slices = slices(scene);
    for (service, targets) in numbered_and_named(scene)? {
        let complete = || {
            until(&format!("the slices of {service}"), &|| {
                let listed = json!(slices.list(&of_service(service))?);
                has_parts(
                    &listed,
                    &targets,
                    |address, pod| json!({"endpoints": [{"addresses": [address], "targetRef": pod}]}),
                )?;
                Ok(listed)
            })
        };
        for slice in items(&complete()?) {
            slices.delete(name(slice))?;
        }
        complete().context("after they were deleted")?;
    }
    Ok(())
}

fn endpoints_of_pods(scene: &Scene) -> Result<()> {
    for (service, targets) in numbered_and_named(scene)? {
        scene.core("Endpoints").when(service, &|endpoints| {
            has_parts(
                &endpoints["subsets"],
                &targets,
                |address, pod| json!({"addresses": [{"ip": address, "targetRef": pod}]}),
            )
        })?;
    }
    Ok(())
}

fn service_of_nothing(scene: &Scene) -> Result<Value> {
    service(
        scene,
        "empty",
        json!({"selector": {"nobody": "has-this"}, "ports": [{"name": "http", "port": 80}]}),
    )
}

fn slices_of_nothing(scene: &Scene) -> Result<()> {
    let (slices, selector) = (slices(scene), of_service("empty"));
    service_of_nothing(scene)?;
    until("there is a slice", &|| slices.has(&selector, 1))?;
    let labels =
        json!({"endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
    for slice in slices.list(&selector)? {
        holds(&slice["metadata"]["labels"], &labels)?;
        ensure!(items(&slice["endpoints"]).is_empty(), "{slice}");
    }
    scene.core("Service").delete("empty")?;
    until("the slice is gone", &|| slices.has(&selector, 0))
}

fn endpoints_of_nothing(scene: &Scene) -> Result<()> {
    service_of_nothing(scene)?;
    scene
        .core("Endpoints")
        .when("empty", &|it| holds(it, &json!({"subsets": null})))?;
    scene.core("Service").delete("empty")?;
    scene.core("Endpoints").loses("empty")
}

/// Of no Service, so nothing is ever sent to their addresses.
fn endpoints_by_hand(scene: &Scene) -> Result<()> {
    let (endpoints, selector) = (scene.core("Endpoints"), "kept=by-hand");
    let subsets = |address: &str, name: &str, port: u16| json!({"subsets": [{"addresses": [{"ip": address}], "ports": [{"name": name, "port": port}]}]});
    let stage = |stage: &str| json!({"metadata": {"name": "own", "labels": {"kept": "by-hand", "stage": stage}}});
    let mut watch = endpoints.watch_on(selector)?;
    let made = endpoints.create(with(stage("made"), subsets("192.0.2.24", "http", 80)))?;
    sees(&mut watch, "ADDED", &stage("made"))?;
    endpoints.everywhere().has(selector, 1)?;
    endpoints.set("own", &stage("updated"))?;
    sees(&mut watch, "MODIFIED", &stage("updated"))?;
    let patch = with(stage("patched"), subsets("192.0.2.25", "other", 8080));
    endpoints.amend(&made, "", STRATEGIC, &patch)?;
    sees(&mut watch, "MODIFIED", &patch)?;
    holds(&endpoints.get("own")?, &patch)?;
    endpoints.delete(&labelled(selector))?;
    sees(&mut watch, "DELETED", &stage("patched"))?;
    endpoints.lacks("own")
}

/// Of a load balancer that is somebody else's. A condition of a Service may lack its time.
fn status(scene: &Scene) -> Result<()> {
    let services = scene.core("Service");
    let mut watch = services.watch_on("")?;
    let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "example.com/other", "ports": [{"name": "http", "port": 80}]});
    let made = service(scene, "balanced", spec)?;
    sees(&mut watch, "ADDED", &json!({}))?;
    holds(
        &services.dynamic().get("balanced/status")?,
        &json!({"kind": "Service"}),
    )?;
    let address = json!({"metadata": {"annotations": {"seen": "true"}}, "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}}});
    services.amend(&made, "/status", MERGE, &address)?;
    sees(&mut watch, "MODIFIED", &address)?;
    let own = json!({"status": {"conditions": [{"type": "Reviewed", "status": "True", "reason": "Said", "message": "by a client"}]}});
    services.set("balanced/status", &own)?;
    sees(&mut watch, "MODIFIED", &with(address, own))?;
    // As Go writes a Service that has nothing but a label.
    let label = json!({"metadata": {"labels": {"stage": "patched"}}, "spec": {}, "status": {"loadBalancer": {}}});
    services.amend(&made, "", STRATEGIC, &label)?;
    sees(&mut watch, "MODIFIED", &label)?;
    services.delete("balanced")?;
    sees(&mut watch, "DELETED", &label).map(drop)
}

fn in_default(objects: Objects<'_>) -> Objects<'_> {
    Objects {
        namespace: Some("default"),
        ..objects
    }
}

fn own_service(scene: &Scene) -> Result<()> {
    let service = in_default(scene.core("Service")).get("kubernetes")?;
    holds(
        &service["spec"],
        &json!({"ports": [{"name": "https", "port": 443}]}),
    )
}

fn own_endpoints(scene: &Scene) -> Result<()> {
    let address = &scene.cluster.machine("server-1")?["address"];
    let endpoints = in_default(scene.core("Endpoints")).get("kubernetes")?;
    holds(
        &endpoints,
        &json!({"subsets": [{"addresses": [{"ip": address}], "ports": [{"port": 6443}]}]}),
    )?;
    let slices = in_default(slices(scene)).list(&of_service("kubernetes"))?;
    holds(
        &json!(slices),
        &json!([{"addressType": "IPv4", "endpoints": [{"addresses": [address]}], "ports": [{"port": 6443}]}]),
    )
}

fn ranges(scene: &Scene) -> Result<()> {
    let ranges = scene.global("networking.k8s.io/v1", "ServiceCIDR");
    let own = json!({"metadata": {"name": "kubernetes", "uid": ranges.get("kubernetes")?["metadata"]["uid"]}});
    let typed = with(
        own.clone(),
        json!({"apiVersion": ranges.api_version, "kind": ranges.kind}),
    );
    holds(&ranges.dynamic().get("kubernetes/status")?, &typed)?;
    among(&ranges.get("")?["items"], &own)?;
    sees(&mut ranges.watch("?")?, "ADDED", &own).map(drop)
}

/// Neither is an address that a Service could have.
fn addresses(scene: &Scene) -> Result<()> {
    let addresses = scene.global("networking.k8s.io/v1", "IPAddress");
    let parent = json!({"group": "example", "resource": "things", "namespace": "elsewhere", "name": "thing"});
    let make = |name: &str, sort: &str| {
        addresses.create(json!({"metadata": {"name": name, "labels": {"sort": sort}}, "spec": {"parentRef": parent}}))
    };
    let (broadcast, link) = (
        make("255.255.255.255", "broadcast")?,
        make("fe80::42:1:2:3", "link")?,
    );
    let note = |key: &str| json!({"metadata": {"annotations": {key: "true"}}});
    addresses.amend(&broadcast, "", MERGE, &note("patched"))?;
    addresses.set(name(&broadcast), &note("updated"))?;
    addresses.has("sort=broadcast", 1)?;
    sees(
        &mut addresses.watch(&labelled("sort=broadcast"))?,
        "ADDED",
        &with(note("patched"), note("updated")),
    )?;
    addresses.delete(name(&broadcast))?;
    addresses.lacks(name(&broadcast))?;
    addresses.get(name(&link))?;
    addresses.delete(&labelled("sort=link"))?;
    addresses.has("sort=link", 0)
}
