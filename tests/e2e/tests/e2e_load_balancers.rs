//! Services of type LoadBalancer with addresses of their own, by MetalLB's objects: while port 80 of the nodes is in use, when
//! the machine that answers for an address is lost, and when the address is another machine's.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Kubectl, eventually, http};
use serde_json::Value;
use trireme_network::arp::{ArpSocket, Hardware, Operation, Packet};
use trireme_network::{run_in, segment, topology};

/// How long anything may take to come into force.
const PATIENCE: Duration = Duration::from_secs(60);
/// An address moves within this. It takes less than a second, as the node's own tests see; here other clusters run, too.
const MOVED: Duration = Duration::from_secs(3);
/// A new connection is tried again after this.
const ATTEMPT: Duration = Duration::from_millis(100);
/// What MetalLB wants beside the pool.
const ADVERTISEMENT: &str = "---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
spec: {ipAddressPools: [lan]}
";

/// The manual's pool, with other addresses.
fn pool(first: Ipv4Addr, last: Ipv4Addr) -> Result<String> {
    let page = include_str!("../../../docs/networking/load-balancers.md");
    let example = page.split_once("```yaml\n").context("an example")?.1;
    let example = example.split_once("```").context("its end")?.0;
    let (before, range) = example.split_once('[').context("addresses")?;
    let after = range.split_once(']').context("their end")?.1;
    Ok(format!("{before}[{first}-{last}]{after}{ADVERTISEMENT}"))
}

fn service(name: &str, more: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{type: LoadBalancer, selector: {{app: {name}}}, ports: [{{port: 80, targetPort: 8080}}]{more}}}
"
    )
}

fn pod(name: &str, node: &str, more: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  containers:
  - name: hello
    image: trireme.local/hello
    imagePullPolicy: IfNotPresent
    env: [{{name: VERSION, value: {name}}}]
    ports: [{{containerPort: 8080{more}}}]
"
    )
}

/// The address that the Service says, as soon as it has one.
fn address(kubectl: &Kubectl, name: &str) -> Result<Ipv4Addr> {
    let look = || -> Result<Ipv4Addr> {
        let service = kubectl.json(&["get", "service", name])?;
        let given = &service["status"]["loadBalancer"]["ingress"][0]["ip"];
        let given = given
            .as_str()
            .with_context(|| service["status"].to_string())?;
        Ok(given.parse()?)
    };
    Ok(eventually(&format!("{name} has an address"), PATIENCE, look)?.0)
}

/// What the Service's events say for a reason, the newest last.
fn told(kubectl: &Kubectl, name: &str, reason: &str) -> Result<String> {
    let selector = format!("involvedObject.name={name},reason={reason}");
    let look = || -> Result<String> {
        let events = kubectl.json(&["get", "events", "--field-selector", &selector])?;
        let events = events["items"].as_array().context("a list")?;
        let last = events
            .iter()
            .max_by_key(|it| it["lastTimestamp"].to_string());
        let message = last.and_then(|it| it["message"].as_str());
        Ok(message.context("no such event")?.to_owned())
    };
    Ok(eventually(&format!("{name} tells of {reason}"), PATIENCE, look)?.0)
}

/// Which machines answer for an address on the cluster's bridge, as this machine hears them.
fn owners(address: Ipv4Addr) -> Result<BTreeSet<Hardware>> {
    let link = segment::links_to([address])?;
    let socket = ArpSocket::open(*link.get(&address).context("the bridge")?)?;
    let question = Packet::probe(address, socket.hardware()?, None);
    socket.send(&question)?;
    let (asked, mut owners) = (Instant::now(), BTreeSet::new());
    while asked.elapsed() < ATTEMPT {
        if let Some(packet) = socket.receive()?
            && packet.operation == Operation::Reply
            && packet.sender == address
        {
            owners.insert(packet.sender_hardware);
        }
        std::thread::yield_now();
    }
    Ok(owners)
}

fn text(machine: &Value, field: &str) -> Result<String> {
    let text = machine[field].as_str();
    Ok(text
        .with_context(|| format!("no {field} in {machine}"))?
        .to_owned())
}

/// Pulls a machine's cable, or puts it in again.
fn cable(cluster: &Cluster, machine: &str, state: &str) -> Result<()> {
    let link = text(&cluster.machine(machine)?, "link")?;
    let status = Command::new("ip")
        .args(["link", "set", &link, state])
        .status()?;
    ensure!(status.success(), "ip link set {link} {state}: {status}");
    Ok(())
}

#[test]
fn services_have_addresses_of_their_own_that_outlive_machines() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "2", "--no-sample"])?;
    let result = all(&cluster);
    result.with_context(|| cluster.logs())?;
    cluster.down()
}

fn all(cluster: &Cluster) -> Result<()> {
    let kubectl = cluster.kubectl("1.37")?;
    let gateway: Ipv4Addr = text(&cluster.state()?, "gateway")?.parse()?;
    let [a, b, c, _] = gateway.octets();
    let of = |last: u8| Ipv4Addr::new(a, b, c, last);

    // Port 80 of the nodes is the ingress gateway's.
    kubectl.apply(&service("web", ""))?;
    let refused = told(&kubectl, "web", "SyncLoadBalancerFailed")?;
    ensure!(refused.contains("port 80/TCP"), "{refused}");
    kubectl.apply(&pool(of(200), of(209))?)?;
    let web = address(&kubectl, "web")?;
    ensure!(web == of(200), "{web}");

    // Its pod runs on the node that does not answer for it.
    let announced = told(&kubectl, "web", "nodeAssigned")?;
    let nodes = ["node-1", "node-2"];
    let first = nodes.into_iter().find(|node| announced.ends_with(*node));
    let first = first.with_context(|| announced.clone())?;
    let second = nodes.into_iter().find(|node| *node != first);
    let second = second.context("another node")?;
    kubectl.apply(&pod("web", second, ", hostPort: 8099"))?;
    let port = SocketAddr::new(IpAddr::V4(web), 80);
    eventually("the address serves", PATIENCE, || {
        let answer = http::get(port, "web", "/", &[])?;
        ensure!(answer.body.contains("version web"), "{answer:?}");
        Ok(())
    })?;
    let other = TcpStream::connect_timeout(&SocketAddr::new(IpAddr::V4(web), 81), PATIENCE);
    let other = other.map(drop).expect_err("nothing is served there");
    ensure!(
        other.kind() == std::io::ErrorKind::ConnectionRefused,
        "{other}"
    );
    at_loopback(cluster, second)?;
    of_a_further_range(cluster, &kubectl, first)?;
    failover(cluster, first, port, web)?;
    local_and_strange(cluster, &kubectl, second, &of)
}

/// A range that is added while the cluster runs has addresses that are served, and shown as long as a Service has them.
fn of_a_further_range(cluster: &Cluster, kubectl: &Kubectl, node: &str) -> Result<()> {
    kubectl.apply(
        "
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more}
spec: {cidrs: [10.44.0.0/24]}
---
apiVersion: v1
kind: Service
metadata: {name: far}
spec: {type: NodePort, clusterIP: 10.44.0.7, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30007}]}
",
    )?;
    let machine = cluster.machine(node)?;
    // The node's port comes into force with the address, which would lead out of the cluster before.
    let port = SocketAddr::new(text(&machine, "address")?.parse()?, 30007);
    eventually("the node serves it", PATIENCE, || {
        http::get(port, "web", "/", &[])
    })?;
    let namespace = PathBuf::from(text(&machine, "namespace")?);
    let far = SocketAddr::from(([10, 44, 0, 7], 80));
    let answer = run_in(&namespace, || http::get(far, "web", "/", &[]))??;
    ensure!(answer.body.contains("version web"), "{answer:?}");
    let shown = |wanted: bool| {
        eventually("IPAddresses follow the Services", PATIENCE, || {
            let all = kubectl.ok(&["get", "ipaddresses"])?;
            ensure!(all.contains("services/default/far") == wanted, "{all}");
            Ok(())
        })
    };
    shown(true)?;
    kubectl.ok(&[
        "wait",
        "--for=condition=Ready",
        "servicecidr/more",
        "servicecidr/kubernetes",
    ])?;
    kubectl.ok(&["delete", "service", "far"])?;
    shown(false)?;
    Ok(())
}

/// A port of the node leads to its pod from the node's own loopback address, too.
fn at_loopback(cluster: &Cluster, node: &str) -> Result<()> {
    let namespace = PathBuf::from(text(&cluster.machine(node)?, "namespace")?);
    let own = SocketAddr::from((Ipv4Addr::LOCALHOST, 8099));
    eventually("a host port at 127.0.0.1", PATIENCE, || {
        let answer = run_in(&namespace, || http::get(own, "web", "/", &[]))??;
        ensure!(answer.body.contains("version web"), "{answer:?}");
        Ok(())
    })?;
    Ok(())
}

fn failover(cluster: &Cluster, first: &str, port: SocketAddr, web: Ipv4Addr) -> Result<()> {
    let before = owners(web)?;
    ensure!(before.len() == 1, "{before:?}");
    cable(cluster, first, "down")?;
    let lost = Instant::now();
    while TcpStream::connect_timeout(&port, ATTEMPT).is_err() {
        ensure!(lost.elapsed() < PATIENCE, "nobody took {web} over");
    }
    let took = lost.elapsed();
    println!("a lost machine's address is served again after {took:?}");
    ensure!(took < MOVED, "{took:?}");
    // Now both answer for it, and soon the first one alone.
    cable(cluster, first, "up")?;
    eventually("the first one answers again, alone", PATIENCE, || {
        let now = owners(web)?;
        ensure!(now == before, "{now:?}, and before {before:?}");
        Ok(())
    })?;
    eventually("the address serves", PATIENCE, || {
        Ok(TcpStream::connect_timeout(&port, ATTEMPT)?)
    })?;
    Ok(())
}

/// Where connections may not leave the node, the node with the pod answers. And nobody does where a machine that is none
/// of the cluster has the address.
fn local_and_strange(
    cluster: &Cluster,
    kubectl: &Kubectl,
    node: &str,
    of: &dyn Fn(u8) -> Ipv4Addr,
) -> Result<()> {
    kubectl.apply(&service("local", ", externalTrafficPolicy: Local"))?;
    kubectl.apply(&pod("local", node, ""))?;
    let local = address(kubectl, "local")?;
    let announced = told(kubectl, "local", "nodeAssigned")?;
    ensure!(announced.ends_with(node), "{announced}");
    eventually("the local address serves", PATIENCE, || {
        let port = SocketAddr::new(IpAddr::V4(local), 80);
        let answer = http::get(port, "local", "/", &[])?;
        ensure!(answer.body.contains("version local"), "{answer:?}");
        Ok(())
    })?;

    let state = cluster.state()?;
    let namespace = cluster.scratch().join("stranger");
    topology::create_namespace(&namespace)?;
    let taken: trireme_network::Cidr = format!("{}/24", of(205)).parse()?;
    let link = format!("{}x", text(&state, "id")?);
    let bridge = text(&state, "bridge")?;
    let result = topology::connect(&bridge, &namespace, &link, "eth0", taken, None)
        .map_err(anyhow::Error::from)
        .and_then(|()| {
            let wish = format!(", loadBalancerIP: {}", of(205));
            kubectl.apply(&service("strange", &wish))?;
            let told = told(kubectl, "strange", "AddressConflict")?;
            ensure!(told.contains("in use by another machine"), "{told}");
            let owners = owners(of(205))?;
            ensure!(owners.len() == 1, "{owners:?}");
            Ok(())
        });
    topology::delete_link(&link)?;
    topology::delete_namespace(&namespace)?;
    result
}
