//! NetworkPolicies, which the agent's own code compiles and evaluates for each pair of pods.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use trireme_agent::portable::{ParsedPolicy, PolicyPod, PolicyState, Protocol, policy_rules};
use trireme_model::meta;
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
    states: RefCell<BTreeMap<Option<OutsideClient>, PolicyState>>,
    /// A pod of CoreDNS. On Trireme, DNS runs on the node, and no policy applies to it.
    dns: Option<Peer>,
    decisions: RefCell<BTreeMap<(Ipv4Addr, Ipv4Addr, u16), Option<Denial>>>,
}

impl Policies {
    pub fn new(manifests: &Manifests, targets_trireme: bool) -> Policies {
        let system =
            [DNS_NAMESPACE, MESH_NAMESPACE].map(|name| json!({"metadata": {"name": name}}));
        let namespaces = system.iter().chain(manifests.of_kind("Namespace"));
        let empty = PolicyState {
            namespaces: namespaces
                .map(|namespace| (meta::name(namespace).into(), namespace_labels(namespace)))
                .collect(),
            ..PolicyState::default()
        };

        let mut states = BTreeMap::new();
        for policy in manifests.of_kind("NetworkPolicy") {
            for client in [
                None,
                Some(OutsideClient::Load),
                Some(OutsideClient::Gateway),
            ] {
                let adapted = client.map(|client| manifests.policy_for(client, policy));
                // The API server rejects an invalid policy.
                if let Ok(parsed) = ParsedPolicy::read(adapted.as_ref().unwrap_or(policy)) {
                    let state = states.entry(client).or_insert_with(|| empty.clone());
                    let key = (meta::namespace(policy).into(), meta::name(policy).into());
                    state.policies.insert(key, parsed);
                }
            }
        }

        let dns = json!({
            "metadata": {"namespace": DNS_NAMESPACE, "labels": {"k8s-app": "kube-dns"}},
            "spec": {"containers": [{"ports": [{"name": "dns", "protocol": "UDP", "containerPort": DNS_PORT}]}]},
        });
        Policies {
            states: states.into(),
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
        let mut states = self.states.borrow_mut();
        let state = states.get_mut(&client.stands_for)?;
        let pods = |peer: &Peer| {
            peer.pod
                .iter()
                .filter(|_| peer.stands_for.is_none())
                .map(|pod| (peer.ip.to_string(), pod.clone()))
                .collect()
        };
        // Each node enforces the policies of its own pods.
        let mut allows_on_node_of = |local: &Peer, remote: &Peer| {
            state.local = pods(local);
            state.all = pods(remote);
            policy_rules(state).allows(client.ip, server.ip, protocol, port)
        };

        *self
            .decisions
            .borrow_mut()
            .entry((client.ip, server.ip, port))
            .or_insert_with(|| {
                if !allows_on_node_of(client, server) {
                    Some(Denial::Client)
                } else {
                    (!allows_on_node_of(server, client)).then_some(Denial::Server)
                }
            })
    }
}
