//! Connects to pods in every combination of primary network, secondary network, way in and client's place. Each
//! combination is tried at the start, and after a restart of the agents, drift and a reboot.
//!
//! The expectations are those of flannel with kube-proxy: every routable address answers, and a pod sees its client's own
//! address wherever Kubernetes promises that.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::drift::shell;
use e2e::isolation::in_private_network;
use e2e::{Kubectl, eventually};
use serde_json::{Value, json};

use crate::machines::{Machines, SERVER_ADDRESS};

const TIMEOUT: Duration = Duration::from_secs(90);
/// The node of the servers, and the other node.
const NODE_ADDRESSES: [&str; 2] = ["192.0.2.2", "192.0.2.3"];
/// Answers with the pod's name and the client's address.
const SERVER: &str = r#"busybox mkdir -p /tmp/cgi-bin
printf '#!/bin/sh\necho; echo $(hostname) $REMOTE_ADDR\n' > /tmp/cgi-bin/who; busybox chmod +x /tmp/cgi-bin/who
exec httpd -f -p 0.0.0.0:8080 -h /tmp"#;
/// Deletes the tables, routes and pod interfaces that Trireme owns.
const DRIFT: &str =
    "nft list tables | grep trireme | while read -r table; do nft delete $table; done
    ip route flush protocol 84
    for link in $(ip -brief link | grep -oE '^tp[0-9a-f]+'); do ip link delete $link; done";

/// The secondary networks. Each has a server of this name. The gateway does not exist, so whatever goes there is lost.
const SECONDARIES: [&str; 4] = ["none", "plain", "default-route", "source-routed"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    PodIp,
    ClusterIp,
    NodePort,
    OtherNodePort,
    HostPort,
    LoadBalancer,
    /// A load balancer with `externalTrafficPolicy: Local`.
    LocalLoadBalancer,
}

const WAYS: [Way; 7] = [
    Way::PodIp,
    Way::ClusterIp,
    Way::NodePort,
    Way::OtherNodePort,
    Way::HostPort,
    Way::LoadBalancer,
    Way::LocalLoadBalancer,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    /// A pod, which can be the server itself.
    Pod(&'static str),
    Node(usize),
    Outside,
}

const PLACES: [Place; 6] = [
    Place::Pod("near"),
    Place::Pod("far"),
    Place::Pod("plain"),
    Place::Node(0),
    Place::Node(1),
    Place::Outside,
];

struct Connection {
    server: &'static str,
    way: Way,
    target: String,
    /// The address that the server must see, if Kubernetes defines it.
    source: Option<String>,
}

#[test]
#[ignore = "takes minutes"]
fn with_the_built_in_network() -> Result<()> {
    check_matrix("built", None)
}

#[test]
#[ignore = "takes minutes"]
fn with_bridge_and_portmap() -> Result<()> {
    let bridge = json!({"type": "bridge", "isGateway": true, "hairpinMode": true});
    let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}});
    check_matrix("bridge", Some(vec![bridge, portmap]))
}

#[test]
#[ignore = "takes minutes"]
fn with_ptp() -> Result<()> {
    check_matrix("ptp", Some(vec![json!({"type": "ptp"})]))
}

/// Runs the matrix on a primary network of these plugins, or on the built-in one.
fn check_matrix(name: &str, plugins: Option<Vec<Value>>) -> Result<()> {
    in_private_network(|| {
        let flags = if plugins.is_some() {
            "--disable-pod-network"
        } else {
            ""
        };
        let mut machines = Machines::up(name, 2, "", flags)?;
        let connect_nodes = |machines: &mut Machines| match &plugins {
            Some(plugins) => set_up_primary_network(machines, plugins),
            None => Ok(()),
        };
        connect_nodes(&mut machines)?;
        create_workloads(&machines)?;
        let mut count = check_all(&machines).context("at the start")?;

        for (event, script) in [
            (
                "a restart of the agents",
                "systemctl kill --kill-who main -s KILL trireme-node; systemctl restart trireme-node",
            ),
            ("drift", DRIFT),
        ] {
            for node in &machines.names {
                machines.rack.run(node, script)?;
            }
            count += check_all(&machines).with_context(|| format!("after {event}"))?;
        }

        machines.reboot()?;
        connect_nodes(&mut machines)?;
        count += check_all(&machines).context("after a reboot")?;

        let kubectl = &machines.server.kubectl;
        let events = kubectl.ok(&[
            "get",
            "events",
            "--no-headers",
            "--field-selector=reason=NetworkCheckFailed",
        ])?;
        // Debian 12's portmap expects IPv6 rules for an IPv4 pod: https://github.com/containernetworking/plugins/issues/819
        let is_portmap_bug = |event: &str| event.contains("could not check ipv6 dnat");
        ensure!(events.lines().all(is_portmap_bug), "{events}");
        println!("{name}: {count} combinations");
        Ok(())
    })
}

/// Does what a network add-on does on each node: it writes the configuration, and adds routes and masquerading.
fn set_up_primary_network(machines: &mut Machines, plugins: &[Value]) -> Result<()> {
    let subnet = |index: usize| format!("10.42.20{index}.0/24");
    for (index, node) in machines.names.iter().enumerate() {
        let mut plugins = plugins.to_vec();
        plugins[0]["ipam"] = json!({"type": "host-local", "subnet": subnet(index), "routes": [{"dst": "0.0.0.0/0"}]});
        let config = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins});
        let masquerade = "ip saddr 10.42.0.0/16 ip daddr != 10.42.0.0/16 masquerade";
        let script = format!(
            "mkdir -p /etc/cni/net.d; echo '{config}' > /etc/cni/net.d/10-pods.conflist
            ip route replace {} via {}
            nft 'table ip cni {{ chain out {{ type nat hook postrouting priority 101; {masquerade}; }}; }}'",
            subnet(1 - index),
            NODE_ADDRESSES[1 - index]
        );
        machines.rack.run(node, &script)?;
    }
    Ok(())
}

fn create_workloads(machines: &Machines) -> Result<()> {
    let pod = |name: &str, node: usize| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": {
            "nodeName": machines.names[node],
            "containers": [{"name": "main", "image": machines.server.image, "command": ["sh", "-c", SERVER]}],
        }})
    };
    let in_metallb = |kind: &str, spec: Value| json!({"apiVersion": "metallb.io/v1beta1", "kind": kind, "metadata": {"name": "lan", "namespace": "metallb-system"}, "spec": spec});
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "metallb-system"}}),
        in_metallb(
            "IPAddressPool",
            json!({"addresses": ["192.0.2.200-192.0.2.220"]}),
        ),
        in_metallb("L2Advertisement", json!({})),
        pod("near", 0),
        pod("far", 1),
    ];

    for (index, name) in SECONDARIES.into_iter().enumerate() {
        let mut server = pod(name, 0);
        server["spec"]["containers"][0]["ports"] =
            json!([{"containerPort": 8080, "hostPort": host_port(index)}]);
        if name != "none" {
            let mut selection = json!({"name": name});
            if name == "default-route" {
                selection["default-route"] = json!([format!("198.18.{index}.1")]);
            }
            server["metadata"]["annotations"] =
                json!({"k8s.v1.cni.cncf.io/networks": json!([selection]).to_string()});
            objects.push(secondary_network(name, index));
        }
        objects.push(server);

        for policy in ["Cluster", "Local"] {
            objects.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("{name}-{}", policy.to_lowercase())},
                "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "selector": {"app": name}, "ports": [{"port": 8080}]}}));
        }
    }
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    machines.server.kubectl.apply(&list.to_string()).map(drop)
}

fn host_port(index: usize) -> usize {
    9000 + index
}

fn secondary_network(name: &str, index: usize) -> Value {
    let ipam = json!({"type": "host-local", "subnet": format!("198.18.{index}.0/24")});
    let mut plugins =
        vec![json!({"type": "bridge", "bridge": format!("lan{index}"), "ipam": ipam})];
    if name == "source-routed" {
        plugins.push(json!({"type": "sbr"}));
    }
    let config = json!({"cniVersion": "1.0.0", "plugins": plugins});
    json!({"apiVersion": "k8s.cni.cncf.io/v1", "kind": "NetworkAttachmentDefinition", "metadata": {"name": name},
        "spec": {"config": config.to_string()}})
}

/// The cluster's pods and Services.
struct Objects(Vec<Value>);

impl Objects {
    fn read(kubectl: &Kubectl) -> Result<Objects> {
        let list = kubectl.json(&["get", "pods,services"])?;
        Ok(Objects(
            list["items"]
                .as_array()
                .context("the list has no items")?
                .clone(),
        ))
    }

    fn field(&self, name: &str, pointer: &str) -> Result<String> {
        let object = self
            .0
            .iter()
            .find(|object| object["metadata"]["name"] == name);
        let value = object.and_then(|object| object.pointer(pointer));
        let value = value.with_context(|| format!("{name} has no {pointer}"))?;
        Ok(value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned))
    }

    fn target(&self, index: usize, way: Way) -> Result<String> {
        const INGRESS: &str = "/status/loadBalancer/ingress/0/ip";
        let server = SECONDARIES[index];
        let service = format!("{server}-cluster");
        let node_port = self.field(&service, "/spec/ports/0/nodePort")?;
        Ok(match way {
            Way::PodIp => self.field(server, "/status/podIP")? + ":8080",
            Way::ClusterIp => self.field(&service, "/spec/clusterIP")? + ":8080",
            Way::NodePort => format!("{}:{node_port}", NODE_ADDRESSES[0]),
            Way::OtherNodePort => format!("{}:{node_port}", NODE_ADDRESSES[1]),
            Way::HostPort => format!("{}:{}", NODE_ADDRESSES[0], host_port(index)),
            Way::LoadBalancer => self.field(&service, INGRESS)? + ":8080",
            Way::LocalLoadBalancer => self.field(&format!("{server}-local"), INGRESS)? + ":8080",
        })
    }

    fn connections(&self, place: Place) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for (index, server) in SECONDARIES.into_iter().enumerate() {
            for way in WAYS {
                let source = match (place, way) {
                    (Place::Outside, Way::PodIp | Way::ClusterIp) => continue,
                    (Place::Outside, Way::HostPort | Way::LocalLoadBalancer) => {
                        Some(SERVER_ADDRESS.to_string())
                    }
                    (Place::Pod(client), Way::PodIp | Way::ClusterIp) if client != server => {
                        Some(self.field(client, "/status/podIP")?)
                    }
                    _ => None,
                };
                let target = self.target(index, way)?;
                connections.push(Connection {
                    server,
                    way,
                    target,
                    source,
                });
            }
        }
        Ok(connections)
    }
}

/// Waits until all connections work, and returns their number.
fn check_all(machines: &Machines) -> Result<usize> {
    let (count, _) = eventually("all connections work", TIMEOUT, || {
        let objects = Objects::read(&machines.server.kubectl)?;
        let mut count = 0;
        let mut failures = Vec::new();
        for place in PLACES {
            let connections = objects.connections(place)?;
            count += connections.len();
            failures.extend(connect(machines, place, &connections)?);
        }
        ensure!(failures.is_empty(), "\n{}", failures.join("\n"));
        Ok(count)
    })?;

    let routes = [
        "exec",
        "default-route",
        "--",
        "busybox",
        "ip",
        "route",
        "get",
        "203.0.113.1",
    ];
    let route = machines.server.kubectl.ok(&routes)?;
    ensure!(
        route.contains("dev net1"),
        "the default route has moved: {route}"
    );
    Ok(count)
}

/// Makes all connections at once, and describes those that fail.
fn connect(machines: &Machines, place: Place, connections: &[Connection]) -> Result<Vec<String>> {
    let mut script = String::new();
    for Connection { target, .. } in connections {
        script += &format!(
            "echo {target} $(busybox timeout 3 busybox wget -qO- http://{target}/cgi-bin/who 2>&1) &\n"
        );
    }
    script += "wait";
    let output = match place {
        Place::Pod(pod) => machines
            .server
            .kubectl
            .ok(&["exec", pod, "--", "sh", "-c", &script])?,
        Place::Node(index) => shell(
            &Path::new("/run/netns").join(&machines.names[index]),
            &script,
        )?,
        Place::Outside => shell(Path::new("/proc/thread-self/ns/net"), &script)?,
    };

    let mut failures = Vec::new();
    for Connection {
        server,
        way,
        target,
        source,
    } in connections
    {
        let prefix = format!("{target} ");
        let answer = output.lines().find_map(|line| line.strip_prefix(&prefix));
        let seen = answer.and_then(|answer| answer.strip_prefix(&format!("{server} ")));
        let is_right = seen.is_some_and(|seen| source.as_ref().is_none_or(|source| seen == source));
        if !is_right {
            failures.push(format!(
                "{place:?} to {server} by {way:?}: {answer:?}, expected the source {source:?}"
            ));
        }
    }
    Ok(failures)
}
