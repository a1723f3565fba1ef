//! Network policies in the kernel: an nft table that judges the first packet
//! of each connection from or to this node's pods.
//!
//! It stands where packets are forwarded, so a service's address has become
//! its endpoint's by then, the client's is still its own, and what the node
//! itself says to its pods, or they to it, does not come by.
//!
//! Rules are made of policies alone. Which pods they are for and whom they
//! mean are elements of sets, so that pods come and go without a new rule:
//! - `ingress`, `egress`: address of an isolated pod → the chain of its
//!   namespace's policies, which drops what none of them lets through;
//! - `pods_N_M`: whom policy M of chain N is for;
//! - `group_N`: pods that somebody means by their labels; `port_N`: those that
//!   have a port of some name, with its number.
//!
//! Where nothing is isolated there is no table. Each family of addresses has one of its own, made by the same rules.

mod ranges;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use crate::elements::{self, Element, MAX_BATCH_ELEMENTS};
use crate::service::nft;
use crate::{Address, Cidr, NetworkError, Protocol};
use table::Key;

/// All that policies say of this node's pods, by their addresses of one family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policies<A = Ipv4Addr> {
    pub chains: Vec<PolicyChain<A>>,
    /// Pods that [`Peers::groups`] names.
    pub groups: Vec<BTreeSet<A>>,
    /// Pods with their ports that [`Ports::Named`] names.
    pub ports: Vec<BTreeSet<(A, u16)>>,
}

impl<A> Default for Policies<A> {
    fn default() -> Policies<A> {
        Policies {
            chains: Vec::new(),
            groups: Vec::new(),
            ports: Vec::new(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Ingress,
    Egress,
}

/// The policies of one namespace for one direction. They add up: a pod that
/// any of them is for has only the connections that one of them allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyChain<A = Ipv4Addr> {
    pub direction: Direction,
    pub policies: Vec<Policy<A>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy<A = Ipv4Addr> {
    /// This node's pods that it is for.
    pub pods: BTreeSet<A>,
    /// None: nothing is allowed.
    pub allowed: Vec<AllowRule<A>>,
}

/// With whom, and at which ports of whoever is connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowRule<A = Ipv4Addr> {
    /// `None`: with everybody.
    pub peers: Option<Peers<A>>,
    /// `None`: all, and what has no ports.
    pub ports: Option<Vec<Ports>>,
}

/// Whoever is in one of these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peers<A = Ipv4Addr> {
    /// Numbers of [`Policies::groups`].
    pub groups: Vec<usize>,
    pub blocks: Vec<Block<A>>,
}

impl<A> Default for Peers<A> {
    fn default() -> Peers<A> {
        Peers {
            groups: Vec::new(),
            blocks: Vec::new(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block<A = Ipv4Addr> {
    pub range: Cidr<A>,
    pub except: Vec<Cidr<A>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// From the first to the last.
    Numbers(Protocol, u16, u16),
    /// A number of [`Policies::ports`].
    Named(Protocol, usize),
}

impl<A: Address> Policies<A> {
    /// Whether a connection may begin: what the kernel's rules say, in words
    /// that tests can hold them against.
    pub fn allows(&self, from: A, to: A, protocol: Protocol, port: u16) -> bool {
        from == to
            || self.chains.iter().all(|chain| {
                let (own, peer) = match chain.direction {
                    Direction::Ingress => (to, from),
                    Direction::Egress => (from, to),
                };
                let mut of_pod = chain
                    .policies
                    .iter()
                    .filter(|policy| policy.pods.contains(&own))
                    .peekable();
                let allows = |rule: &AllowRule<A>| {
                    let peers = rule.peers.as_ref();
                    let ports = rule.ports.as_ref();
                    peers.is_none_or(|peers| self.matches_peer(peers, peer))
                        && ports.is_none_or(|ports| self.matches_port(ports, to, protocol, port))
                };
                of_pod.peek().is_none() || of_pod.any(|policy| policy.allowed.iter().any(allows))
            })
    }

    fn matches_peer(&self, peers: &Peers<A>, address: A) -> bool {
        let mut groups = peers.groups.iter();
        groups.any(|group| self.groups[*group].contains(&address))
            || peers.blocks.iter().any(|block| {
                let mut except = block.except.iter();
                block.range.contains(address) && !except.any(|part| part.contains(address))
            })
    }

    fn matches_port(&self, ports: &[Ports], to: A, protocol: Protocol, port: u16) -> bool {
        ports.iter().any(|one| match one {
            Ports::Numbers(of, first, last) => *of == protocol && (*first..=*last).contains(&port),
            Ports::Named(of, named) => *of == protocol && self.ports[*named].contains(&(to, port)),
        })
    }
}

/// What [`PolicyRules::sync`] did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PolicyReport {
    pub added: usize,
    pub removed: usize,
    /// The whole table was made anew, in one transaction.
    pub rebuilt: bool,
}

/// The nft table of one family in the current network namespace.
#[derive(Debug)]
pub struct PolicyRules<A = Ipv4Addr> {
    /// What the kernel has; `None` before the first sync and after a failure.
    applied: Option<Applied<A>>,
}

#[derive(Debug)]
struct Applied<A> {
    /// The table without its elements; empty where there is none.
    rules: String,
    elements: BTreeMap<Key<A>, Option<usize>>,
}

impl<A> Default for PolicyRules<A> {
    fn default() -> PolicyRules<A> {
        PolicyRules { applied: None }
    }
}

impl<A: Address> PolicyRules<A> {
    /// Makes the kernel judge by `policies`, in one transaction. Rules that a
    /// previous agent left hold until then; on an error the previous ones do,
    /// and the next call makes all of them anew.
    pub fn sync(&mut self, policies: &Policies<A>) -> Result<PolicyReport, NetworkError> {
        let mut all = policies.chains.iter().flat_map(|chain| &chain.policies);
        let (rules, elements) = match all.any(|policy| !policy.pods.is_empty()) {
            true => (table::rules(policies), table::elements(policies)),
            false => (String::new(), BTreeMap::new()),
        };
        let applied = self.applied.take();
        let report = match applied.filter(|applied| applied.rules == rules) {
            Some(applied) => match update_elements(&applied.elements, &elements) {
                Some(report) => report,
                None => rebuild(&rules, &elements)?,
            },
            None => rebuild(&rules, &elements)?,
        };
        self.applied = Some(Applied { rules, elements });
        Ok(report)
    }

    /// Finds out whether somebody has removed the table, as who flushes all of
    /// a machine's rules does, and writes it again; answers whether it did.
    pub fn restore_if_missing(&mut self) -> Result<bool, NetworkError> {
        let Some(Applied { rules, elements }) = &self.applied else {
            return Ok(false);
        };
        let Some((key, value)) = elements.first_key_value() else {
            return Ok(false);
        };
        // One that is there may be added.
        if elements::change::<A>(table::TABLE, &[], &[table::element(key, *value)]).is_ok() {
            return Ok(false);
        }
        rebuild(rules, elements).map(|_| true)
    }
}

impl PolicyRules {
    /// Removes the tables of both families.
    pub fn clear() -> Result<(), NetworkError> {
        let both = table::REMOVE.to_owned() + &Ipv6Addr::translate_rules(table::REMOVE.to_owned());
        nft::apply("the removal of the NetworkPolicy rules", &both)
    }
}

/// Changes elements where that is possible.
fn update_elements<A: Address>(
    old: &BTreeMap<Key<A>, Option<usize>>,
    new: &BTreeMap<Key<A>, Option<usize>>,
) -> Option<PolicyReport> {
    let difference = |one: &BTreeMap<Key<A>, Option<usize>>,
                      other: &BTreeMap<Key<A>, Option<usize>>| {
        let is_new = |(key, value): &(&Key<A>, &Option<usize>)| other.get(key) != Some(value);
        let missing = one.iter().filter(is_new);
        missing
            .map(|(key, value)| table::element(key, *value))
            .collect::<Vec<Element>>()
    };
    let removed = difference(old, new);
    let added = difference(new, old);
    let report = PolicyReport {
        added: added.len(),
        removed: removed.len(),
        rebuilt: false,
    };
    if removed.is_empty() && added.is_empty() {
        return Some(report);
    }
    if removed.len() + added.len() > MAX_BATCH_ELEMENTS {
        return None;
    }
    match elements::change::<A>(table::TABLE, &removed, &added) {
        Ok(()) => Some(report),
        Err(error) => {
            tracing::warn!(%error, "failed to update NetworkPolicy sets, rebuilding the table");
            None
        }
    }
}

fn rebuild<A: Address>(
    rules: &str,
    elements: &BTreeMap<Key<A>, Option<usize>>,
) -> Result<PolicyReport, NetworkError> {
    nft::apply("the NetworkPolicy rules", &table::script(rules, elements))?;
    Ok(PolicyReport {
        added: elements.len(),
        removed: 0,
        rebuilt: true,
    })
}
