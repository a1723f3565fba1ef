//! Renders the Service table as an `nft -f` script.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::Ipv4Addr;

use super::desired::{Frontend, Key, SourceFilter, Value};
use super::{Delegation, ServiceRulesConfig, legacy};
use crate::intercept::PROBE_MARK;
use crate::pod::{LINK_PREFIX, POD_GATEWAY};
use crate::route::VXLAN_INTERFACE;
use crate::{Address, Cidr, return_path};

/// The table's name, in the `ip` and `ip6` families. Scripts are written for `ip` and translated for IPv6.
pub(super) const TABLE: &str = crate::table::Table::Services.name();

/// The script that deletes the table. It declares the table first, so that the deletion also succeeds if the table did
/// not exist.
pub(super) const REMOVE: &str = "table ip trireme\ndelete table ip trireme\n";

/// The packet mark bit that requests SNAT to the node's address, so that replies return through this node.
const MASQUERADE_MARK: u32 = 0x4000;
/// A packet with any of these bits has another program's mark. wg-quick's, 0xca6c, contains both of Trireme's NAT marks.
const FOREIGN_MARK_BITS: u32 = 0x7f;

/// Name of the session affinity map, in which the chains record each client's last endpoint with a timeout.
pub(super) const AFFINITY: &str = "affinity";
/// Maximum number of session affinity entries (6 MiB). When the map is full, new clients are load-balanced without
/// affinity.
const MAX_AFFINITY_ENTRIES: u32 = 65_536;
/// The key that identifies a client of a Service in the affinity map.
const CLIENT: &str = "ip saddr . ip daddr . meta l4proto . th dport";
const CLIENT_TYPE: &str = "type ipv4_addr . ipv4_addr . inet_proto . inet_service : mark";

/// Specifies which nftables maps a load-balancing chain uses to find an endpoint: those keyed by Service address and
/// port, or those keyed by node port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lookup {
    Address,
    NodePort,
}

/// How a load-balancing chain selects one of a Service's endpoints for a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selection {
    Random,
    /// Session affinity: selects the client's previous endpoint if the client last connected within the timeout, and
    /// otherwise a random endpoint.
    Sticky {
        timeout_s: u32,
    },
}

/// Specifies whose connections a Service's load-balancing chain forwards to an endpoint, and whether their source
/// address is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Clients {
    /// Forwards the connections of all clients and keeps their source address.
    All,
    /// Forwards the connections of all clients and SNATs them to the node's address.
    Masqueraded,
    /// Forwards only the connections of this node and its pods. Packets from other clients are dropped.
    NodeLocal,
}

/// An nftables chain that handles the packets to a Service port. It rejects them, drops them, or load-balances them
/// across `count` endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Chain {
    Reject,
    Discard,
    Pick {
        lookup: Lookup,
        selection: Selection,
        clients: Clients,
        count: u32,
    },
}

impl fmt::Display for Chain {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Chain::Reject => formatter.write_str("refuse"),
            Chain::Discard => formatter.write_str("discard"),
            Chain::Pick {
                lookup,
                selection,
                clients,
                count,
            } => {
                if *lookup == Lookup::NodePort {
                    formatter.write_str("node_port_")?;
                }
                formatter.write_str(match clients {
                    Clients::All => "",
                    Clients::Masqueraded => "masquerade_",
                    Clients::NodeLocal => "own_",
                })?;
                match selection {
                    Selection::Random => write!(formatter, "random_{count}"),
                    Selection::Sticky { timeout_s } => {
                        write!(formatter, "sticky_{timeout_s}s_{count}")
                    }
                }
            }
        }
    }
}

impl Chain {
    fn body(&self) -> String {
        match self {
            Chain::Reject => "meta l4proto tcp reject with tcp reset\n\t\treject".to_owned(),
            Chain::Discard => "drop".to_owned(),
            Chain::Pick {
                lookup,
                selection,
                clients,
                count,
            } => {
                let (first, mark) = match clients {
                    Clients::All => ("", String::new()),
                    Clients::Masqueraded => (
                        "",
                        format!("meta mark set meta mark | {MASQUERADE_MARK:#x} "),
                    ),
                    Clients::NodeLocal => ("jump own_clients\n\t\t", String::new()),
                };
                let (front, endpoints, draws, marked) = match lookup {
                    Lookup::Address => (
                        "ip daddr . meta l4proto . th dport",
                        "endpoints",
                        "draws",
                        "marked",
                    ),
                    Lookup::NodePort => (
                        "meta l4proto . th dport",
                        "node_port_endpoints",
                        "node_port_draws",
                        "node_port_marked",
                    ),
                };
                let Selection::Sticky { timeout_s } = selection else {
                    return format!(
                        "{first}{mark}dnat ip to {front} . numgen random mod {count} map @{endpoints}"
                    );
                };
                // Build the nftables rules for session affinity. They rely on fall-through: if a map lookup in one rule
                // fails, nftables skips the rest of that rule and continues with the next one.
                let keep =
                    format!("update @{AFFINITY} {{ {CLIENT} timeout {timeout_s}s : ct mark }}");
                let dnat = format!("dnat ip to {front} . ct mark map @{marked}");
                // A client whose entry expired gets a random endpoint, like a new client.
                let number = format!("numgen random mod {count}");
                let rules = [
                    format!("{first}{mark}ct mark set {CLIENT} map @{AFFINITY} {keep} {dnat}"),
                    // This nftables rule is reached if the client's previous endpoint no longer exists. It deletes the
                    // client's session affinity entry.
                    format!("delete @{AFFINITY} {{ {CLIENT} : ct mark }}"),
                    format!("{mark}ct mark set {front} . {number} map @{draws} {keep} {dnat}"),
                    // This last nftables rule is reached if the session affinity map is full. It DNATs to the randomly
                    // chosen endpoint without recording the choice.
                    dnat,
                ];
                rules.join("\n\t\t")
            }
        }
    }
}

/// Describes which load-balancing chains exist in the Service nftables table. A chain selects among a fixed number of
/// endpoints, so each kind of chain exists once for every endpoint count from 1 to a maximum. This struct stores that
/// maximum for each kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chains {
    ceilings: BTreeMap<(Lookup, Selection, Clients), u32>,
}

/// Load-balancing chains are created in advance for every endpoint count up to at least this value. Few Services have
/// more endpoints, and creating sixteen chains of each kind takes no measurable time. Chains for session affinity, and
/// chains that serve only this node and its pods, are created only when a Service needs them.
const MIN_CEILING: u32 = 16;

impl Chains {
    /// Returns a set of chains that includes all chains in `needed`. The set also has spare chains for higher endpoint
    /// counts, so that the table is only rebuilt when a Service's endpoint count doubles.
    pub fn for_all(needed: impl IntoIterator<Item = Chain>) -> Chains {
        let mut ceilings = BTreeMap::new();
        for lookup in [Lookup::Address, Lookup::NodePort] {
            for clients in [Clients::All, Clients::Masqueraded] {
                ceilings.insert((lookup, Selection::Random, clients), MIN_CEILING);
            }
        }
        for chain in needed {
            if let Chain::Pick {
                lookup,
                selection,
                clients,
                count,
            } = chain
            {
                let ceiling = ceilings
                    .entry((lookup, selection, clients))
                    .or_insert(MIN_CEILING);
                *ceiling = (*ceiling).max(count.checked_next_power_of_two().unwrap_or(count));
            }
        }
        Chains { ceilings }
    }

    /// Returns true if this set includes every chain of `other`.
    pub fn covers(&self, other: &Chains) -> bool {
        other
            .ceilings
            .iter()
            .all(|(kind, ceiling)| self.ceilings.get(kind).is_some_and(|own| own >= ceiling))
    }

    /// Returns the longest session affinity timeout, if any chain has one.
    fn max_affinity_timeout_s(&self) -> Option<u32> {
        self.ceilings
            .keys()
            .filter_map(|(_, selection, _)| match selection {
                Selection::Random => None,
                Selection::Sticky { timeout_s } => Some(*timeout_s),
            })
            .max()
    }

    fn iter(&self) -> impl Iterator<Item = Chain> {
        self.ceilings
            .iter()
            .flat_map(|((lookup, selection, clients), ceiling)| {
                (1..=*ceiling).map(|count| Chain::Pick {
                    lookup: *lookup,
                    selection: *selection,
                    clients: *clients,
                    count,
                })
            })
    }
}

/// Starts the line of a [`Script`]'s template that stands for the elements of a map. The name of the map follows.
const ELEMENTS_PLACEHOLDER: &str = "# elements of ";

/// The nft script that replaces the whole Service table, including its chains, maps and map elements.
///
/// It has about 60 bytes for each endpoint of the cluster, so the elements are rendered only while it is being written.
pub struct Script<'a, A> {
    template: String,
    elements: &'a BTreeMap<Key<A>, Value<A>>,
}

impl<A: Address> Script<'_, A> {
    fn write_elements(&self, map: &str, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let elements = self.elements.iter();
        let mut elements = elements.filter(|(key, _)| key.map() == map).peekable();
        if elements.peek().is_none() {
            return Ok(());
        }

        formatter.write_str("\t\telements = {")?;
        for (key, value) in elements {
            write!(formatter, " {},", ElementText(key, value))?;
        }
        formatter.write_str(" }\n")
    }
}

impl<A: Address> fmt::Display for Script<'_, A> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in self.template.lines() {
            match line.strip_prefix(ELEMENTS_PLACEHOLDER) {
                Some(map) => self.write_elements(map, formatter)?,
                None => writeln!(formatter, "{line}")?,
            }
        }
        Ok(())
    }
}

/// Returns the script for a table with these chains and elements.
pub(super) fn script<'a, A: Address>(
    config: &ServiceRulesConfig<A>,
    delegation: Delegation,
    additional_cidrs: &[Cidr<A>],
    chains: &Chains,
    elements: &'a BTreeMap<Key<A>, Value<A>>,
    source_filters: &[SourceFilter<A>],
    affinity: &str,
) -> Script<'a, A> {
    let ServiceRulesConfig {
        node_ip,
        pod_cidr,
        cluster_cidr,
        service_cidr,
    } = config;
    let pod_cidr = pod_cidr.subnet();
    let service_cidr = service_cidr.subnet();
    let cluster_cidrs = [cluster_cidr].into_iter().chain(additional_cidrs);
    let cluster_cidrs: Vec<String> = cluster_cidrs
        .map(|cidr| cidr.subnet().to_string())
        .collect();
    let cluster_cidr = match &cluster_cidrs[..] {
        [only] => only.clone(),
        all => format!("{{ {} }}", all.join(", ")),
    };
    let local_pods = match delegation.pod_network {
        true => cluster_cidr.clone(),
        false => pod_cidr.to_string(),
    };
    let mut script = format!("{REMOVE}table ip {TABLE} {{\n");
    for (name, kind, types) in [
        (
            "services",
            "map",
            "type ipv4_addr . inet_proto . inet_service : verdict",
        ),
        (
            "endpoints",
            "map",
            "typeof ip daddr . meta l4proto . th dport . numgen random mod 65536 : ip daddr . th dport",
        ),
        (
            "host_ports",
            "map",
            "type ipv4_addr . inet_proto . inet_service : verdict",
        ),
        (
            "node_ports",
            "map",
            "type inet_proto . inet_service : verdict",
        ),
        (
            "node_port_endpoints",
            "map",
            "typeof meta l4proto . th dport . numgen random mod 65536 : ip daddr . th dport",
        ),
        (
            "draws",
            "map",
            "typeof ip daddr . meta l4proto . th dport . numgen random mod 65536 : ct mark",
        ),
        (
            "marked",
            "map",
            "typeof ip daddr . meta l4proto . th dport . ct mark : ip daddr . th dport",
        ),
        (
            "node_port_draws",
            "map",
            "typeof meta l4proto . th dport . numgen random mod 65536 : ct mark",
        ),
        (
            "node_port_marked",
            "map",
            "typeof meta l4proto . th dport . ct mark : ip daddr . th dport",
        ),
        ("hairpin", "set", "type ipv4_addr . ipv4_addr"),
        ("loopback_ports", "set", "type inet_proto . inet_service"),
        ("sole", "set", "type ipv4_addr"),
    ] {
        let _ = write!(script, "\t{kind} {name} {{\n\t\t{types}\n");
        let _ = writeln!(script, "{ELEMENTS_PLACEHOLDER}{name}");
        script.push_str("\t}\n");
    }

    let _ = write!(
        script,
        "\tmap {AFFINITY} {{
\t\t{CLIENT_TYPE}
\t\tsize {MAX_AFFINITY_ENTRIES}
\t\tflags dynamic,timeout\n"
    );
    if !affinity.is_empty() {
        let _ = writeln!(script, "\t\telements = {{ {affinity} }}");
    }

    script.push_str("\t}\n");
    let guarded = write_source_filters(&mut script, source_filters);
    // Masquerade the node's own traffic, because other nodes may have no route back to its source address.
    let _ = write!(
        script,
        "\tchain own_clients {{
\t\tfib saddr type local meta mark set meta mark | {MASQUERADE_MARK:#x} return
\t\tip saddr != {local_pods} drop
\t}}\n"
    );
    write_chain(&mut script, &Chain::Reject);
    write_chain(&mut script, &Chain::Discard);
    for chain in chains.iter() {
        write_chain(&mut script, &chain);
    }

    let is_ipv4 = A::FAMILY_NUMBER == Ipv4Addr::FAMILY_NUMBER;
    let unknown = match is_ipv4 {
        true => "forward priority 0",
        // For IPv6, reject packets to unknown Service addresses in the `prerouting` hook. Unroutable packets never
        // reach the `forward` hook, so their sender would not get an immediate error.
        false => "prerouting priority -90",
    };
    let has_mark = |mark: u32| format!("meta mark & {:#x} == {mark:#x}", mark | FOREIGN_MARK_BITS);
    let marked = has_mark(MASQUERADE_MARK);
    let is_probe = has_mark(PROBE_MARK);

    // Packets that are marked for masquerading are normally SNATed to the node's address. If that address is in the pod
    // CIDR, hosts outside the cluster have no route back to it. In that case, use nftables `masquerade` for
    // destinations outside the cluster CIDR, which SNATs to the outgoing interface's address instead.
    let outside_cluster = match pod_cidr.contains(*node_ip) {
        true => format!("\t\t{marked} ip daddr != {cluster_cidr} masquerade\n"),
        false => String::new(),
    };
    let tunnels = format!(
        "{{ {VXLAN_INTERFACE:?}, {:?} }}",
        crate::wireguard::INTERFACE
    );
    let return_mark = format!("meta mark set meta mark | {:#x}", return_path::MARK);

    // Match packets that enter the VXLAN tunnel with a source address that is neither a pod address nor this node's
    // primary address. The peer node would not send the replies to such packets back through the tunnel, because it
    // does so only for those two kinds of address.
    let unroutable_source =
        format!("oifname {tunnels} ip saddr != {cluster_cidr} ip saddr != {node_ip}");

    // The `pod_leaks` chain drops packets that would leave the cluster network while still carrying a pod address. This
    // can happen in two ways: a packet that conntrack considers invalid bypasses NAT, or a packet that is addressed to
    // a deleted pod follows the default route.
    let pod_chains = match delegation.pod_network {
        true => String::new(),
        false => format!(
            "\tchain return_path {{
\t\ttype filter hook prerouting priority -150; policy accept;
\t\tiifname {tunnels} ip daddr {pod_cidr} {return_mark}
\t\tct direction reply ct original ip daddr {pod_cidr} {return_mark}
\t}}
\tchain pod_leaks {{
\t\ttype filter hook forward priority 10; policy accept;
\t\tip saddr {pod_cidr} ip daddr != {cluster_cidr} ct state invalid drop
\t\tip daddr {pod_cidr} oifname != \"{LINK_PREFIX}*\" drop
\t}}
"
        ),
    };
    let source_nat = match delegation.pod_network {
        true => format!(
            "\t\t{marked} masquerade
\t\tct status dnat ip saddr . ip daddr @hairpin masquerade
"
        ),
        false => format!(
            "{outside_cluster}\t\t{marked} snat to {node_ip}
\t\tct status dnat ip saddr . ip daddr @hairpin snat to {node_ip}
\t\tct status dnat ip saddr 127.0.0.0/8 snat to {node_ip}
\t\tip saddr {pod_cidr} ip daddr != {cluster_cidr} masquerade
\t\t{unroutable_source} ct status dnat masquerade
\t\t{unroutable_source} fib saddr type local masquerade
"
        ),
    };
    let unknown_chains = match delegation.services {
        true => String::new(),
        false => format!(
            "\tchain unknown_forward {{
\t\ttype filter hook {unknown}; policy accept;
\t\tip daddr {service_cidr} goto refuse
\t\tip daddr @sole goto refuse
\t}}
\tchain unknown_output {{
\t\ttype filter hook output priority 0; policy accept;
\t\tip daddr {service_cidr} goto refuse
\t\tip daddr @sole goto refuse
\t}}
"
        ),
    };

    let _ = write!(
        script,
        "\tchain dispatch {{
\t\tip daddr . meta l4proto . th dport vmap @services
\t\tfib daddr type local ip daddr != 127.0.0.0/8 ip daddr != 169.254.0.0/16 goto own_address
\t}}
\tchain own_address {{
\t\tip daddr . meta l4proto . th dport vmap @host_ports
\t\tmeta l4proto . th dport vmap @node_ports
\t}}
\tchain loopback {{
\t\tip daddr . meta l4proto . th dport vmap @host_ports
\t\tmeta l4proto . th dport @loopback_ports meta l4proto . th dport vmap @node_ports
\t}}
\tchain from_elsewhere {{
\t\ttype filter hook prerouting priority -300; policy accept;
\t\tiifname != \"lo\" ip daddr 127.0.0.0/8 drop
\t\tiifname != \"lo\" ip saddr 127.0.0.0/8 drop
\t}}
{pod_chains}\tchain prerouting {{
\t\ttype nat hook prerouting priority -100; policy accept;
{guarded}\t\tjump dispatch
\t}}
\tchain output {{
\t\ttype nat hook output priority -100; policy accept;
\t\tjump dispatch
\t\tip daddr 127.0.0.0/8 jump loopback
\t}}
\tchain postrouting {{
\t\ttype nat hook postrouting priority 100; policy accept;
\t\t{is_probe} snat to {POD_GATEWAY}
{source_nat}\t}}
{unknown_chains}}}
"
    );

    let is_legacy_nft = legacy::is_required();
    if is_legacy_nft {
        script = legacy::pass_index_in_priority(&script);
        if let Some(timeout_s) = chains.max_affinity_timeout_s() {
            script = legacy::set_affinity_timeout(&script, timeout_s);
        }
    }
    if !is_ipv4 {
        script = hash_affinity_keys(&script, is_legacy_nft);
    }
    Script {
        template: A::translate_rules(script),
        elements,
    }
}

/// In the IPv6 script, replaces the session affinity key with two hashes of that key. The full IPv6 key is too long,
/// because nft 1.0 limits the keys of dynamically added elements to 16 bytes. If two clients collide on both hashes,
/// they are sent to the same endpoint.
fn hash_affinity_keys(script: &str, is_legacy_nft: bool) -> String {
    let hash = |seed: u8| format!("jhash {CLIENT} mod {} seed {seed}", u32::MAX);
    if is_legacy_nft {
        // nft 1.0.2 cannot concatenate hashes, so the key is a single one. `numgen` only declares a 32-bit integer.
        return script
            .replace(CLIENT, &hash(1))
            .replace(CLIENT_TYPE, "typeof numgen random mod 2 : ct mark");
    }
    script
        .replace(CLIENT, &format!("{} . {}", hash(1), hash(2)))
        .replace(CLIENT_TYPE, "typeof @nh,64,32 . @nh,96,32 : ct mark")
}

/// Writes the sets for `loadBalancerSourceRanges` and returns the rules that drop traffic from all other sources.
///
/// Each protocol has its own sets, so that the protocol does not have to be part of the set key. This works around a
/// bug: nft 1.0 byte-swaps the one-byte protocol field in the key of an interval set, and newer kernels reject the
/// resulting set.
fn write_source_filters<A: Address>(
    script: &mut String,
    source_filters: &[SourceFilter<A>],
) -> String {
    let mut by_protocol = BTreeMap::<_, (String, String)>::new();
    for filter in source_filters {
        let (guarded, allowed) = by_protocol.entry(filter.protocol.number()).or_default();
        let frontend = format!("{} . {}", filter.address, filter.port);
        let _ = write!(guarded, " {frontend},");
        // The kernel rejects overlapping intervals, so omit CIDRs that are contained in others.
        let inner = |own: &Cidr<A>| {
            let wider =
                |other: &&Cidr<A>| other.prefix() < own.prefix() && other.contains(own.network());
            filter.sources.iter().any(|other| wider(&other))
        };
        let mut sources: Vec<Cidr<A>> = filter.sources.iter().map(Cidr::subnet).collect();
        sources.retain(|own| !inner(own));
        sources.sort();
        sources.dedup();
        for source in sources {
            let _ = write!(allowed, " {frontend} . {source},");
        }
    }

    let mut rules = String::new();
    for (protocol, (guarded, allowed)) in by_protocol {
        let _ = writeln!(
            script,
            "\tset guarded_{protocol} {{\n\t\ttype ipv4_addr . inet_service\n\t\telements = {{{guarded} }}\n\t}}\n\
             \tset sources_{protocol} {{\n\t\ttype ipv4_addr . inet_service . ipv4_addr\n\t\tflags interval\n\t\telements = {{{allowed} }}\n\t}}"
        );
        let _ = writeln!(
            rules,
            "\t\tmeta l4proto {protocol} ip daddr . th dport @guarded_{protocol} ip daddr . th dport . ip saddr != @sources_{protocol} drop"
        );
    }
    rules
}

fn write_chain(script: &mut String, chain: &Chain) {
    let _ = write!(script, "\tchain {chain} {{\n\t\t{}\n\t}}\n", chain.body());
}

impl<A: Address> fmt::Display for Frontend<A> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = self.address {
            write!(formatter, "{address} . ")?;
        }
        write!(formatter, "{} . {}", self.protocol.name(), self.port)
    }
}

struct ElementText<'a, A>(&'a Key<A>, &'a Value<A>);

impl<A: Address> fmt::Display for ElementText<'_, A> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Key::Frontend(front) | Key::HostPort(front) => write!(formatter, "{front}"),
            Key::Endpoint(front, number)
            | Key::AffinityMark(front, number)
            | Key::MarkedEndpoint(front, number) => {
                write!(formatter, "{front} . {number}")
            }
            Key::Hairpin(address) => write!(formatter, "{address} . {address}"),
            Key::Loopback(protocol, port) => write!(formatter, "{} . {port}", protocol.name()),
            Key::ServiceOnly(address) => write!(formatter, "{address}"),
        }?;
        match self.1 {
            Value::Goto(chain) => write!(formatter, " : goto {chain}"),
            Value::Endpoint(address, port) => write!(formatter, " : {address} . {port}"),
            Value::Mark(mark) => write!(formatter, " : {mark}"),
            Value::Member => Ok(()),
        }
    }
}
