//! Services, their Endpoints and EndpointSlices, and the objects that stand for their addresses.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    MERGE, Objects, STRATEGIC, among, holds, items, labelled, name, sees, text, until, with,
};
use crate::{Case, Scene};

pub const CASES: &[Case] = &[
    (
        "Services should serve endpoints on same port and different protocols",
        both_protocols,
    ),
    (
        "EndpointSlice should support a Service with multiple ports specified in multiple EndpointSlices",
        |scene| slices_by_hand(scene, [("one", 8090), ("one", 9090)]),
    ),
    (
        "EndpointSlice should support a Service with multiple endpoint IPs specified in multiple EndpointSlices",
        |scene| slices_by_hand(scene, [("one", 8090), ("two", 8090)]),
    ),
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

/// After this a datagram counts as lost; where that is wrong, the next look shows it.
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(500);

fn slices<'a>(scene: &'a Scene) -> Objects<'a> {
    scene.local("discovery.k8s.io/v1", "EndpointSlice")
}

fn of_service(service: &str) -> String {
    format!("kubernetes.io/service-name={service}")
}

fn service(scene: &Scene, name: &str, spec: Value) -> Result<Value> {
    scene
        .core("Service")
        .create(json!({"metadata": {"name": name}, "spec": spec}))
}

/// Answers HTTP at these ports with its name and the port.
fn server(scene: &Scene, name: &str, ports: &[u16]) -> Value {
    let serve = |port| {
        format!(
            "busybox mkdir /tmp/{port}; echo {name}:{port} > /tmp/{port}/index.html; httpd -p {port} -h /tmp/{port}; "
        )
    };
    let script = ports.iter().map(serve).collect::<String>() + crate::scene::IDLE;
    scene.pod(name, json!({"command": ["/bin/sh", "-c", script]}))
}

/// What the pod `client` is answered at a port of a Service.
fn fetch(scene: &Scene, service: &Value, port: u16) -> Result<String> {
    let address = text(&service["spec"]["clusterIP"]);
    let script = format!("echo -e 'GET / HTTP/1.0\\r\\n\\r' | nc -w 2 {address} {port}");
    let answer = scene.exec("client", "main", &script)?;
    Ok(answer.lines().last().unwrap_or_default().to_owned())
}

fn is_answered(scene: &Scene, service: &Value, port: u16, wanted: &str) -> Result<()> {
    until(&format!("port {port} leads to {wanted}"), &|| {
        let answer = fetch(scene, service, port)?;
        ensure!(answer == wanted, "{answer}");
        Ok(())
    })
}

/// The Service's ports 80 and 81 lead to these pods and ports, each by a slice of its own.
fn slices_by_hand(scene: &Scene, targets: [(&str, u16); 2]) -> Result<()> {
    let ports = [("first", 80), ("second", 81)];
    let spec = json!({"ports": ports.map(|(name, port)| json!({"name": name, "port": port, "protocol": "TCP"}))});
    let service = service(scene, "by-hand", spec)?;
    for pod in BTreeSet::from(targets.map(|(pod, _)| pod)) {
        scene
            .core("Pod")
            .create(server(scene, pod, &[8090, 9090]))?;
    }
    scene.start(scene.pod("client", json!({})))?;
    let labels = json!({"kubernetes.io/service-name": "by-hand", "endpointslice.kubernetes.io/managed-by": "a-person"});
    for ((name, port), (pod, target)) in ports.into_iter().zip(targets) {
        let endpoint = json!({"addresses": [scene.ready(pod)?["status"]["podIP"]], "conditions": {"ready": true}});
        slices(scene).create(
            json!({"metadata": {"generateName": "part", "labels": labels}, "addressType": "IPv4",
            "endpoints": [endpoint], "ports": [{"name": name, "port": target, "protocol": "TCP"}]}),
        )?;
        is_answered(scene, &service, port, &format!("{pod}:{target}"))?;
    }
    is_answered(
        scene,
        &service,
        80,
        &format!("{}:{}", targets[0].0, targets[0].1),
    )
}

/// A socket in the network of a pod: busybox has no program for datagrams.
fn socket_in(pod: &Value, port: u16) -> Result<UdpSocket> {
    let id = text(&pod["status"]["containerStatuses"][0]["containerID"]);
    let id = id.split_once("://").context("no container")?.1;
    let is_its = |process: &std::path::PathBuf| {
        let read = |file: &str| std::fs::read_to_string(process.join(file)).unwrap_or_default();
        read("cgroup").contains(id) && read("comm") == "sleep\n"
    };
    let process = until("the container's process", &|| {
        let mut processes = std::fs::read_dir("/proc")?.flatten().map(|it| it.path());
        processes.find(is_its).context("there is none")
    })?;
    let socket = trireme_network::run_in(&process.join("ns/net"), || {
        UdpSocket::bind(("0.0.0.0", port))
    })??;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
    Ok(socket)
}

fn both_protocols(scene: &Scene) -> Result<()> {
    let [tcp, udp] = ["TCP", "UDP"]
        .map(|it| json!({"name": it.to_lowercase(), "port": 80, "targetPort": 80, "protocol": it}));
    let service = service(
        scene,
        "both",
        json!({"selector": {"serves": "both"}, "ports": [tcp, udp]}),
    )?;
    scene.core("Pod").create(scene.pod("client", json!({})))?;
    let pod = scene.start(with(
        server(scene, "one", &[80]),
        json!({"metadata": {"labels": {"serves": "both"}}}),
    ))?;
    until("the slice has both ports", &|| {
        let listed = json!(slices(scene).list(&of_service("both"))?);
        let slice = among(
            &listed,
            &json!({"endpoints": [{"targetRef": {"name": "one"}}]}),
        )?;
        among(
            &slice["ports"],
            &json!({"name": "tcp", "protocol": "TCP", "port": 80}),
        )?;
        among(
            &slice["ports"],
            &json!({"name": "udp", "protocol": "UDP", "port": 80}),
        )
        .map(drop)
    })?;
    let (listener, client) = (socket_in(&pod, 80)?, scene.ready("client")?);
    // From a new port each time, as a new program would send it.
    let datagram = || -> Result<bool> {
        let socket = socket_in(&client, 0)?;
        socket.send_to(b"there", (text(&service["spec"]["clusterIP"]), 80))?;
        while let Ok((_, sender)) = listener.recv_from(&mut [0; 8]) {
            listener.send_to(b"back", sender)?;
            if socket.recv(&mut [0; 8]).is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    };
    for ports in [json!([tcp, udp]), json!([tcp]), json!([udp])] {
        scene
            .core("Service")
            .set("both", &json!({"spec": {"ports": ports}}))?;
        let wanted = [&tcp, &udp].map(|port| items(&ports).contains(port));
        until(&format!("{ports} alone are served"), &|| {
            let found = [
                fetch(scene, &service, 80).is_ok_and(|it| it == "one:80"),
                datagram()?,
            ];
            ensure!(found == wanted, "TCP and UDP pass: {found:?}");
            Ok(())
        })?;
    }
    Ok(())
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
