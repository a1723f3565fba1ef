//! Compiles the NetworkPolicies and peers of the feed into the packet rules for this node's pods.

use bytes::Bytes;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use trireme_network::policy::{AllowRule, Block, Direction, Peers, Policy, PolicyChain, Ports};
use trireme_network::{Address, Addresses, Cidr, Policies, Protocol};
use trireme_network_feed as feed;
use trireme_network_feed::policy::{Peer, PeerSet, PodProfile, Port, Rule};

/// The fields of a local pod that NetworkPolicies use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyPod {
    profile: Arc<PodProfile>,
    addresses: Addresses,
}

impl PolicyPod {
    /// Extracts the fields that NetworkPolicies need from a pod that has the given IP addresses. Returns `None` for a
    /// `hostNetwork` pod.
    pub fn at(addresses: Addresses, pod: &Value) -> Option<PolicyPod> {
        let profile = Arc::new(PodProfile::read(pod)?);
        Some(PolicyPod { profile, addresses })
    }

    pub fn has_ipv6(&self) -> bool {
        self.addresses.ipv6().is_some()
    }
}

/// Computes the rules of one IP family for this node's pods. The rules cover all policies in the namespaces of those
/// pods, including policies that currently select no local pod. Adding or removing a pod in such a namespace therefore
/// requires no new rules.
pub fn rules<A: Address>(policies: &feed::Policies, local_pods: &[PolicyPod]) -> Policies<A> {
    let mut by_namespace: BTreeMap<&str, Vec<&PolicyPod>> = BTreeMap::new();
    for pod in local_pods {
        by_namespace
            .entry(&pod.profile.namespace)
            .or_default()
            .push(pod);
    }

    let mut compiler = RuleCompiler::default();
    let mut chains = Vec::new();
    for direction in [Direction::Ingress, Direction::Egress] {
        for (namespace, pods) in &by_namespace {
            let policies: Vec<Policy<A>> = policies_in(policies, namespace)
                .filter_map(|policy| compiler.policy(policy, direction, pods))
                .collect();
            if !policies.is_empty() {
                chains.push(PolicyChain {
                    direction,
                    policies,
                });
            }
        }
    }

    let membership = Membership {
        policies,
        local_pods,
        local_addresses: local_pods
            .iter()
            .flat_map(|pod| pod.addresses.iter())
            .collect(),
    };
    let addresses = |set| {
        membership
            .members(set)
            .map(|(address, _)| address)
            .collect()
    };
    let ports = |set| membership.members(set).collect();
    Policies {
        chains,
        groups: compiler.groups.sets.iter().map(addresses).collect(),
        ports: compiler.ports.sets.iter().map(ports).collect(),
    }
}

fn policies_in<'a>(
    policies: &'a feed::Policies,
    namespace: &'a str,
) -> impl Iterator<Item = &'a feed::policy::Policy> {
    policies
        .policies
        .range((namespace.to_owned(), String::new())..)
        .take_while(move |(key, _)| key.0 == namespace)
        .map(|(_, policy)| policy.as_ref())
}

/// Assigns an index to each distinct peer set. NetworkPolicies that use the same set then share it in the kernel.
#[derive(Default)]
struct SetInterner {
    sets: Vec<PeerSet>,
    indexes: BTreeMap<Bytes, usize>,
}

impl SetInterner {
    fn intern(&mut self, set: &PeerSet) -> usize {
        *self.indexes.entry(set.id()).or_insert_with(|| {
            self.sets.push(set.clone());
            self.sets.len() - 1
        })
    }
}

/// Compiles policies, and collects the sets of selected pods and of named ports that they use.
#[derive(Default)]
struct RuleCompiler {
    groups: SetInterner,
    ports: SetInterner,
}

impl RuleCompiler {
    /// Returns `None` if the policy does not apply to `direction`. `pods` are the local pods in its namespace.
    fn policy<A: Address>(
        &mut self,
        policy: &feed::policy::Policy,
        direction: Direction,
        pods: &[&PolicyPod],
    ) -> Option<Policy<A>> {
        let rules = match direction {
            Direction::Ingress => policy.ingress.as_ref()?,
            Direction::Egress => policy.egress.as_ref()?,
        };
        let selected = pods
            .iter()
            .filter(|pod| policy.pods.matches(&pod.profile.labels));
        Some(Policy {
            pods: selected
                .filter_map(|pod| A::select(&pod.addresses))
                .collect(),
            allowed: rules.iter().map(|rule| self.allow_rule(rule)).collect(),
        })
    }

    fn allow_rule<A: Address>(&mut self, rule: &Rule) -> AllowRule<A> {
        let mut peers = Peers::default();
        for peer in &rule.peers {
            match peer {
                Peer::Block { range, except } => {
                    // Skip a CIDR of the other IP family. It cannot match any packet of the family for which the rules
                    // are being built.
                    let range: Option<Cidr<A>> = range.parse().ok();
                    peers.blocks.extend(range.map(|range| Block {
                        range,
                        except: except.iter().filter_map(|text| text.parse().ok()).collect(),
                    }));
                }
                Peer::Pods(set) => peers.groups.push(self.groups.intern(set)),
            }
        }

        let ports = rule.ports.as_ref();
        AllowRule {
            peers: (!rule.peers.is_empty()).then_some(peers),
            ports: ports.map(|ports| ports.iter().filter_map(|port| self.port(port)).collect()),
        }
    }

    fn port(&mut self, port: &Port) -> Option<Ports> {
        Some(match port {
            Port::Numbers {
                protocol,
                first,
                last,
            } => Ports::Numbers(Protocol::parse(protocol)?, *first, *last),
            Port::Named(name) => {
                let protocol = Protocol::parse(&name.protocol)?;
                Ports::Named(
                    protocol,
                    self.ports.intern(&PeerSet::WithPort(name.clone())),
                )
            }
        })
    }
}

/// Resolves peer sets. The node knows its own pods earlier than the feed does, so they replace the feed's members that have
/// the same addresses. The feed has no set for a named port that only ingress rules use, and local pods suffice for those.
struct Membership<'a> {
    policies: &'a feed::Policies,
    local_pods: &'a [PolicyPod],
    local_addresses: BTreeSet<IpAddr>,
}

impl Membership<'_> {
    /// Returns the address of each member in one IP family, and its number of a named port.
    fn members<A: Address>(&self, set: &PeerSet) -> impl Iterator<Item = (A, u16)> {
        let remote = self
            .policies
            .members(set)
            .filter(|member| !self.local_addresses.contains(&member.address))
            .filter_map(|member| Some((A::from_ip(member.address)?, member.port)));
        let local = self.local_pods.iter().flat_map(move |pod| {
            let namespace_labels = self.policies.namespace_labels.get(&pod.profile.namespace);
            let ports = set.ports_of(&pod.profile, namespace_labels).into_iter();
            ports.filter_map(|port| Some((A::select(&pod.addresses)?, port)))
        });
        remote.chain(local)
    }
}

#[cfg(test)]
mod tests;
