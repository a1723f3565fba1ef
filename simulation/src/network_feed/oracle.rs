//! Compares the state of each node with full lists from the API.
//!
//! The oracle evaluates the listed JSON itself, and shares no code with the feed. It covers only the fields that the
//! workload generates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use trireme_agent::portable::{Direction, Protocol, Snapshots};
use trireme_client::{Client, ListOptions};
use trireme_model::json::{items, text};
use trireme_model::kinds::{ENDPOINT_SLICE, NAMESPACE, NETWORK_POLICY, NODE, POD, SERVICE};
use trireme_model::meta;
use trireme_network_feed::endpoints::Health;

use super::World;
use super::agent::Node;
use super::workload::{
    CLOSED_PORT, EXTERNAL_ADDRESS, Number, POD_PORTS, marker_port, number_of, pod_address,
};

/// Time after the workload's last write within which the nodes must converge. It allows for an election, and for the
/// timeouts and the backoff of a client that has lost its server.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const COMPARISON_INTERVAL: Duration = Duration::from_millis(500);

/// Records a violation unless all nodes converge in time. `last_number` is the highest number of any pod or policy.
pub async fn check_convergence(world: &World, client: &Client, last_number: Number) {
    let probes = probes(last_number);
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    // Each comparison lists again, because pods still get their IPs, and a write that has timed out can still be applied.
    while let Err(difference) = compare_nodes(world, client, &probes).await {
        if Instant::now() >= deadline {
            let violation = format_args!("the nodes converge after healing: {difference:#}");
            return world.record.violation(violation);
        }
        world.record.note("oracle", format_args!("{difference:#}"));
        sleep(COMPARISON_INTERVAL).await;
    }
    world.record.note("oracle", "all nodes have converged");
}

async fn compare_nodes(world: &World, client: &Client, probes: &[Probe]) -> Result<()> {
    let lists = Lists::read(client).await?;
    for node in &world.nodes {
        lists.compare_records(node).context(node.name)?;
        lists.compare_rules(node, probes).context(node.name)?;
    }
    Ok(())
}

/// A connection that is tried from and to each pod.
struct Probe {
    peer: Ipv4Addr,
    port: u16,
}

/// Includes the addresses of deleted pods and the ports of deleted policies, which must no longer be allowed.
fn probes(last_number: Number) -> Vec<Probe> {
    let mut probes = Vec::new();
    for number in 1..=last_number {
        let peer = pod_address(number);
        for port in POD_PORTS.into_iter().chain([CLOSED_PORT]) {
            probes.push(Probe { peer, port });
        }
        probes.push(Probe {
            peer: EXTERNAL_ADDRESS,
            port: marker_port(number),
        });
    }
    probes
}

/// The part of a Node, a Service or an EndpointSlice that is compared.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Node {
        name: String,
        labels: BTreeMap<String, String>,
        addresses: Vec<String>,
    },
    Service {
        namespace: String,
        name: String,
        cluster_ips: Vec<String>,
        ports: Vec<Option<i64>>,
    },
    ReadyEndpoint {
        namespace: String,
        service: String,
        slice: String,
        address: String,
    },
}

struct Lists {
    nodes: Vec<Value>,
    services: Vec<Value>,
    slices: Vec<Value>,
    namespaces: Vec<Value>,
    policies: Vec<Value>,
    pods: BTreeMap<Ipv4Addr, Value>,
}

impl Lists {
    /// Fails if a pod has not started, because its agent reports its IP only then.
    async fn read(client: &Client) -> Result<Lists> {
        let all = ListOptions::default();
        let mut pods = BTreeMap::new();
        for pod in client.list(POD, &all).await?.items {
            let Ok(address) = text(&pod["status"], "podIP").parse() else {
                bail!("{} has not started", meta::name(&pod));
            };
            pods.insert(address, pod);
        }
        Ok(Lists {
            nodes: client.list(NODE, &all).await?.items,
            services: client.list(SERVICE, &all).await?.items,
            slices: client.list(ENDPOINT_SLICE, &all).await?.items,
            namespaces: client.list(NAMESPACE, &all).await?.items,
            policies: client.list(NETWORK_POLICY, &all).await?.items,
            pods,
        })
    }

    fn compare_records(&self, node: &Node) -> Result<()> {
        let snapshots = node.snapshots.borrow();
        let actual = facts_of(snapshots.as_ref().context("no agent has started")?)?;
        let expected = self.facts();
        if let Some(fact) = expected.difference(&actual).next() {
            bail!("missing {fact:?}");
        }
        if let Some(fact) = actual.difference(&expected).next() {
            bail!("stale {fact:?}");
        }
        Ok(())
    }

    fn facts(&self) -> BTreeSet<Fact> {
        let mut facts = BTreeSet::new();
        for node in &self.nodes {
            let addresses = items(&node["status"]["addresses"]).iter();
            facts.insert(Fact::Node {
                name: meta::name(node).into(),
                labels: meta::labels(node),
                addresses: addresses
                    .map(|entry| text(entry, "address").into())
                    .collect(),
            });
        }
        for service in &self.services {
            let ports = items(&service["spec"]["ports"]).iter();
            facts.insert(Fact::Service {
                namespace: meta::namespace(service).into(),
                name: meta::name(service).into(),
                cluster_ips: vec![text(&service["spec"], "clusterIP").into()],
                ports: ports.map(|port| port["port"].as_i64()).collect(),
            });
        }
        for slice in &self.slices {
            let service = meta::label(slice, "kubernetes.io/service-name").unwrap_or_default();
            let endpoints = items(&slice["endpoints"]).iter();
            let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false);
            facts.extend(ready.map(|endpoint| Fact::ReadyEndpoint {
                namespace: meta::namespace(slice).into(),
                service: service.into(),
                slice: meta::name(slice).into(),
                address: endpoint["addresses"][0].as_str().unwrap_or_default().into(),
            }));
        }
        facts
    }

    fn compare_rules(&self, node: &Node, probes: &[Probe]) -> Result<()> {
        let local_pods = self
            .pods
            .values()
            .filter(|pod| pod["spec"]["nodeName"] == node.name);
        let expected: BTreeSet<Number> = local_pods.map(number_of).collect::<Result<_>>()?;
        let running = node.running.borrow();
        ensure!(
            *running == expected,
            "the pods {running:?} run instead of {expected:?}"
        );

        let kernel = node.kernel.borrow();
        for local in expected.into_iter().map(pod_address) {
            for &Probe { peer, port } in probes {
                for (from, to) in [(local, peer), (peer, local)] {
                    let is_allowed = kernel.allows(from, to, Protocol::Tcp, port);
                    ensure!(
                        is_allowed == self.node_allows(node.name, from, to, port),
                        "the kernel wrongly {} connections from {from} to {to}:{port}",
                        if is_allowed { "allows" } else { "drops" },
                    );
                }
            }
        }
        Ok(())
    }

    /// Returns true if a node must allow a connection. It enforces only the policies of its own pods.
    fn node_allows(&self, node: &str, from: Ipv4Addr, to: Ipv4Addr, port: u16) -> bool {
        let source = self.pods.get(&from);
        let destination = self.pods.get(&to);
        let is_allowed = |direction, pod: Option<&Value>, peer: Option<&Value>| {
            let Some(pod) = pod.filter(|pod| pod["spec"]["nodeName"] == node) else {
                return true;
            };
            let (rules_field, peers_field) = match direction {
                Direction::Ingress => ("ingress", "from"),
                Direction::Egress => ("egress", "to"),
            };
            let policies = self.policies.iter();
            let mut policies = policies
                .filter(|policy| isolates(policy, pod, direction))
                .peekable();
            if policies.peek().is_none() {
                return true;
            }
            let mut rules = policies.flat_map(|policy| items(&policy["spec"][rules_field]));
            rules.any(|rule| {
                self.matches_peers(items(&rule[peers_field]), meta::namespace(pod), peer)
                    && matches_ports(items(&rule["ports"]), destination, port)
            })
        };
        from == to
            || (is_allowed(Direction::Egress, source, destination)
                && is_allowed(Direction::Ingress, destination, source))
    }

    /// `pod` is `None` for an address that belongs to no pod.
    fn matches_peers(&self, peers: &[Value], policy_namespace: &str, pod: Option<&Value>) -> bool {
        let selects_pod = |peer: &Value, pod: &Value| {
            let is_in_namespace = match &peer["namespaceSelector"] {
                Value::Null => meta::namespace(pod) == policy_namespace,
                selector => self.namespaces.iter().any(|namespace| {
                    meta::name(namespace) == meta::namespace(pod) && selects(selector, namespace)
                }),
            };
            is_in_namespace && selects(&peer["podSelector"], pod)
        };
        peers.is_empty() || pod.is_some_and(|pod| peers.iter().any(|peer| selects_pod(peer, pod)))
    }
}

fn facts_of(snapshots: &Snapshots) -> Result<BTreeSet<Fact>> {
    let nodes = snapshots
        .nodes
        .borrow()
        .clone()
        .context("the feed has delivered no update")?;
    let records = snapshots.services.borrow().clone();

    let mut facts = BTreeSet::new();
    for (name, node) in nodes.iter() {
        facts.insert(Fact::Node {
            name: name.clone(),
            labels: node.labels.clone(),
            addresses: node.internal_ips.clone(),
        });
    }
    for ((namespace, name), service) in &records.services {
        let ports = service.ports.iter();
        facts.insert(Fact::Service {
            namespace: namespace.clone(),
            name: name.clone(),
            cluster_ips: service.cluster_ips.clone(),
            ports: ports.map(|port| port.port.map(i64::from)).collect(),
        });
    }
    for ((namespace, service), slices) in &records.slices {
        for (name, slice) in slices.iter() {
            let ready = slice
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.health == Health::Ready);
            facts.extend(ready.map(|endpoint| Fact::ReadyEndpoint {
                namespace: namespace.clone(),
                service: service.clone(),
                slice: name.clone(),
                address: endpoint.address.to_string(),
            }));
        }
    }
    Ok(facts)
}

/// Returns true if a policy applies to a pod in this direction.
pub fn isolates(policy: &Value, pod: &Value, direction: Direction) -> bool {
    let policy_type = match direction {
        Direction::Ingress => "Ingress",
        Direction::Egress => "Egress",
    };
    let spec = &policy["spec"];
    meta::namespace(policy) == meta::namespace(pod)
        && items(&spec["policyTypes"])
            .iter()
            .any(|listed| listed == policy_type)
        && selects(&spec["podSelector"], pod)
}

/// An absent or empty selector selects every object.
fn selects(selector: &Value, object: &Value) -> bool {
    let mut required = selector["matchLabels"].as_object().into_iter().flatten();
    required.all(|(key, value)| meta::label(object, key) == value.as_str())
}

/// A named port matches only if the destination is a pod that gives this name to `port`.
fn matches_ports(allowed: &[Value], destination: Option<&Value>, port: u16) -> bool {
    let declared = destination.map(|pod| items(&pod["spec"]["containers"][0]["ports"]));
    let has_name = |name: &Value| {
        let mut declared = declared.into_iter().flatten();
        declared.any(|entry| entry["name"] == *name && entry["containerPort"] == port)
    };
    allowed.is_empty()
        || allowed
            .iter()
            .any(|entry| entry["port"] == port || has_name(&entry["port"]))
}
