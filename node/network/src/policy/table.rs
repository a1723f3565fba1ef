//! Generates the nftables table that enforces NetworkPolicy. It renders the whole table as an `nft -f` script, and
//! encodes individual set elements for incremental updates.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::ranges::{Range, union, without};
use super::{AllowRule, Direction, Peers, Policies, PolicyChain, Ports};
use crate::elements::{Data, Element, register};
use crate::pod::LINK_PREFIX;
use crate::{Address, Cidr, Protocol};

/// The table's name, in the `ip` and `ip6` families. Scripts are written for `ip` and translated for IPv6.
pub(super) const TABLE: &str = crate::table::Table::Policies.name();

/// The script that deletes the table. It declares the table first, so that the deletion also succeeds if the table did
/// not exist.
pub(super) const REMOVE: &str = "table ip trireme_policies\ndelete table ip trireme_policies\n";

/// The `ct state` bits for `established` and `related`, from `linux/netfilter/nf_conntrack_common.h`.
const ESTABLISHED_OR_RELATED: u8 = 2 | 4;

/// The key of an element in one of the sets or maps of the NetworkPolicy nftables table. The variant determines which
/// set the element belongs to. The keys of one set sort next to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key<A> {
    /// The IP of a pod that at least one NetworkPolicy selects in the given direction. The map element's value is the
    /// index of the chain that holds the policies of the pod's namespace.
    Isolated(Direction, A),
    /// Hairpin traffic, which a pod sends to itself through a Service.
    Hairpin(A),
    /// The IP of a pod that a NetworkPolicy selects. The two indexes identify the policy: its chain in
    /// `Policies::chains`, and its position in that chain.
    Pod(usize, usize, A),
    Member(usize, A),
    Port(usize, A, u16),
}

/// The elements of all sets and maps. The value of a map's element is the index of a chain.
pub(super) type Elements<A> = BTreeMap<Key<A>, Option<usize>>;

impl<A: Copy> Key<A> {
    /// Returns the address of an element in a set of peers or of named ports.
    pub(super) fn peer(&self) -> Option<A> {
        match self {
            Key::Member(_, address) | Key::Port(_, address, _) => Some(*address),
            Key::Isolated(..) | Key::Hairpin(_) | Key::Pod(..) => None,
        }
    }

    fn set(&self) -> String {
        match self {
            Key::Isolated(Direction::Ingress, _) => "ingress".to_owned(),
            Key::Isolated(Direction::Egress, _) => "egress".to_owned(),
            Key::Hairpin(_) => "itself".to_owned(),
            Key::Pod(chain, policy, _) => format!("pods_{chain}_{policy}"),
            Key::Member(group, _) => format!("group_{group}"),
            Key::Port(port, ..) => format!("port_{port}"),
        }
    }
}

pub(super) fn elements<A: Address>(policies: &Policies<A>) -> Elements<A> {
    let mut elements = BTreeMap::new();
    for (number, chain) in policies.chains.iter().enumerate() {
        for (policy, of) in chain.policies.iter().enumerate() {
            for pod in &of.pods {
                elements.insert(Key::Isolated(chain.direction, *pod), Some(number));
                elements.insert(Key::Hairpin(*pod), None);
                elements.insert(Key::Pod(number, policy, *pod), None);
            }
        }
    }
    for (group, pods) in policies.groups.iter().enumerate() {
        elements.extend(pods.iter().map(|pod| (Key::Member(group, *pod), None)));
    }
    for (named, pods) in policies.ports.iter().enumerate() {
        let keys = pods.iter().map(|(pod, port)| Key::Port(named, *pod, *port));
        elements.extend(keys.map(|key| (key, None)));
    }
    elements
}

pub(super) fn element<A: Address>(key: &Key<A>, chain: Option<usize>) -> Element {
    let (Key::Isolated(_, address)
    | Key::Hairpin(address)
    | Key::Pod(.., address)
    | Key::Member(_, address)
    | Key::Port(_, address, _)) = key;
    let mut bytes = Vec::with_capacity(32);
    address.write(&mut bytes);
    match key {
        Key::Hairpin(_) => address.write(&mut bytes),
        Key::Port(.., port) => bytes.extend(register(&port.to_be_bytes())),
        _ => {}
    }
    Element {
        set: key.set().into(),
        key: bytes,
        data: chain.map_or(Data::Member, |chain| Data::Goto(format!("gate_{chain}"))),
    }
}

/// Returns a script that replaces the whole table, or only deletes it if `rules` is empty.
pub(super) fn script<A: Address>(rules: &str, elements: &Elements<A>) -> String {
    let mut script = format!("{REMOVE}{rules}");
    let mut open: Option<String> = None;
    for (key, chain) in elements {
        let set = key.set();
        if open.as_ref() != Some(&set) {
            script.push_str(if open.is_some() { " }\n" } else { "" });
            let _ = write!(script, "add element ip {TABLE} {set} {{");
            open = Some(set);
        }
        let _ = match key {
            Key::Isolated(_, pod) => write!(script, " {pod}"),
            Key::Hairpin(pod) => write!(script, " {pod} . {pod}"),
            Key::Pod(.., pod) | Key::Member(_, pod) => write!(script, " {pod}"),
            Key::Port(_, pod, port) => write!(script, " {pod} . {port}"),
        };
        if let Some(chain) = chain {
            let _ = write!(script, " : goto gate_{chain}");
        }
        script.push(',');
    }
    script.push_str(if open.is_some() { " }\n" } else { "" });
    A::translate_rules(script)
}

/// Returns the nft script that declares the NetworkPolicy table's chains and its sets, without any set elements. The
/// script changes only when the policies change, not when pods do.
pub(super) fn rules<A: Address>(policies: &Policies<A>) -> String {
    let mut text = format!("table ip {TABLE} {{\n");
    let mut set = |kind: &str, name: &str, of: &str| {
        let _ = write!(text, "\t{kind} {name} {{\n\t\ttype {of}\n\t}}\n");
    };
    set("map", "ingress", "ipv4_addr : verdict");
    set("map", "egress", "ipv4_addr : verdict");
    set("set", "itself", "ipv4_addr . ipv4_addr");
    for (number, chain) in policies.chains.iter().enumerate() {
        for policy in 0..chain.policies.len() {
            set("set", &format!("pods_{number}_{policy}"), "ipv4_addr");
        }
    }

    for group in 0..policies.groups.len() {
        set("set", &format!("group_{group}"), "ipv4_addr");
    }
    for port in 0..policies.ports.len() {
        set("set", &format!("port_{port}"), "ipv4_addr . inet_service");
    }
    for (number, chain) in policies.chains.iter().enumerate() {
        write_policy_chain(&mut text, number, chain);
    }

    // Pods on a CNI plugin's bridge resolve each other's addresses. A routed packet has a lower hop limit.
    let neighbor_discovery = match A::BITS {
        128 => {
            "\t\ticmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255 accept\n"
        }
        _ => "",
    };

    // Drop packets from a pod that have a spoofed source address. Egress policies are selected by source address, so
    // such packets would otherwise be evaluated against another pod's policies, or against no policy at all.
    let _ = write!(
        text,
        "\tchain leaving {{
\t\ttype filter hook forward priority 0; policy accept;
\t\tct state & {ESTABLISHED_OR_RELATED} != 0 accept
{neighbor_discovery}\t\tip saddr . ip daddr @itself accept
\t\tiifname \"{LINK_PREFIX}*\" fib saddr . iif oif missing drop
\t\tip saddr vmap @egress
\t}}
\tchain arriving {{
\t\ttype filter hook forward priority 0; policy accept;
\t\tct state & {ESTABLISHED_OR_RELATED} != 0 accept
{neighbor_discovery}\t\tip saddr . ip daddr @itself accept
\t\tip daddr vmap @ingress
\t}}
}}
"
    );
    text
}

fn write_policy_chain<A: Address>(text: &mut String, number: usize, chain: &PolicyChain<A>) {
    let (pod_field, peer) = match chain.direction {
        Direction::Ingress => ("daddr", "saddr"),
        Direction::Egress => ("saddr", "daddr"),
    };
    let _ = writeln!(text, "\tchain gate_{number} {{");
    for policy in 0..chain.policies.len() {
        let _ = writeln!(
            text,
            "\t\tip {pod_field} @pods_{number}_{policy} jump policy_{number}_{policy}"
        );
    }
    text.push_str("\t\tdrop\n\t}\n");
    for (policy, of) in chain.policies.iter().enumerate() {
        let _ = writeln!(text, "\tchain policy_{number}_{policy} {{");
        for allow_rule in &of.allowed {
            for peers in peers_text(allow_rule.peers.as_ref(), peer) {
                for ports in ports_text(allow_rule) {
                    let _ = writeln!(text, "\t\t{peers}{ports}accept");
                }
            }
        }
        text.push_str("\t}\n");
    }
}

/// Returns alternative nft match expressions for the peers of a NetworkPolicy rule. A packet's peer is allowed if any
/// one of them matches. An empty string matches every peer.
fn peers_text<A: Address>(peers: Option<&Peers<A>>, field: &str) -> Vec<String> {
    let Some(peers) = peers else {
        return vec![String::new()];
    };
    let groups = peers.groups.iter();
    let mut found: Vec<String> = groups
        .map(|group| format!("ip {field} @group_{group} "))
        .collect();
    let range = |of: &Cidr<A>| (of.network().to_integer(), of.last().to_integer());
    let blocks = peers.blocks.iter().flat_map(|block| {
        without(
            range(&block.range),
            block.except.iter().map(range).collect(),
        )
    });
    let ranges = union(blocks.collect());
    if ranges == [(0, u128::MAX >> (128 - A::BITS))] {
        return vec![String::new()];
    }
    if !ranges.is_empty() {
        let ranges = format_set(&ranges, |address| A::from_number(address).to_string());
        found.push(format!("ip {field} {ranges} "));
    }
    found
}

/// Returns alternative nft match expressions for the ports of a NetworkPolicy rule. A packet's port is allowed if any
/// one of them matches. An empty string matches every port.
fn ports_text<A>(allow_rule: &AllowRule<A>) -> Vec<String> {
    let Some(ports) = &allow_rule.ports else {
        return vec![String::new()];
    };
    let mut found = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        let name = protocol.name();
        let numbers = ports.iter().filter_map(|one| match one {
            Ports::Numbers(of, first, last) if *of == protocol => {
                Some((u128::from(*first), u128::from(*last)))
            }
            _ => None,
        });
        let numbers = union(numbers.collect());
        if numbers == [(0, u128::from(u16::MAX))] {
            found.push(format!("meta l4proto {name} "));
            continue;
        }
        if !numbers.is_empty() {
            let numbers = format_set(&numbers, |port| port.to_string());
            found.push(format!("{name} dport {numbers} "));
        }
        let named = ports.iter().filter_map(|one| match one {
            Ports::Named(of, named) if *of == protocol => Some(named),
            _ => None,
        });
        found.extend(named.map(|named| format!("ip daddr . {name} dport @port_{named} ")));
    }
    found
}

fn format_set(ranges: &[Range], text: impl Fn(u128) -> String) -> String {
    let ranges = ranges.iter().map(|(first, last)| match first == last {
        true => text(*first),
        false => format!("{}-{}", text(*first), text(*last)),
    });
    format!("{{ {} }}", ranges.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::policy::{Block, Policy};

    #[test]
    fn policies_render_as_chains_and_pods_as_elements() {
        let address = |last: u8| Ipv4Addr::new(10, 42, 0, last);
        let range = |text: &str| text.parse().unwrap();
        let from = Peers {
            groups: vec![0],
            blocks: vec![Block {
                range: range("10.0.0.0/8"),
                except: vec![range("10.1.0.0/16"), range("10.0.0.0/16")],
            }],
        };
        let ports = vec![
            Ports::Numbers(Protocol::Tcp, 80, 90),
            Ports::Numbers(Protocol::Tcp, 85, 95),
            Ports::Named(Protocol::Udp, 0),
        ];
        let mut policies: Policies = Policies {
            chains: vec![PolicyChain {
                direction: Direction::Ingress,
                policies: vec![Policy {
                    pods: [address(2)].into(),
                    allowed: vec![AllowRule {
                        peers: Some(from),
                        ports: Some(ports),
                    }],
                }],
            }],
            groups: vec![[address(3)].into()],
            ports: vec![[(address(2), 53)].into()],
        };

        let text = rules(&policies);
        let (_, chains) = text.split_once("\tchain gate_0").unwrap();
        let (chains, _) = chains.split_once("\tchain leaving").unwrap();
        assert_eq!(
            chains,
            " {
\t\tip daddr @pods_0_0 jump policy_0_0
\t\tdrop
\t}
\tchain policy_0_0 {
\t\tip saddr @group_0 tcp dport { 80-95 } accept
\t\tip saddr @group_0 ip daddr . udp dport @port_0 accept
\t\tip saddr { 10.2.0.0-10.255.255.255 } tcp dport { 80-95 } accept
\t\tip saddr { 10.2.0.0-10.255.255.255 } ip daddr . udp dport @port_0 accept
\t}
"
        );

        let script = script(&text, &elements(&policies));
        assert!(
            script.ends_with(
                "}
add element ip trireme_policies ingress { 10.42.0.2 : goto gate_0, }
add element ip trireme_policies itself { 10.42.0.2 . 10.42.0.2, }
add element ip trireme_policies pods_0_0 { 10.42.0.2, }
add element ip trireme_policies group_0 { 10.42.0.3, }
add element ip trireme_policies port_0 { 10.42.0.2 . 53, }
"
            ),
            "{script}"
        );

        // Adding a pod to a policy changes only set elements, so the rendered nftables rules stay the same.
        policies.chains[0].policies[0].pods.insert(address(4));
        assert_eq!(rules(&policies), text);
    }

    #[test]
    fn ipv6_blocks_render_as_ranges() {
        let pod: Ipv6Addr = "fd42::5".parse().unwrap();
        let peers = |block: &str, except: &[&str]| {
            let except = except.iter().map(|part| part.parse().unwrap());
            let blocks = vec![Block {
                range: block.parse().unwrap(),
                except: except.collect(),
            }];
            Policies {
                chains: vec![PolicyChain {
                    direction: Direction::Egress,
                    policies: vec![Policy {
                        pods: [pod].into(),
                        allowed: vec![AllowRule {
                            peers: Some(Peers {
                                groups: Vec::new(),
                                blocks,
                            }),
                            ports: None,
                        }],
                    }],
                }],
                ..Policies::default()
            }
        };

        let render = |policies: &Policies<Ipv6Addr>| script(&rules(policies), &elements(policies));
        let some = render(&peers("2001:db8::/32", &["2001:db8::/33"]));
        let rule = "ip6 daddr { 2001:db8:8000::-2001:db8:ffff:ffff:ffff:ffff:ffff:ffff } accept";
        assert!(some.contains(rule), "{some}");
        assert!(some.contains("element ip6 trireme_policies egress { fd42::5 : goto gate_0, }"));
        let all = render(&peers("::/0", &[]));
        assert!(all.contains("policy_0_0 {\n\t\taccept\n"), "{all}");
    }
}
