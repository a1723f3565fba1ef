//! NetworkPolicies, and the sets of pods that they refer to.
//!
//! The value of a policy's record is the JSON of its `spec`. Servers and nodes both parse it with [`Policy::read`], so they
//! agree on the keys of its peer sets.

use std::net::IpAddr;

use bytes::Bytes;
use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::selector::{LabelSelector, SelectorError};

use crate::Labels;
use crate::wire::{Key, RecordKind, decode_address, encode, encode_address};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Selects the pods that the policy applies to.
    pub pods: LabelSelector,
    /// The ingress rules, or `None` if the policy does not apply to ingress. The same holds for `egress`.
    pub ingress: Option<Vec<Rule>>,
    pub egress: Option<Vec<Rule>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The allowed peers. An empty list allows all peers.
    pub peers: Vec<Peer>,
    /// The allowed ports. `None` allows all ports.
    pub ports: Option<Vec<Port>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    Pods(PeerSet),
    /// An `ipBlock`: a CIDR of either IP family and its exceptions.
    Block {
        range: String,
        except: Vec<String>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    Numbers {
        protocol: String,
        first: u16,
        last: u16,
    },
    Named(PortName),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortName {
    pub protocol: String,
    pub name: String,
}

/// The pods of the whole cluster that a policy refers to. Policies with equal peer sets share one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerSet {
    /// The pods that a `podSelector` selects in the policy's own namespace.
    InNamespace {
        namespace: String,
        pods: LabelSelector,
    },
    AcrossNamespaces {
        namespaces: LabelSelector,
        pods: LabelSelector,
    },
    /// The pods that have a port with this name.
    WithPort(PortName),
}

/// One address of a pod in a [`PeerSet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub address: IpAddr,
    /// The number of the named port. It is 0 in a set that selects by labels.
    pub port: u16,
}

/// The fields of a pod that decide which peer sets it belongs to. The replicas of a workload have the same profile.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodProfile {
    pub namespace: String,
    pub labels: Labels,
    /// The named ports of its containers and sidecars.
    pub ports: Vec<(PortName, u16)>,
}

impl Policy {
    /// Parses the `spec` of a NetworkPolicy in `namespace`.
    pub fn read(namespace: &str, spec: &Value) -> Result<Policy, SelectorError> {
        let types = items(&spec["policyTypes"]);
        let rules = |policy_type: &str, direction: &str, peers: &str| {
            if !types.iter().any(|listed| listed == policy_type) {
                return Ok(None);
            }
            let rules = items(&spec[direction]).iter();
            let rules = rules.map(|rule| Rule::read(namespace, rule, peers));
            rules.collect::<Result<_, SelectorError>>().map(Some)
        };
        Ok(Policy {
            pods: LabelSelector::from_json(&spec["podSelector"])?,
            ingress: rules("Ingress", "ingress", "from")?,
            egress: rules("Egress", "egress", "to")?,
        })
    }

    /// Returns the sets whose members on other nodes are needed to enforce the policy. The named port of an ingress rule
    /// needs none, because it is a port of the local pod.
    pub fn peer_sets(&self) -> Vec<PeerSet> {
        let mut sets = Vec::new();
        for rule in self.ingress.iter().chain(&self.egress).flatten() {
            for peer in &rule.peers {
                if let Peer::Pods(set) = peer {
                    sets.push(set.clone());
                }
            }
        }
        for rule in self.egress.iter().flatten() {
            for port in rule.ports.iter().flatten() {
                if let Port::Named(name) = port {
                    sets.push(PeerSet::WithPort(name.clone()));
                }
            }
        }
        sets
    }
}

impl Rule {
    fn read(namespace: &str, rule: &Value, peers_field: &str) -> Result<Rule, SelectorError> {
        let peers = items(&rule[peers_field]).iter();
        let peers = peers.map(|peer| Peer::read(namespace, peer));
        let ports = items(&rule["ports"]);
        Ok(Rule {
            peers: peers.collect::<Result<_, _>>()?,
            ports: (!ports.is_empty()).then(|| ports.iter().filter_map(Port::read).collect()),
        })
    }
}

impl Peer {
    fn read(namespace: &str, peer: &Value) -> Result<Peer, SelectorError> {
        let block = &peer["ipBlock"];
        if !block.is_null() {
            let except = items(&block["except"]).iter().filter_map(Value::as_str);
            return Ok(Peer::Block {
                range: text(block, "cidr").to_owned(),
                except: except.map(str::to_owned).collect(),
            });
        }

        let pods = match &peer["podSelector"] {
            Value::Null => LabelSelector::everything(),
            selector => LabelSelector::from_json(selector)?,
        };
        Ok(Peer::Pods(match &peer["namespaceSelector"] {
            Value::Null => PeerSet::InNamespace {
                namespace: namespace.to_owned(),
                pods,
            },
            selector => PeerSet::AcrossNamespaces {
                namespaces: LabelSelector::from_json(selector)?,
                pods,
            },
        }))
    }
}

impl Port {
    fn read(port: &Value) -> Option<Port> {
        let protocol = protocol(port);
        let (first, last) = match &port["port"] {
            Value::Null => (0, u16::MAX),
            Value::String(name) => {
                let name = name.clone();
                return Some(Port::Named(PortName { protocol, name }));
            }
            first => {
                let first = port_number(first)?;
                (first, port_number(&port["endPort"]).unwrap_or(first))
            }
        };
        Some(Port::Numbers {
            protocol,
            first,
            last,
        })
    }
}

fn protocol(port: &Value) -> String {
    match text(port, "protocol") {
        "" => "TCP".to_owned(),
        protocol => protocol.to_owned(),
    }
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

impl PeerSet {
    /// Returns a value that is equal for equal sets, for use as the key of a map.
    pub fn id(&self) -> Bytes {
        encode(&self.key())
    }

    pub(crate) fn key(&self) -> Key {
        match self {
            PeerSet::InNamespace { namespace, pods } => {
                Key::new(RecordKind::SelectedPods, namespace, &pods.to_string())
            }
            PeerSet::AcrossNamespaces { namespaces, pods } => {
                Key::new(RecordKind::SelectedPods, "", &pods.to_string())
                    .with_qualifier(&namespaces.to_string())
            }
            PeerSet::WithPort(port) => {
                Key::new(RecordKind::NamedPort, "", &port.name).with_qualifier(&port.protocol)
            }
        }
    }

    /// Returns the [`Member::port`] of each membership of a pod in this set. `namespace_labels` is `None` if the pod's
    /// namespace is not known.
    pub fn ports_of(&self, pod: &PodProfile, namespace_labels: Option<&Labels>) -> Vec<u16> {
        let is_selected = match self {
            PeerSet::InNamespace { namespace, pods } => {
                *namespace == pod.namespace && pods.matches(&pod.labels)
            }
            PeerSet::AcrossNamespaces { namespaces, pods } => {
                namespace_labels.is_some_and(|labels| namespaces.matches(labels))
                    && pods.matches(&pod.labels)
            }
            PeerSet::WithPort(wanted) => {
                let named = pod.ports.iter().filter(|(name, _)| name == wanted);
                return named.map(|(_, number)| *number).collect();
            }
        };
        if is_selected { vec![0] } else { Vec::new() }
    }
}

impl Member {
    pub(crate) fn encode(self) -> Bytes {
        let mut encoded = encode_address(self.address);
        encoded.extend(self.port.to_be_bytes());
        encoded.into_boxed_slice().into()
    }

    pub(crate) fn decode(encoded: &[u8]) -> Option<Member> {
        let (address, port) = encoded.split_last_chunk()?;
        Some(Member {
            address: decode_address(address)?,
            port: u16::from_be_bytes(*port),
        })
    }
}

impl PodProfile {
    /// Returns `None` for a `hostNetwork` pod, which policies neither apply to nor select.
    pub fn read(pod: &Value) -> Option<PodProfile> {
        let spec = &pod["spec"];
        if spec["hostNetwork"] == true {
            return None;
        }

        let is_sidecar = |container: &&Value| container["restartPolicy"] == "Always";
        let sidecars = items(&spec["initContainers"]).iter().filter(is_sidecar);
        let containers = items(&spec["containers"]).iter().chain(sidecars);
        let ports = containers.flat_map(|container| items(&container["ports"]));
        let named = |port: &Value| {
            let name = PortName {
                protocol: protocol(port),
                name: port["name"].as_str()?.to_owned(),
            };
            Some((name, port_number(&port["containerPort"])?))
        };
        Some(PodProfile {
            namespace: meta::namespace(pod).to_owned(),
            labels: meta::labels(pod),
            ports: ports.filter_map(named).collect(),
        })
    }
}

/// Returns the IPs in a pod's status. A terminated pod has none, because they may have been reused.
pub(crate) fn pod_addresses(pod: &Value) -> Vec<IpAddr> {
    let status = &pod["status"];
    if matches!(text(status, "phase"), "Succeeded" | "Failed") {
        return Vec::new();
    }

    let listed = items(&status["podIPs"])
        .iter()
        .map(|entry| text(entry, "ip"));
    let texts = [text(status, "podIP")].into_iter().chain(listed);
    let mut addresses: Vec<IpAddr> = texts.filter_map(|address| address.parse().ok()).collect();
    addresses.dedup();
    addresses
}
