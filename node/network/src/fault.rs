//! The packet rules of chaos experiments. Every function acts on the network namespace of the calling thread.
//!
//! A rule applies only while a set with a timeout has an element. The kernel therefore ends a fault by itself if the
//! caller stops renewing it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crate::intercept::{PASS_THROUGH_SOURCE, PASS_THROUGH_SOURCE_IPV6};
use crate::nft;
use crate::pod::POD_GATEWAY;
use crate::{Address, NetworkError, command};

/// Matches every IP packet until the lease expires.
const LEASED: &str = "meta nfproto @lease";
/// The band of the root qdisc that only marked packets enter.
const SHAPED_CLASS: &str = "1:2";

pub struct Peer {
    pub address: IpAddr,
    pub prefix: Option<u8>,
    /// A TCP or UDP port.
    pub port: Option<u16>,
}

/// The nftables table of one fault. Dropping it removes the fault.
pub struct FaultRules {
    table: String,
    chains: String,
    has_qdisc: bool,
}

fn chain(kind: &str, hook: &str, priority: i32, rules: &str) -> String {
    format!("chain {hook} {{\ntype {kind} hook {hook} priority {priority};\n{rules}}}\n")
}

/// `side` is `s` if the peers are the source of the packets, and `d` if they are the destination.
fn per_peer(peers: &[Peer], side: char, statement: &str) -> String {
    let rule = |Peer {
                    address,
                    prefix,
                    port,
                }: &Peer| {
        let interface = if side == 's' { "iifname" } else { "oifname" };
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        let prefix = prefix
            .map(|prefix| format!("/{prefix}"))
            .unwrap_or_default();
        let port = port
            .map(|port| format!("meta l4proto {{ tcp, udp }} th {side}port {port}"))
            .unwrap_or_default();
        format!(
            "{LEASED} {interface} != lo {family} {side}addr {address}{prefix} {port} {statement}\n"
        )
    };
    peers.iter().map(rule).collect()
}

fn tc(arguments: &str) -> Result<(), NetworkError> {
    command::run("tc", &arguments.split(' ').collect::<Vec<_>>(), "").map(drop)
}

impl FaultRules {
    fn new(id: &str, chains: String) -> FaultRules {
        let id: String = id.chars().filter(char::is_ascii_alphanumeric).collect();
        FaultRules {
            table: format!("table inet trireme_fault_{id}"),
            chains,
            has_qdisc: false,
        }
    }

    /// Drops the packets to and from these peers.
    pub fn partition(id: &str, egress: &[Peer], ingress: &[Peer]) -> FaultRules {
        let outgoing = chain("filter", "postrouting", 0, &per_peer(egress, 'd', "drop"));
        FaultRules::new(
            id,
            outgoing + &chain("filter", "input", 0, &per_peer(ingress, 's', "drop")),
        )
    }

    /// Sends the packets for these peers through a qdisc, which is given as arguments of tc(8). A network namespace can
    /// have only one such fault.
    pub fn shape(id: &str, egress: &[Peer], qdisc: &str) -> Result<FaultRules, NetworkError> {
        let marking = per_peer(egress, 'd', &format!("meta priority set {SHAPED_CLASS}"));
        let mut rules = FaultRules::new(id, chain("filter", "postrouting", 0, &marking));
        rules.has_qdisc = true;
        tc(&format!(
            "qdisc replace dev eth0 root handle 1: prio bands 2 priomap{}",
            " 0".repeat(16)
        ))?;
        tc(&format!(
            "qdisc replace dev eth0 parent {SHAPED_CLASS} {qdisc}"
        ))?;
        Ok(rules)
    }

    /// Redirects the connections to `port` to a local proxy, after the mesh proxy has handled them. Existing
    /// connections are reset. Probes are exempt, and so is the proxy, which connects from the pod's own address.
    pub fn redirect(id: &str, port: u16, proxy_port: u16) -> FaultRules {
        let probe = format!("ip saddr {POD_GATEWAY} return\n");
        let probes = Ipv4Addr::translate_rules(probe.clone()) + &Ipv6Addr::translate_rules(probe);
        let from_mesh = |rule: &str| {
            format!(
                "ip saddr {PASS_THROUGH_SOURCE} {rule}ip6 saddr {PASS_THROUGH_SOURCE_IPV6} {rule}"
            )
        };
        let redirect = format!("{LEASED} tcp dport {port} redirect to :{proxy_port}\n");
        let reset = format!("{LEASED} tcp dport {port} reject with tcp reset\n");
        // A direct connection to the proxy would bypass the policies for `port`.
        let guard = format!("{LEASED} tcp dport {proxy_port} ct status & dnat == 0 drop\n");
        let chains = [
            chain("nat", "prerouting", -90, &format!("{probes}{redirect}")),
            chain("nat", "output", -90, &from_mesh(&redirect)),
            chain(
                "filter",
                "input",
                0,
                &format!("{guard}{probes}{}iifname != lo {reset}", from_mesh(&reset)),
            ),
        ];
        FaultRules::new(id, chains.concat())
    }

    /// Makes the rules apply for `lease` from now.
    pub fn renew(&self, lease: Duration) -> Result<(), NetworkError> {
        let FaultRules { table, chains, .. } = self;
        let elements = match lease.as_millis() {
            // The kernel would round a shorter timeout down to none.
            0..10 => String::new(),
            ms => format!("elements = {{ ipv4 timeout {ms}ms, ipv6 timeout {ms}ms }};"),
        };
        let set = format!("set lease {{ type nf_proto; flags timeout; {elements} }}");
        nft::apply(
            "the rules of a fault",
            &format!("{table}\ndelete {table}\n{table} {{\n{set}\n{chains}}}\n"),
        )
    }
}

impl Drop for FaultRules {
    fn drop(&mut self) {
        // If the removal fails, the lease still ends the fault.
        let _ = nft::apply(
            "the removal of a fault",
            &format!("delete {}\n", self.table),
        );
        if self.has_qdisc {
            let _ = tc("qdisc delete dev eth0 root");
        }
    }
}
