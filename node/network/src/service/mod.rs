//! Service addresses: an nft table that replaces a service's address by one
//! of its endpoints', evenly, without a process in the path. Each family of
//! addresses has a table of its own, made by the same rules.
//!
//! Maps, so that a change costs as much as it changes:
//! - `services`: address, protocol, port → a chain that knows how many
//!   endpoints there are (`random_3`), or `refuse` where there are none;
//! - `endpoints`: address, protocol, port, number → endpoint; the chain draws
//!   the number;
//! - the same two for node ports, `host_ports` for addresses that count only
//!   while the node has them, and `hairpin`, the pods that may reach
//!   themselves through a service;
//! - `loopback_ports`, which of the ports of every address are served to this
//!   machine at 127.0.0.1, and `sole`, addresses that are services' alone:
//!   where no service is, they refuse;
//! - where clients stick to endpoints, `affinity` holds whom each has met last.
//!   The chain itself writes it. An endpoint is remembered by a mark (`draws`,
//!   `marked`), so it does not matter which others come and go, and one that
//!   is gone is not found and drawn anew.
//!
//! Chains are shared by all services with as many endpoints, and made well
//! ahead of need: nft 1.0 cannot read such maps back from the kernel, so a
//! chain that refers to one can only be made together with it.

mod desired;
mod diff;
mod element;
mod loopback;
pub(crate) mod nft;
mod table;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::conntrack::{self, UdpFlow};
use crate::elements::{self, Element, MAX_BATCH_ELEMENTS};
use crate::{Address, Cidr, NetworkError};
use desired::{Desired, Front, Key, Value};
use element::element;
use table::{Chains, TABLE};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// From `TCP`, `UDP` or `SCTP`, as a Service's port says it.
    pub fn parse(text: &str) -> Option<Protocol> {
        match text {
            "TCP" | "" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            "SCTP" => Some(Protocol::Sctp),
            _ => None,
        }
    }

    pub(crate) fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        }
    }
}

/// `sessionAffinity`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Affinity {
    #[default]
    None,
    /// A client's address meets the endpoint that it met last, until it has
    /// stayed away for this long.
    ClientIp { timeout_s: u32 },
}

/// An endpoint that is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint<A = Ipv4Addr> {
    pub address: A,
    pub port: u16,
    /// Its pod runs on this node.
    pub local: bool,
}

/// One port of one Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceRule<A = Ipv4Addr> {
    /// `namespace/name:port`, for messages.
    pub name: String,
    pub protocol: Protocol,
    pub cluster_ips: Vec<A>,
    /// `spec.externalIPs` and `status.loadBalancer.ingress[].ip`.
    pub external_ips: Vec<A>,
    /// Addresses that count only while the node has them: a `hostIP`.
    pub host_ips: Vec<A>,
    pub port: u16,
    pub node_port: Option<u16>,
    /// Whether `node_port` is served at 127.0.0.1, too; only for endpoints on this node, and never for IPv6, where the
    /// kernel leads nobody away from `::1`.
    pub at_loopback: bool,
    /// Whom connections are led to, wherever they come from.
    pub endpoints: Vec<Endpoint<A>>,
    /// Further endpoints on this node, for connections that may not leave it.
    pub local_only_endpoints: Vec<Endpoint<A>>,
    pub affinity: Affinity,
    /// `externalTrafficPolicy: Local`: from outside only to this node's
    /// endpoints, keeping the client's address. Where it has none, the node and its pods reach those of others.
    pub external_local: bool,
    /// `internalTrafficPolicy: Local`.
    pub internal_local: bool,
    /// Of the external addresses, those that only `sources` may reach from outside this node.
    pub restricted_ips: Vec<A>,
    /// Of the external addresses, those that no machine has: all else on them is refused.
    pub service_only_ips: Vec<A>,
    /// `loadBalancerSourceRanges`.
    pub sources: Vec<Cidr<A>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceRulesConfig<A = Ipv4Addr> {
    /// Source of what this node sends on in its own name.
    pub node_ip: A,
    /// This node's pods.
    pub pod_cidr: Cidr<A>,
    /// All pods: reached with their own addresses.
    pub cluster_cidr: Cidr<A>,
    /// All services: an address without a service is refused.
    pub service_cidr: Cidr<A>,
}

/// What [`ServiceRules::sync`] did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SyncReport {
    pub added: usize,
    pub removed: usize,
    /// The whole table was made anew, in one transaction.
    pub rebuilt: bool,
    /// UDP flows forgotten because their endpoint is gone.
    pub flushed_flows: usize,
    /// Flows may still go to endpoints that are gone, and why.
    pub flush_failed: Option<String>,
    /// Rules that claim an address and port which another has: they are left out.
    pub conflicts: Vec<String>,
}

/// The nft table of one family in the current network namespace.
#[derive(Debug)]
pub struct ServiceRules<A = Ipv4Addr> {
    config: ServiceRulesConfig<A>,
    /// What the kernel has; `None` before the first sync and after a failure.
    applied: Option<Applied<A>>,
}

#[derive(Debug)]
struct Applied<A> {
    desired: Desired<A>,
    chains: Chains,
}

impl<A: Address> ServiceRules<A> {
    /// Touches nothing yet: rules left by a previous agent serve until the
    /// first [`ServiceRules::sync`] replaces them in one transaction.
    pub fn new(config: ServiceRulesConfig<A>) -> ServiceRules<A> {
        ServiceRules {
            config,
            applied: None,
        }
    }

    /// Makes the kernel's rules be those of `rules`, in one transaction. On an
    /// error the kernel still has the previous rules, and the next call
    /// builds all of them.
    pub fn sync<R>(&mut self, rules: &[R]) -> Result<SyncReport, NetworkError>
    where
        R: Borrow<ServiceRule<A>> + Into<Arc<ServiceRule<A>>> + Clone,
    {
        let report = self.write(rules.iter().cloned().map(Into::into).collect())?;
        // Not before the table is there, which keeps the loopback address from others.
        loopback::enable(rules);
        Ok(report)
    }

    fn write(&mut self, rules: Vec<Arc<ServiceRule<A>>>) -> Result<SyncReport, NetworkError> {
        let Some(Applied {
            mut desired,
            chains,
        }) = self.applied.take()
        else {
            return self.rebuild(Desired::new(rules));
        };
        let guards = desired.source_filters.clone();
        let difference = desired.update(rules);
        let (removed, added) = (&difference.removed, &difference.added);
        let needed = Chains::for_all(added.iter().filter_map(|(_, value)| value.chain()));
        if removed.len() + added.len() > MAX_BATCH_ELEMENTS
            || !chains.covers(&needed)
            || guards != desired.source_filters
        {
            return self.rebuild(desired);
        }
        if (!removed.is_empty() || !added.is_empty())
            && let Err(error) =
                elements::change::<A>(TABLE, &encode_elements(removed), &encode_elements(added))
        {
            // Somebody else changed the table, most likely.
            tracing::warn!(%error, "failed to update Service maps, rebuilding the table");
            return self.rebuild(desired);
        }
        let mut report = SyncReport {
            added: added.len(),
            removed: removed.len(),
            conflicts: desired.conflicts.clone(),
            ..SyncReport::default()
        };
        if difference.all().any(|(key, _)| key.is_udp()) {
            self.clear_stale_conntrack(&desired.elements, &mut report);
        }
        self.applied = Some(Applied { desired, chains });
        Ok(report)
    }

    fn rebuild(&mut self, desired: Desired<A>) -> Result<SyncReport, NetworkError> {
        let (elements, guards) = (&desired.elements, &desired.source_filters);
        let chains = Chains::for_all(elements.values().filter_map(Value::chain));
        let apply = |affinity: &str| {
            let script = table::script(&self.config, &chains, elements, guards, affinity);
            nft::apply("the Service rules", &script)
        };
        let sticky = elements
            .keys()
            .any(|key| matches!(key, Key::AffinityMark(..)));
        let affinity = match sticky {
            true => nft::elements::<A>(TABLE, table::AFFINITY),
            false => String::new(),
        };
        match apply(&affinity) {
            // Clients that meet another endpoint are better off than all without services.
            Err(error) if !affinity.is_empty() => {
                tracing::warn!(%error, "failed to restore session affinity entries, discarding them");
                apply("")?;
            }
            applied => applied?,
        }
        let mut report = SyncReport {
            rebuilt: true,
            added: elements.len(),
            conflicts: desired.conflicts.clone(),
            ..SyncReport::default()
        };
        if elements.keys().any(Key::is_udp) {
            self.clear_stale_conntrack(elements, &mut report);
        }
        self.applied = Some(Applied { desired, chains });
        Ok(report)
    }

    /// UDP has no handshake: a client that goes on from the same port would
    /// be sent to its old endpoint for as long as it keeps sending.
    fn clear_stale_conntrack(
        &self,
        elements: &BTreeMap<Key<A>, Value<A>>,
        report: &mut SyncReport,
    ) {
        let stale = |flow: &UdpFlow<A>| {
            let front = |address| Front {
                address,
                protocol: Protocol::Udp,
                port: flow.destination_port,
            };
            let mut of = front(Some(flow.destination));
            let is_service = elements.contains_key(&Key::Front(of))
                || elements.contains_key(&Key::HostPort(of))
                || self.config.service_cidr.contains(flow.destination);
            if !is_service {
                of = front(None);
                // Led elsewhere, or to be: to an address of this node, then.
                let is_own = flow.destination == self.config.node_ip
                    || flow.destination != flow.reply_source;
                if !is_own || !elements.contains_key(&Key::Front(of)) {
                    return false;
                }
            }
            let reply_endpoint = Value::Endpoint(flow.reply_source, flow.reply_source_port);
            let indexed = elements.range(Key::Endpoint(of, 0)..=Key::Endpoint(of, u32::MAX));
            let marked =
                elements.range(Key::MarkedEndpoint(of, 0)..=Key::MarkedEndpoint(of, u32::MAX));
            indexed
                .chain(marked)
                .all(|(_, endpoint)| *endpoint != reply_endpoint)
        };
        match conntrack::delete_stale_udp(stale) {
            Ok(count) => report.flushed_flows = count,
            Err(error) => {
                tracing::warn!(%error, "failed to delete stale UDP conntrack entries; clients may keep sending to removed endpoints");
                report.flush_failed = Some(error.to_string());
            }
        }
    }
}

impl ServiceRules {
    /// Removes the tables of both families; established connections go on.
    pub fn clear() -> Result<(), NetworkError> {
        let both = table::REMOVE.to_owned() + &Ipv6Addr::translate_rules(table::REMOVE.to_owned());
        nft::apply("the removal of the Service rules", &both)
    }
}

fn encode_elements<A: Address>(elements: &[(Key<A>, Value<A>)]) -> Vec<Element> {
    let encoded = elements.iter().map(|(key, value)| element(key, value));
    encoded.collect()
}
