//! Conformance cases for TCP and UDP traffic from a pod through Services, and for the EndpointSlices that route it.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::network::{of_service, service, slices};
use crate::objects::{expect_fields, items, text, until, with};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "Services should serve endpoints on same port and different protocols",
        both_protocols,
    ),
    (
        "EndpointSlice should support a Service with multiple ports specified in multiple EndpointSlices",
        |scene| manual_slices(scene, [("one", 8090), ("one", 9090)]),
    ),
    (
        "EndpointSlice should support a Service with multiple endpoint IPs specified in multiple EndpointSlices",
        |scene| manual_slices(scene, [("one", 8090), ("two", 8090)]),
    ),
    ("Services should serve a basic endpoint from pods", one_port),
    (
        "Services should serve multiport endpoints from pods",
        named_ports,
    ),
    (
        "Services should have session affinity work for service with type clusterIP",
        |scene| affinity(scene, "ClusterIP", &["ClientIP"]),
    ),
    (
        "Services should have session affinity work for NodePort service",
        |scene| affinity(scene, "NodePort", &["ClientIP"]),
    ),
    (
        "Services should be able to switch session affinity for service with type clusterIP",
        |scene| affinity(scene, "ClusterIP", &["None", "ClientIP"]),
    ),
    (
        "Services should be able to switch session affinity for NodePort service",
        |scene| affinity(scene, "NodePort", &["None", "ClientIP"]),
    ),
];

/// Number of consecutive responses from one of three pods that rules out chance.
const CONSECUTIVE_REQUESTS: usize = 16;
/// Time after which a datagram counts as lost. A false loss is corrected by the next poll.
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns a pod that serves its name and the port number over HTTP on each port.
fn server(scene: &CaseContext, name: &str, ports: &[u16]) -> Value {
    let serve = |port| {
        format!(
            "busybox mkdir /tmp/{port}; echo $(hostname):{port} > /tmp/{port}/index.html; httpd -p {port} -h /tmp/{port}; "
        )
    };
    let script = ports.iter().map(serve).collect::<String>() + crate::context::IDLE;
    scene.pod(name, json!({"command": ["/bin/sh", "-c", script]}))
}

/// Returns the response that the pod `client` gets from a Service port.
fn fetch(scene: &CaseContext, service: &Value, port: u16) -> Result<String> {
    let address = text(&service["spec"]["clusterIP"]);
    let script = format!("echo -e 'GET / HTTP/1.0\\r\\n\\r' | nc -w 2 {address} {port}");
    let response = scene.exec("client", "main", &script)?;
    Ok(response.lines().last().unwrap_or_default().to_owned())
}

fn expect_response(scene: &CaseContext, service: &Value, port: u16, expected: &str) -> Result<()> {
    until(&format!("port {port} routes to {expected}"), &|| {
        let response = fetch(scene, service, port)?;
        ensure!(response == expected, "{response}");
        Ok(())
    })
}

/// Checks that Service ports 80 and 81 route to these pods and ports, each through its own manually created
/// EndpointSlice.
fn manual_slices(scene: &CaseContext, targets: [(&str, u16); 2]) -> Result<()> {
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
        expect_response(scene, &service, port, &format!("{pod}:{target}"))?;
    }
    expect_response(
        scene,
        &service,
        80,
        &format!("{}:{}", targets[0].0, targets[0].1),
    )
}

/// Opens a UDP socket in a pod's network namespace, because this busybox has no UDP client.
fn socket_in(pod: &Value, port: u16) -> Result<UdpSocket> {
    let id = text(&pod["status"]["containerStatuses"][0]["containerID"]);
    let id = id
        .split_once("://")
        .context("pod status has no container ID")?
        .1;
    let is_its = |process: &std::path::PathBuf| {
        let read = |file: &str| std::fs::read_to_string(process.join(file)).unwrap_or_default();
        read("cgroup").contains(id) && read("comm") == "sleep\n"
    };
    let process = until("the container process exists", &|| {
        let mut processes = std::fs::read_dir("/proc")?.flatten().map(|it| it.path());
        processes.find(is_its).context("process not found")
    })?;
    let socket = trireme_network::run_in(&process.join("ns/net"), || {
        UdpSocket::bind(("0.0.0.0", port))
    })??;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
    Ok(socket)
}

fn both_protocols(scene: &CaseContext) -> Result<()> {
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
    expect_endpoints(scene, "both", &["tcp TCP one:80", "udp UDP one:80"])?;
    let (listener, client) = (socket_in(&pod, 80)?, scene.ready("client")?);
    // Use a new source port each time, as a new client process would.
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
        let expected = [&tcp, &udp].map(|port| items(&ports).contains(port));
        until(&format!("only {ports} are served"), &|| {
            let found = [
                fetch(scene, &service, 80).is_ok_and(|it| it == "one:80"),
                datagram()?,
            ];
            ensure!(found == expected, "TCP and UDP reachability: {found:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Waits until a Service's EndpointSlices contain exactly these entries. Each is the port name, the protocol and
/// `pod:port`.
fn expect_endpoints(scene: &CaseContext, service: &str, expected: &[&str]) -> Result<()> {
    until(&format!("{service} routes to {expected:?}"), &|| {
        let slices = slices(scene).list(&of_service(service))?;
        let mut found = Vec::new();
        for slice in &slices {
            for endpoint in items(&slice["endpoints"]) {
                let pod = text(&endpoint["targetRef"]["name"]);
                ensure!(!items(&slice["ports"]).is_empty(), "{pod} has no port");
                let way = |port: &Value| {
                    format!(
                        "{} {} {pod}:{}",
                        text(&port["name"]),
                        text(&port["protocol"]),
                        port["port"]
                    )
                };
                found.extend(items(&slice["ports"]).iter().map(way));
            }
        }
        found.sort();
        ensure!(
            !slices.is_empty() && found == expected,
            "{} slices with {found:?}",
            slices.len()
        );
        Ok(())
    })
}

/// Adds two pods one at a time and removes them in the same order. Each tuple has the pod name, port name, container
/// port, Service port and the entry for [`expect_endpoints`].
fn add_and_remove_pods(
    scene: &CaseContext,
    ports: Value,
    pods: [(&str, &str, u16, u16, &str); 2],
) -> Result<()> {
    let service = service(
        scene,
        "changing",
        json!({"selector": {"serves": "it"}, "ports": ports}),
    )?;
    expect_endpoints(scene, "changing", &[])?;
    scene.start(scene.pod("client", json!({})))?;
    let lines = pods.map(|pod| pod.4);
    for (count, (name, port_name, port, outside, _)) in pods.into_iter().enumerate() {
        let mut pod = with(
            server(scene, name, &[port]),
            json!({"metadata": {"labels": {"serves": "it"}}}),
        );
        pod["spec"]["containers"][0]["ports"] = json!([{"name": port_name, "containerPort": port}]);
        scene.core("Pod").create(pod)?;
        expect_endpoints(scene, "changing", &lines[..=count])?;
        expect_response(scene, &service, outside, &format!("{name}:{port}"))?;
    }
    let [(first, ..), (second, _, port, outside, _)] = pods;
    scene.core("Pod").delete(first)?;
    expect_endpoints(scene, "changing", &lines[1..])?;
    expect_response(scene, &service, outside, &format!("{second}:{port}"))?;
    scene.core("Pod").delete(second)?;
    expect_endpoints(scene, "changing", &[])
}

fn one_port(scene: &CaseContext) -> Result<()> {
    add_and_remove_pods(
        scene,
        json!([{"port": 80}]),
        [
            ("one", "web", 80, 80, " TCP one:80"),
            ("two", "web", 80, 80, " TCP two:80"),
        ],
    )
}

/// Tests named target ports, where each pod has only one of them.
fn named_ports(scene: &CaseContext) -> Result<()> {
    let ports = json!([{"name": "a", "port": 80, "targetPort": "left"}, {"name": "b", "port": 81, "targetPort": "right"}]);
    add_and_remove_pods(
        scene,
        ports,
        [
            ("one", "left", 100, 80, "a TCP one:100"),
            ("two", "right", 101, 81, "b TCP two:101"),
        ],
    )
}

/// Applies each session affinity setting to a Service in front of three replicas, and checks its effect.
fn affinity(scene: &CaseContext, type_: &str, settings: &[&str]) -> Result<()> {
    let labels = json!({"serves": "it"});
    let spec = json!({"type": type_, "sessionAffinity": "ClientIP", "selector": labels, "ports": [{"port": 80}]});
    let spec = service(scene, "sticky", spec)?["spec"].take();
    let template =
        json!({"metadata": {"labels": labels}, "spec": server(scene, "any", &[80])["spec"]});
    let deployments = scene.local("apps/v1", "Deployment");
    deployments.create(json!({"metadata": {"name": "three"}, "spec": {"replicas": 3, "selector": {"matchLabels": labels}, "template": template}}))?;
    let client = scene.start(scene.pod("client", json!({})))?;
    deployments.wait_for("three", &|it| {
        expect_fields(&it["status"], &json!({"availableReplicas": 3}))
    })?;
    let target = match type_ {
        "NodePort" => format!(
            "{}:{}",
            text(&client["status"]["hostIP"]),
            spec["ports"][0]["nodePort"]
        ),
        _ => text(&spec["clusterIP"]).to_owned(),
    };
    let script = format!(
        "for _ in {}; do wget -qO- http://{target}/ || exit; done",
        "x ".repeat(CONSECUTIVE_REQUESTS)
    );
    for setting in settings {
        scene.core("Service").update("sticky", &|it| {
            it["spec"]["sessionAffinity"] = (*setting).into();
            it["spec"]["sessionAffinityConfig"].take();
        })?;
        until(&format!("the affinity is {setting}"), &|| {
            let responses = scene.exec("client", "main", &script)?;
            let pods: BTreeSet<&str> = responses.lines().collect();
            ensure!(
                (pods.len() == 1) == (*setting == "ClientIP"),
                "responses came from {pods:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
