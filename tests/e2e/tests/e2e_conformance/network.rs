//! Conformance cases for the Service APIs: status, Endpoints, EndpointSlices, ServiceCIDR and IPAddress.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    MERGE, Objects, STRATEGIC, expect_event, expect_fields, find_item, items, label_query, name,
    wait_until, with,
};
use crate::{Case, CaseContext};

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
        slices_without_pods,
    ),
    (
        "EndpointsController should create and delete Endpoints for a Service with a selector that matches no pods",
        endpoints_without_pods,
    ),
    (
        "Endpoints should test the lifecycle of an Endpoint",
        manual_endpoints,
    ),
    (
        "Services should complete a service status lifecycle",
        status,
    ),
    (
        "API Server should provide secure master service",
        kubernetes_service,
    ),
    (
        "API Server should have Endpoints and EndpointSlices pointing to API Server",
        kubernetes_endpoints,
    ),
    (
        "ServiceCIDR and IPAddress API should support ServiceCIDR API operations",
        service_cidrs,
    ),
    (
        "ServiceCIDR and IPAddress API should support IPAddress API operations",
        addresses,
    ),
];

pub fn slices<'a>(context: &'a CaseContext) -> Objects<'a> {
    context.namespaced("discovery.k8s.io/v1", "EndpointSlice")
}

pub fn service_selector(service: &str) -> String {
    format!("kubernetes.io/service-name={service}")
}

pub fn service(context: &CaseContext, name: &str, spec: Value) -> Result<Value> {
    context
        .core("Service")
        .create(json!({"metadata": {"name": name}, "spec": spec}))
}

/// The name of a Service and its expected endpoints. Each endpoint is a Pod object and the target port on that pod.
type ServiceTargets = (&'static str, Vec<(Value, u16)>);

/// Creates two pods that use the same port name for different port numbers. Also creates two Services: one selects its
/// target port by number, and the other by that name.
fn numbered_and_named(context: &CaseContext) -> Result<[ServiceTargets; 2]> {
    let pods = [
        ("one", json!([{"name": "web", "containerPort": 3000}])),
        (
            "two",
            json!([{"name": "web", "containerPort": 3001}, {"name": "other", "containerPort": 3002}]),
        ),
    ];
    for (name, ports) in pods {
        let labels = json!({"metadata": {"labels": {name: "yes", "any": "yes"}}});
        context
            .core("Pod")
            .create(with(context.pod(name, json!({"ports": ports})), labels))?;
    }

    for (name, label, target) in [
        ("numbered", "one", json!(3000)),
        ("named", "any", json!("web")),
    ] {
        let port = json!({"name": "http", "port": 80, "targetPort": target, "protocol": "TCP"});
        service(
            context,
            name,
            json!({"selector": {label: "yes"}, "publishNotReadyAddresses": true, "ports": [port]}),
        )?;
    }

    let one = context.ready("one")?;
    let two = context.ready("two")?;
    Ok([
        ("numbered", vec![(one.clone(), 3000)]),
        ("named", vec![(one, 3000), (two, 3001)]),
    ])
}

/// Checks that the JSON list `parts` has exactly one entry for each pod in `targets`. The callback `part` receives a
/// pod's IP and its object reference, and returns the fields that the pod's entry must contain.
fn expect_entries(
    parts: &Value,
    targets: &[(Value, u16)],
    part: fn(&Value, Value) -> Value,
) -> Result<()> {
    for (pod, port) in targets {
        let metadata = &pod["metadata"];
        let reference = json!({"kind": "Pod", "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]});
        let ports = json!({"ports": [{"name": "http", "port": port, "protocol": "TCP"}]});
        find_item(
            parts,
            &with(part(&pod["status"]["podIP"], reference), ports),
        )?;
    }
    ensure!(
        items(parts).len() == targets.len(),
        "unexpected extra entries: {parts}"
    );
    Ok(())
}

fn slices_of_pods(context: &CaseContext) -> Result<()> {
    let slices = slices(context);
    for (service, targets) in numbered_and_named(context)? {
        let complete = || {
            wait_until(
                &format!("the EndpointSlices of {service} are complete"),
                &|| {
                    let listed = json!(slices.list(&service_selector(service))?);
                    expect_entries(
                        &listed,
                        &targets,
                        |address, pod| json!({"endpoints": [{"addresses": [address], "targetRef": pod}]}),
                    )?;
                    Ok(listed)
                },
            )
        };
        for slice in items(&complete()?) {
            slices.delete(name(slice))?;
        }
        complete().context("after deleting the EndpointSlices")?;
    }
    Ok(())
}

fn endpoints_of_pods(context: &CaseContext) -> Result<()> {
    for (service, targets) in numbered_and_named(context)? {
        context.core("Endpoints").wait_for(service, &|endpoints| {
            expect_entries(
                &endpoints["subsets"],
                &targets,
                |address, pod| json!({"addresses": [{"ip": address, "targetRef": pod}]}),
            )
        })?;
    }
    Ok(())
}

fn service_without_pods(context: &CaseContext) -> Result<Value> {
    service(
        context,
        "empty",
        json!({"selector": {"matches": "no-pod"}, "ports": [{"name": "http", "port": 80}]}),
    )
}

fn slices_without_pods(context: &CaseContext) -> Result<()> {
    let slices = slices(context);
    let selector = service_selector("empty");
    service_without_pods(context)?;
    wait_until("an EndpointSlice exists", &|| {
        slices.expect_count(&selector, 1)
    })?;
    let labels =
        json!({"endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
    for slice in slices.list(&selector)? {
        expect_fields(&slice["metadata"]["labels"], &labels)?;
        ensure!(items(&slice["endpoints"]).is_empty(), "{slice}");
    }
    context.core("Service").delete("empty")?;
    wait_until("the EndpointSlice is deleted", &|| {
        slices.expect_count(&selector, 0)
    })
}

fn endpoints_without_pods(context: &CaseContext) -> Result<()> {
    service_without_pods(context)?;
    context
        .core("Endpoints")
        .wait_for("empty", &|it| expect_fields(it, &json!({"subsets": null})))?;
    context.core("Service").delete("empty")?;
    context.core("Endpoints").wait_for_deletion("empty")
}

/// Tests manually managed Endpoints objects. No Service has the same name as these objects, so no traffic is sent to
/// their addresses.
fn manual_endpoints(context: &CaseContext) -> Result<()> {
    let endpoints = context.core("Endpoints");
    let selector = "kept=by-hand";
    let subsets = |address: &str, name: &str, port: u16| json!({"subsets": [{"addresses": [{"ip": address}], "ports": [{"name": name, "port": port}]}]});
    let stage = |stage: &str| json!({"metadata": {"name": "own", "labels": {"kept": "by-hand", "stage": stage}}});
    let mut watch = endpoints.watch_from_list(selector)?;
    let created = endpoints.create(with(stage("made"), subsets("192.0.2.24", "http", 80)))?;
    expect_event(&mut watch, "ADDED", &stage("made"))?;
    endpoints.all_namespaces().expect_count(selector, 1)?;
    endpoints.set("own", &stage("updated"))?;
    expect_event(&mut watch, "MODIFIED", &stage("updated"))?;
    let patch = with(stage("patched"), subsets("192.0.2.25", "other", 8080));
    endpoints.patch_and_verify(&created, "", STRATEGIC, &patch)?;
    expect_event(&mut watch, "MODIFIED", &patch)?;
    expect_fields(&endpoints.get("own")?, &patch)?;
    endpoints.delete(&label_query(selector))?;
    expect_event(&mut watch, "DELETED", &stage("patched"))?;
    endpoints.expect_not_found("own")
}

/// Tests updates to the status of a LoadBalancer Service whose `loadBalancerClass` names a third-party implementation.
/// The conditions in a Service's status may omit `lastTransitionTime`.
fn status(context: &CaseContext) -> Result<()> {
    let services = context.core("Service");
    let mut watch = services.watch_from_list("")?;
    let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "example.com/other", "ports": [{"name": "http", "port": 80}]});
    let created = service(context, "balanced", spec)?;
    expect_event(&mut watch, "ADDED", &json!({}))?;
    expect_fields(
        &services.dynamic().get("balanced/status")?,
        &json!({"kind": "Service"}),
    )?;
    let status_patch = json!({"metadata": {"annotations": {"seen": "true"}}, "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}}});
    services.patch_and_verify(&created, "/status", MERGE, &status_patch)?;
    expect_event(&mut watch, "MODIFIED", &status_patch)?;
    let expected = json!({"status": {"conditions": [{"type": "Reviewed", "status": "True", "reason": "Test", "message": "by a client"}]}});
    services.set("balanced/status", &expected)?;
    expect_event(&mut watch, "MODIFIED", &with(status_patch, expected))?;
    // The patch contains an empty `spec` and `status`, because a Go client emits them when it serializes a Service that
    // has only a label.
    let label = json!({"metadata": {"labels": {"stage": "patched"}}, "spec": {}, "status": {"loadBalancer": {}}});
    services.patch_and_verify(&created, "", STRATEGIC, &label)?;
    expect_event(&mut watch, "MODIFIED", &label)?;
    services.delete("balanced")?;
    expect_event(&mut watch, "DELETED", &label).map(drop)
}

fn in_default(objects: Objects<'_>) -> Objects<'_> {
    Objects {
        namespace: Some("default"),
        ..objects
    }
}

fn kubernetes_service(context: &CaseContext) -> Result<()> {
    let service = in_default(context.core("Service")).get("kubernetes")?;
    expect_fields(
        &service["spec"],
        &json!({"ports": [{"name": "https", "port": 443}]}),
    )
}

fn kubernetes_endpoints(context: &CaseContext) -> Result<()> {
    let address = &context.cluster.machine("server-1")?["address"];
    let endpoints = in_default(context.core("Endpoints")).get("kubernetes")?;
    expect_fields(
        &endpoints,
        &json!({"subsets": [{"addresses": [{"ip": address}], "ports": [{"port": 6443}]}]}),
    )?;
    let slices = in_default(slices(context)).list(&service_selector("kubernetes"))?;
    expect_fields(
        &json!(slices),
        &json!([{"addressType": "IPv4", "endpoints": [{"addresses": [address]}], "ports": [{"port": 6443}]}]),
    )
}

fn service_cidrs(context: &CaseContext) -> Result<()> {
    let cidrs = context.cluster_scoped("networking.k8s.io/v1", "ServiceCIDR");
    let expected = json!({"metadata": {"name": "kubernetes", "uid": cidrs.get("kubernetes")?["metadata"]["uid"]}});
    let typed = with(
        expected.clone(),
        json!({"apiVersion": cidrs.api_version, "kind": cidrs.kind}),
    );
    expect_fields(&cidrs.dynamic().get("kubernetes/status")?, &typed)?;
    find_item(&cidrs.get("")?["items"], &expected)?;
    expect_event(&mut cidrs.watch("?")?, "ADDED", &expected).map(drop)
}

/// Tests the API operations on IPAddress objects. The test uses IP addresses that the cluster can never allocate to a
/// Service.
fn addresses(context: &CaseContext) -> Result<()> {
    let addresses = context.cluster_scoped("networking.k8s.io/v1", "IPAddress");
    let parent = json!({"group": "example", "resource": "things", "namespace": "elsewhere", "name": "thing"});
    let make = |name: &str, sort: &str| {
        addresses.create(json!({"metadata": {"name": name, "labels": {"sort": sort}}, "spec": {"parentRef": parent}}))
    };
    let broadcast = make("255.255.255.255", "broadcast")?;
    let link = make("fe80::42:1:2:3", "link")?;
    let note = |key: &str| json!({"metadata": {"annotations": {key: "true"}}});
    addresses.patch_and_verify(&broadcast, "", MERGE, &note("patched"))?;
    addresses.set(name(&broadcast), &note("updated"))?;
    addresses.expect_count("sort=broadcast", 1)?;
    expect_event(
        &mut addresses.watch(&label_query("sort=broadcast"))?,
        "ADDED",
        &with(note("patched"), note("updated")),
    )?;
    addresses.delete(name(&broadcast))?;
    addresses.expect_not_found(name(&broadcast))?;
    addresses.get(name(&link))?;
    addresses.delete(&label_query("sort=link"))?;
    addresses.expect_count("sort=link", 0)
}
