//! NetworkPolicies, which the agent's own code compiles and evaluates for each pair of pods.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use trireme_agent::portable::{Direction, LocalFeed, PolicyPod, Protocol, policy_rules};
use trireme_client::Change;
use trireme_model::{kinds, meta};
use trireme_scenario::{MESH_NAMESPACE, Manifests, OutsideClient, namespace_labels};

const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 63, 0, 10);
const DNS_PORT: u16 = 53;
const DNS_NAMESPACE: &str = "kube-system";

/// One end of a connection.
pub struct Peer {
    ip: Ipv4Addr,
    /// Absent for a pod in the host's network, to which no policy applies.
    pod: Option<PolicyPod>,
    /// Set for a pod that stands for clients outside the manifests.
    stands_for: Option<OutsideClient>,
}

impl Peer {
    pub fn new(ip: Ipv4Addr, pod: &Value, stands_for: Option<OutsideClient>) -> Peer {
        Peer {
            ip,
            pod: PolicyPod::at(ip.into(), pod),
            stands_for,
        }
    }
}

/// The pod whose policies drop a connection.
#[derive(Clone, Copy, PartialEq)]
pub enum Denial {
    Client,
    Server,
}

/// The policies of the manifests.
pub struct Policies {
    /// The policies as they apply to each type of client. It is empty if there are none.
    feeds: BTreeMap<Option<OutsideClient>, LocalFeed>,
    /// A pod of CoreDNS. On Trireme, DNS runs on the node, and no policy applies to it.
    dns: Option<Peer>,
    decisions: RefCell<BTreeMap<(Ipv4Addr, Ipv4Addr, u16), Option<Denial>>>,
}

impl Policies {
    pub fn new(manifests: &Manifests, targets_trireme: bool) -> Policies {
        let mut feeds = BTreeMap::new();
        for policy in manifests.of_kind("NetworkPolicy") {
            for client in [
                None,
                Some(OutsideClient::Load),
                Some(OutsideClient::Gateway),
            ] {
                let adapted = client.map(|client| manifests.policy_for(client, policy));
                let policy = adapted.unwrap_or_else(|| policy.clone());
                let feed = feeds
                    .entry(client)
                    .or_insert_with(|| feed_of_all_namespaces(manifests));
                feed.apply(kinds::NETWORK_POLICY, Change::Upsert(policy));
            }
        }

        let dns = json!({
            "metadata": {"namespace": DNS_NAMESPACE, "labels": {"k8s-app": "kube-dns"}},
            "spec": {"containers": [{"ports": [{"name": "dns", "protocol": "UDP", "containerPort": DNS_PORT}]}]},
        });
        Policies {
            feeds,
            dns: (!targets_trireme).then(|| Peer::new(DNS_ADDRESS, &dns, None)),
            decisions: RefCell::default(),
        }
    }

    pub fn allows_dns(&self, client: &Peer) -> bool {
        let dns = self.dns.as_ref();
        dns.and_then(|dns| self.denial(client, dns, Protocol::Udp, DNS_PORT))
            != Some(Denial::Client)
    }

    pub fn denial(
        &self,
        client: &Peer,
        server: &Peer,
        protocol: Protocol,
        port: u16,
    ) -> Option<Denial> {
        let policies = &self.feeds.get(&client.stands_for)?.view().policies;
        // The client's node enforces the egress rules, and the server's node the ingress rules. Both pods are passed as
        // local pods, so that the feed does not need them.
        let allows = |direction: Direction| {
            let peers = [client, server].into_iter();
            let pods: Vec<PolicyPod> = peers
                .filter(|peer| peer.stands_for.is_none())
                .filter_map(|peer| peer.pod.clone())
                .collect();
            let mut rules = policy_rules(policies, &pods);
            rules.chains.retain(|chain| chain.direction == direction);
            rules.allows(client.ip, server.ip, protocol, port)
        };

        *self
            .decisions
            .borrow_mut()
            .entry((client.ip, server.ip, port))
            .or_insert_with(|| {
                if !allows(Direction::Egress) {
                    Some(Denial::Client)
                } else {
                    (!allows(Direction::Ingress)).then_some(Denial::Server)
                }
            })
    }
}

/// Returns a feed that has the Namespaces, and subscribes to them and to the namespaces of all policies.
fn feed_of_all_namespaces(manifests: &Manifests) -> LocalFeed {
    let system = [DNS_NAMESPACE, MESH_NAMESPACE].map(|name| json!({"metadata": {"name": name}}));
    let namespaces: Vec<&Value> = system
        .iter()
        .chain(manifests.of_kind("Namespace"))
        .collect();

    let mut names: BTreeSet<String> = namespaces
        .iter()
        .map(|namespace| meta::name(namespace).into())
        .collect();
    for policy in manifests.of_kind("NetworkPolicy") {
        names.insert(meta::namespace(policy).into());
    }

    let mut feed = LocalFeed::subscribed_to(names);
    for namespace in namespaces {
        let metadata =
            json!({"name": meta::name(namespace), "labels": namespace_labels(namespace)});
        feed.apply(
            kinds::NAMESPACE,
            Change::Upsert(json!({"metadata": metadata})),
        );
    }
    feed
}
