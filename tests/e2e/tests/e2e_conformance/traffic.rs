//! Conformance cases for Service traffic. They send TCP and UDP traffic from a pod to Services, and check the
//! EndpointSlices of those Services.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::network::{service, service_selector, slices};
use crate::objects::{expect_fields, items, text, wait_until, with};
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

/// Number of requests in a session affinity check. With three backend pods and no affinity, it is very unlikely that
/// this many requests all reach the same pod by chance.
const CONSECUTIVE_REQUESTS: usize = 16;
/// Time after which a UDP test datagram counts as lost. If the datagram was only delayed, the test does not fail,
/// because the reachability check is retried.
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the manifest of a pod that runs an HTTP server on each of `ports`. Each server responds with the pod's name
/// and its own port number.
fn server(context: &CaseContext, name: &str, ports: &[u16]) -> Value {
    let serve = |port| {
        format!(
            "busybox mkdir /tmp/{port}; echo $(hostname):{port} > /tmp/{port}/index.html; httpd -p {port} -h /tmp/{port}; "
        )
    };
    let script = ports.iter().map(serve).collect::<String>() + crate::context::IDLE;
    context.pod(name, json!({"command": ["/bin/sh", "-c", script]}))
}

/// Returns the response that the pod `client` gets from a Service port.
fn fetch(context: &CaseContext, service: &Value, port: u16) -> Result<String> {
    let address = text(&service["spec"]["clusterIP"]);
    let script = format!("echo -e 'GET / HTTP/1.0\\r\\n\\r' | nc -w 2 {address} {port}");
    let response = context.exec("client", "main", &script)?;
    Ok(response.lines().last().unwrap_or_default().to_owned())
}

fn expect_response(
    context: &CaseContext,
    service: &Value,
    port: u16,
    expected: &str,
) -> Result<()> {
    wait_until(&format!("port {port} routes to {expected}"), &|| {
        let response = fetch(context, service, port)?;
        ensure!(response == expected, "{response}");
        Ok(())
    })
}

/// Tests a Service with two ports, 80 and 81, each of which has its own manually created EndpointSlice. `targets` gives
/// the pod name and the target port that each Service port must route to.
fn manual_slices(context: &CaseContext, targets: [(&str, u16); 2]) -> Result<()> {
    let ports = [("first", 80), ("second", 81)];
    let spec = json!({"ports": ports.map(|(name, port)| json!({"name": name, "port": port, "protocol": "TCP"}))});
    let service = service(context, "by-hand", spec)?;
    for pod in BTreeSet::from(targets.map(|(pod, _)| pod)) {
        context
            .core("Pod")
            .create(server(context, pod, &[8090, 9090]))?;
    }
    context.start(context.pod("client", json!({})))?;
    let labels = json!({"kubernetes.io/service-name": "by-hand", "endpointslice.kubernetes.io/managed-by": "a-person"});
    for ((name, port), (pod, target)) in ports.into_iter().zip(targets) {
        let endpoint = json!({"addresses": [context.ready(pod)?["status"]["podIP"]], "conditions": {"ready": true}});
        slices(context).create(
            json!({"metadata": {"generateName": "part", "labels": labels}, "addressType": "IPv4",
            "endpoints": [endpoint], "ports": [{"name": name, "port": target, "protocol": "TCP"}]}),
        )?;
        expect_response(context, &service, port, &format!("{pod}:{target}"))?;
    }
    expect_response(
        context,
        &service,
        80,
        &format!("{}:{}", targets[0].0, targets[0].1),
    )
}

/// Opens a UDP socket in a pod's network namespace from the test process. The test cannot send from the container
/// itself, because the busybox in the test image has no UDP client.
fn socket_in(pod: &Value, port: u16) -> Result<UdpSocket> {
    let id = text(&pod["status"]["containerStatuses"][0]["containerID"]);
    let id = id
        .split_once("://")
        .context("pod status has no container ID")?
        .1;
    let is_container_process = |process: &std::path::PathBuf| {
        let read = |file: &str| std::fs::read_to_string(process.join(file)).unwrap_or_default();
        read("cgroup").contains(id) && read("comm") == "sleep\n"
    };
    let process = wait_until("the container process exists", &|| {
        let mut processes = std::fs::read_dir("/proc")?.flatten().map(|it| it.path());
        processes
            .find(is_container_process)
            .context("process not found")
    })?;
    let socket = trireme_network::run_in(&process.join("ns/net"), || {
        UdpSocket::bind(("0.0.0.0", port))
    })??;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
    Ok(socket)
}

fn both_protocols(context: &CaseContext) -> Result<()> {
    let [tcp, udp] = ["TCP", "UDP"]
        .map(|it| json!({"name": it.to_lowercase(), "port": 80, "targetPort": 80, "protocol": it}));
    let service = service(
        context,
        "both",
        json!({"selector": {"serves": "both"}, "ports": [tcp, udp]}),
    )?;
    context
        .core("Pod")
        .create(context.pod("client", json!({})))?;

    let pod = context.start(with(
        server(context, "one", &[80]),
        json!({"metadata": {"labels": {"serves": "both"}}}),
    ))?;
    expect_endpoints(context, "both", &["tcp TCP one:80", "udp UDP one:80"])?;

    let listener = socket_in(&pod, 80)?;
    let client = context.ready("client")?;
    // Send each test datagram from a new UDP source port, as a new client process would.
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
        context
            .core("Service")
            .set("both", &json!({"spec": {"ports": ports}}))?;
        let expected = [&tcp, &udp].map(|port| items(&ports).contains(port));
        wait_until(&format!("only {ports} are served"), &|| {
            let found = [
                fetch(context, &service, 80).is_ok_and(|it| it == "one:80"),
                datagram()?,
            ];
            ensure!(found == expected, "TCP and UDP reachability: {found:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Waits until a Service's EndpointSlices contain exactly the endpoints in `expected`. Each endpoint is written as
/// `<port name> <protocol> <pod>:<port>`.
fn expect_endpoints(context: &CaseContext, service: &str, expected: &[&str]) -> Result<()> {
    wait_until(&format!("{service} routes to {expected:?}"), &|| {
        let slices = slices(context).list(&service_selector(service))?;
        let mut found = Vec::new();
        for slice in &slices {
            for endpoint in items(&slice["endpoints"]) {
                let pod = text(&endpoint["targetRef"]["name"]);
                ensure!(!items(&slice["ports"]).is_empty(), "{pod} has no port");
                let entry = |port: &Value| {
                    format!(
                        "{} {} {pod}:{}",
                        text(&port["name"]),
                        text(&port["protocol"]),
                        port["port"]
                    )
                };
                found.extend(items(&slice["ports"]).iter().map(entry));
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

/// Checks a Service's endpoints while two pods are added one at a time and then removed in the same order. Each tuple
/// in `pods` contains the pod name, the port name, the container port, the Service port, and the pod's expected entry
/// in the format of [`expect_endpoints`].
fn add_and_remove_pods(
    context: &CaseContext,
    ports: Value,
    pods: [(&str, &str, u16, u16, &str); 2],
) -> Result<()> {
    let service = service(
        context,
        "changing",
        json!({"selector": {"serves": "it"}, "ports": ports}),
    )?;
    expect_endpoints(context, "changing", &[])?;
    context.start(context.pod("client", json!({})))?;
    let lines = pods.map(|pod| pod.4);
    for (count, (name, port_name, port, outside, _)) in pods.into_iter().enumerate() {
        let mut pod = with(
            server(context, name, &[port]),
            json!({"metadata": {"labels": {"serves": "it"}}}),
        );
        pod["spec"]["containers"][0]["ports"] = json!([{"name": port_name, "containerPort": port}]);
        context.core("Pod").create(pod)?;
        expect_endpoints(context, "changing", &lines[..=count])?;
        expect_response(context, &service, outside, &format!("{name}:{port}"))?;
    }
    let [(first, ..), (second, _, port, outside, _)] = pods;
    context.core("Pod").delete(first)?;
    expect_endpoints(context, "changing", &lines[1..])?;
    expect_response(context, &service, outside, &format!("{second}:{port}"))?;
    context.core("Pod").delete(second)?;
    expect_endpoints(context, "changing", &[])
}

fn one_port(context: &CaseContext) -> Result<()> {
    add_and_remove_pods(
        context,
        json!([{"port": 80}]),
        [
            ("one", "web", 80, 80, " TCP one:80"),
            ("two", "web", 80, 80, " TCP two:80"),
        ],
    )
}

/// Tests a Service with two named target ports, where each pod defines only one of the two port names.
fn named_ports(context: &CaseContext) -> Result<()> {
    let ports = json!([{"name": "a", "port": 80, "targetPort": "left"}, {"name": "b", "port": 81, "targetPort": "right"}]);
    add_and_remove_pods(
        context,
        ports,
        [
            ("one", "left", 100, 80, "a TCP one:100"),
            ("two", "right", 101, 81, "b TCP two:101"),
        ],
    )
}

/// Applies each session affinity setting to a Service in front of three replicas, and checks its effect.
fn affinity(context: &CaseContext, type_: &str, settings: &[&str]) -> Result<()> {
    let labels = json!({"serves": "it"});
    let spec = json!({"type": type_, "sessionAffinity": "ClientIP", "selector": labels, "ports": [{"port": 80}]});
    let spec = service(context, "sticky", spec)?["spec"].take();
    let template =
        json!({"metadata": {"labels": labels}, "spec": server(context, "any", &[80])["spec"]});
    let deployments = context.namespaced("apps/v1", "Deployment");
    deployments.create(json!({"metadata": {"name": "three"}, "spec": {"replicas": 3, "selector": {"matchLabels": labels}, "template": template}}))?;

    let client = context.start(context.pod("client", json!({})))?;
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
        context.core("Service").update("sticky", &|it| {
            it["spec"]["sessionAffinity"] = (*setting).into();
            it["spec"]["sessionAffinityConfig"].take();
        })?;
        wait_until(&format!("the affinity is {setting}"), &|| {
            let responses = context.exec("client", "main", &script)?;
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
