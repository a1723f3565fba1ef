//! Host isolation on gateways: prevents traffic for a host that one namespace owns from reaching the routes of a
//! wildcard host in another namespace. A host has routes only on the ports that the owning namespace uses. Without
//! isolation, a wildcard virtual host or filter chain would capture the host's traffic on all other ports.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster_name::BLACK_HOLE;
use crate::host;
use crate::listener::{Chain, single};
use crate::ownership::GatewayOwners;
use crate::view::View;

/// Identifies which namespace receives the connections of a filter chain.
pub enum Receiver {
    /// The filter chain serves the routes of all Ingresses, from any namespace. Host ownership is therefore checked for
    /// each virtual host instead of for the chain.
    Ingresses,
    /// The chain uses the HTTP routes of a Gateway in this namespace.
    Gateway(String),
    /// The chain forwards connections according to a route in this namespace.
    Route(String),
}

/// Returns how specifically a chain matches a server name, or `None` if it does not match.
fn specificity(chain: &Chain, name: &str) -> Option<usize> {
    if chain.is_match_all() {
        return Some(0);
    }
    let covering = chain
        .server_names
        .iter()
        .filter(|pattern| host::covers(pattern, name));
    covering
        .map(|pattern| {
            if pattern == name {
                usize::MAX
            } else {
                pattern.len()
            }
        })
        .max()
}

/// Selects the filter chains of a gateway listener from `candidates`. If several candidates have the same match
/// criteria, only the first is kept. If a wildcard chain would capture a host that another namespace owns, a separate
/// chain for that host is added to prevent this.
pub fn chains(
    view: &View,
    owners: &GatewayOwners,
    port: u32,
    is_tls: bool,
    candidates: &[(Receiver, Chain)],
) -> Vec<Chain> {
    let mut distinct: Vec<&(Receiver, Chain)> = Vec::new();
    for candidate in candidates {
        if !distinct
            .iter()
            .any(|(_, existing)| existing.conflicts(&candidate.1))
        {
            distinct.push(candidate);
        }
    }

    let mut chains: Vec<Chain> = distinct.iter().map(|(_, chain)| chain.clone()).collect();
    if !is_tls {
        return chains;
    }
    let attachments = owners.attachments(view);
    for name in owners.owned_hosts(view) {
        let may_receive = |receiver: &Receiver| match receiver {
            Receiver::Ingresses => true,
            Receiver::Gateway(namespace) if attachments.contains(&(name, namespace.as_str())) => {
                true
            }
            Receiver::Gateway(namespace) | Receiver::Route(namespace) => {
                owners.permits(view, namespace, name, port)
            }
        };
        let matching = distinct
            .iter()
            .filter_map(|(receiver, chain)| Some((specificity(chain, name)?, receiver)));
        let Some((best, receiver)) = matching.max_by_key(|(specificity, _)| *specificity) else {
            continue;
        };
        if best == usize::MAX || may_receive(receiver) {
            continue;
        }

        let permitted = candidates
            .iter()
            .rev()
            .filter(|(receiver, _)| may_receive(receiver));
        let permitted = permitted.filter_map(|(_, chain)| Some((specificity(chain, name)?, chain)));
        let replacement = match permitted.max_by_key(|(specificity, _)| *specificity) {
            Some((_, chain)) => chain.clone(),
            None => Chain {
                filters: vec![single(view, BLACK_HOLE)],
                ..Chain::default()
            },
        };
        chains.push(Chain {
            server_names: vec![name.to_owned()],
            ..replacement
        });
    }
    chains
}

/// Returns the hosts that one namespace owns, but whose requests would match another namespace's wildcard virtual host.
/// The caller adds an empty virtual host for each of them to prevent that. `receivers` maps each existing virtual host
/// to the namespaces that have routes in it.
pub fn hosts_to_isolate<'a>(
    view: &'a View,
    owners: &'a GatewayOwners,
    port: u32,
    receivers: &BTreeMap<String, BTreeSet<String>>,
) -> Vec<&'a str> {
    let wildcards: Vec<_> = receivers
        .iter()
        .filter(|(name, _)| host::is_wildcard(name))
        .collect();
    let owned = owners.owned_hosts(view).into_iter();
    let exposed = owned
        .filter(|name| !receivers.contains_key(*name))
        .filter(|name| {
            let covering = wildcards
                .iter()
                .filter(|(pattern, _)| host::covers(pattern, name));
            covering
                .max_by_key(|(pattern, _)| pattern.len())
                .is_some_and(|(_, namespaces)| {
                    namespaces
                        .iter()
                        .any(|namespace| !owners.permits(view, namespace, name, port))
                })
        });
    exposed.collect()
}
