//! Service mesh traffic interception: redirects a pod's TCP connections to its mesh proxy.
//!
//! The rules live in the pod's network namespace and are removed with the namespace. They are the nftables equivalent
//! of Istio's `istio-iptables` in `REDIRECT` mode. The proxy needs no capabilities and gets the original destination
//! from `SO_ORIGINAL_DST`.
//!
//! - Outbound connections go to port 15001, unless they come from the proxy (UID or GID 1337).
//! - Inbound connections go to port 15006. The proxy connects to the application from 127.0.0.6, and connections from
//!   that address are exempt from interception.
//! - On loopback, an application's connections to its own address are not intercepted. The proxy's connections to the
//!   pod's own address go to port 15006. An application that calls itself through its Service is therefore subject to
//!   the same inbound policies as other clients.
//! - Pods with IPv6 get the same rules, with `::6` in place of 127.0.0.6.
//! - Startup, liveness and readiness probes from the node have the source address [`POD_GATEWAY`]. They bypass the
//!   proxy and reach the application directly.
//! - Pods without a sidecar use a shared per-node proxy. Its connections are identified by their socket mark rather
//!   than by UID, because the application in such a pod can run as any user.

use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use netlink_packet_route::address::AddressScope;

use crate::namespace::run_in;
use crate::netlink::{Entry, Netlink};
use crate::nft;
use crate::pod::{POD_GATEWAY, POD_INTERFACE};
use crate::{Address, Cidr, CidrError, NetworkError};

/// The UID and GID of the sidecar proxy.
pub const PROXY_USER: u32 = 1337;
/// The socket mark (`SO_MARK`) that identifies the connections of the per-node mesh proxy, which serves pods without
/// sidecars from inside their network namespaces. Istio uses the same value.
pub const PROXY_MARK: u32 = 0x539;
/// The port on which the mesh proxy receives a pod's redirected outbound connections.
pub const OUTBOUND_PORT: u16 = 15001;
/// The port on which the mesh proxy receives a pod's redirected inbound connections.
pub const INBOUND_PORT: u16 = 15006;
/// Source address of the mesh proxy's connections to the application in the same pod. Connections from this address are
/// not intercepted again.
pub const PASS_THROUGH_SOURCE: &str = "127.0.0.6";
/// IPv6 source address of the proxy's connections to the application. It must be assigned to the loopback interface.
pub(crate) const PASS_THROUGH_SOURCE_IPV6: Ipv6Addr = Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6);
/// The mesh proxy's own ports, which are never intercepted. Port 15020 serves the merged application and proxy metrics,
/// 15021 serves health checks, and 15090 serves the proxy's own metrics.
const PROXY_PORTS: [u16; 3] = [15020, 15021, 15090];
/// Outbound connections to the DNS port are not redirected to the mesh proxy.
const DNS_PORT: u16 = 53;
const DNS_CAPTURE_PORT: u16 = 15053;
/// The packet mark on connections that the node opens for container health probes. Marked connections are SNATed to
/// [`POD_GATEWAY`], so that they bypass the pod's mesh proxy.
pub const PROBE_MARK: u32 = 0x8000;

const TABLE: &str = "trireme_mesh";
const PREFIX: &str = "traffic.sidecar.istio.io/";

/// The destination CIDRs that are included in or excluded from a pod's outbound mesh traffic interception, split by IP
/// family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    pub ipv4: Vec<Cidr>,
    pub ipv6: Vec<Cidr<Ipv6Addr>>,
}

impl Ranges {
    /// Adds a CIDR or a single address. `*` matches all addresses.
    fn add(&mut self, text: &str) -> Result<(), InvalidItem> {
        match text {
            "*" => self.add("0.0.0.0/0").and(self.add("::/0")),
            _ if text.contains(':') => range(text).map(|range| self.ipv6.push(range)),
            _ => range(text).map(|range| self.ipv4.push(range)),
        }
    }
}

/// Selects which of a pod's TCP connections are redirected to its mesh proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interception {
    /// Destination CIDRs to intercept. `None` means all.
    pub outbound_ranges: Option<Ranges>,
    /// Destination CIDRs that are never intercepted. Takes precedence over `outbound_ranges`.
    pub excluded_outbound_ranges: Ranges,
    /// Destination ports whose outbound connections are redirected to the mesh proxy even if the destination is outside
    /// `outbound_ranges`. Excluded ports and excluded CIDRs take precedence.
    pub outbound_ports: Vec<u16>,
    /// Destination ports that are never intercepted.
    pub excluded_outbound_ports: Vec<u16>,
    /// Inbound ports to intercept. `None` means all.
    pub inbound_ports: Option<Vec<u16>>,
    /// Inbound ports that are never intercepted. Takes precedence over `inbound_ports`.
    pub excluded_inbound_ports: Vec<u16>,
    /// Interfaces whose traffic is never intercepted.
    pub excluded_interfaces: Vec<String>,
    /// If true, the proxy's own connections are identified by [`PROXY_MARK`] instead of [`PROXY_USER`].
    pub by_mark: bool,
    /// The DNS server whose UDP queries are redirected to the proxy.
    pub captured_dns: Option<IpAddr>,
}

/// A pod's `traffic.sidecar.istio.io/*` annotation has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("annotation {annotation}: {value:?}: {cause}")]
pub struct AnnotationError {
    /// The annotation's full name.
    pub annotation: String,
    /// The annotation's value.
    pub value: String,
    /// The reason why the value is invalid.
    pub cause: InvalidItem,
}

/// An invalid item in the comma-separated value of a traffic annotation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidItem {
    #[error(transparent)]
    Cidr(#[from] CidrError),
    #[error("{0:?} is not a port (1 to 65535)")]
    Port(String),
    #[error("{0:?} is not an interface name")]
    Interface(String),
}

impl Interception {
    /// Parses Istio's `traffic.sidecar.istio.io/*` annotations. If the pod has none of these annotations, all traffic
    /// is intercepted.
    ///
    /// # Errors
    /// Fails if an annotation is not a valid list of CIDRs or ports. The error names the annotation.
    pub fn from_annotations<'a>(
        get: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Interception, AnnotationError> {
        let annotation = |name: &str| get(&format!("{PREFIX}{name}"));
        let ranges = |name: &str| {
            let mut ranges = Ranges::default();
            list(name, annotation(name).unwrap_or_default(), |text| {
                ranges.add(text)
            })?;
            Ok(ranges)
        };
        let ports = |name: &str| list(name, annotation(name).unwrap_or_default(), port);
        let outbound_ranges = match annotation("includeOutboundIPRanges") {
            None | Some("*") => None,
            Some(_) => Some(ranges("includeOutboundIPRanges")?),
        };
        let inbound_ports = match annotation("includeInboundPorts") {
            None | Some("*") => None,
            Some(_) => Some(ports("includeInboundPorts")?),
        };
        Ok(Interception {
            outbound_ranges,
            excluded_outbound_ranges: ranges("excludeOutboundIPRanges")?,
            outbound_ports: ports("includeOutboundPorts")?,
            excluded_outbound_ports: ports("excludeOutboundPorts")?,
            inbound_ports,
            excluded_inbound_ports: ports("excludeInboundPorts")?,
            excluded_interfaces: list(
                "excludeInterfaces",
                annotation("excludeInterfaces").unwrap_or_default(),
                interface,
            )?,
            by_mark: false,
            captured_dns: None,
        })
    }

    /// Installs the nftables rules that redirect a pod's traffic to its mesh proxy. They are applied in the pod's
    /// network namespace in one transaction, and replace any existing interception rules.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or nft rejects the rules.
    pub fn apply(&self, namespace: &Path) -> Result<(), NetworkError> {
        run_in(namespace, || {
            let mut script = self.script::<Ipv4Addr>(|ranges| &ranges.ipv4);
            let mut pod = Netlink::open()?;
            if has_ipv6(&mut pod)? {
                let loopback = pod.link("lo")?.index;
                let source = Cidr::single(PASS_THROUGH_SOURCE_IPV6);
                pod.add_address(loopback, source, AddressScope::Host)?;
                script += &self.script::<Ipv6Addr>(|ranges| &ranges.ipv6);
            } else if has_secondary_ipv6(&mut pod)? {
                script += &self.ipv6_guard_script();
            }
            nft::apply("the pod's traffic interception rules", &script)
        })?
    }

    /// Removes the mesh traffic interception rules from a pod's network namespace, if it has any.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or nft rejects the change.
    pub fn remove(namespace: &Path) -> Result<(), NetworkError> {
        let mut script = format!("table ip {TABLE}\ndelete table ip {TABLE}\n");
        run_in(namespace, move || {
            let mut pod = Netlink::open()?;
            if has_ipv6(&mut pod)? || has_secondary_ipv6(&mut pod)? {
                script += &Ipv6Addr::translate_rules(script.clone());
            }
            nft::apply(
                "the removal of the pod's traffic interception rules",
                &script,
            )
        })?
    }

    /// Returns the nft match expressions that identify the proxy's own connections. A connection belongs to the proxy
    /// if any one of the expressions matches.
    fn proxy_matches(&self) -> Vec<String> {
        if self.by_mark {
            return vec![format!("meta mark {PROXY_MARK:#x}")];
        }
        let owners = ["skuid", "skgid"];
        Vec::from(owners.map(|owner| format!("meta {owner} {PROXY_USER}")))
    }

    /// Returns the rules that apply `action` to the inbound connections that belong to the mesh.
    fn inbound_rules(&self, action: &str) -> String {
        let mut script = String::new();
        let mut rule = |line: String| {
            let _ = writeln!(script, "\t\t{line}");
        };
        for name in &self.excluded_interfaces {
            rule(format!("iifname {name:?} return"));
        }
        rule(format!("tcp dport {} return", set(&PROXY_PORTS)));
        if !self.excluded_inbound_ports.is_empty() {
            rule(format!(
                "tcp dport {} return",
                set(&self.excluded_inbound_ports)
            ));
        }

        match &self.inbound_ports {
            None => rule(format!("meta l4proto tcp {action}")),
            Some(ports) if ports.is_empty() => {}
            Some(ports) => rule(format!("tcp dport {} {action}", set(ports))),
        }

        script
    }

    /// Returns the script for a pod whose proxy has no IPv6, but whose secondary interfaces do, if only through their
    /// link-local addresses. Such connections would bypass mTLS and authorization, so they are dropped.
    fn ipv6_guard_script(&self) -> String {
        format!(
            "table ip6 {TABLE}\ndelete table ip6 {TABLE}\ntable ip6 {TABLE} {{\n\tchain inbound {{\n\
             \t\ttype filter hook input priority 0; policy accept;\n\
             \t\tiifname \"lo\" return\n\
             \t\ttcp flags & (syn | ack) != syn return\n\
             {}\t}}\n}}\n",
            self.inbound_rules("drop")
        )
    }

    /// Returns the nft script that installs the traffic interception rules for the IP family `A`. `select_family` picks
    /// that family's CIDRs out of a `Ranges` value.
    fn script<A: Address>(&self, select_family: fn(&Ranges) -> &[Cidr<A>]) -> String {
        let mut script = format!(
            "table ip {TABLE}\ndelete table ip {TABLE}\ntable ip {TABLE} {{\n\tchain inbound {{\n\
             \t\ttype nat hook prerouting priority -100; policy accept;\n\
             \t\tmeta l4proto != tcp return\n\
             \t\tiifname {POD_INTERFACE:?} ip saddr {POD_GATEWAY} return\n"
        );
        script += &self.inbound_rules(&format!("redirect to :{INBOUND_PORT}"));

        script.push_str(
            "\t}\n\tchain outbound {\n\t\ttype nat hook output priority -100; policy accept;\n",
        );
        let mut rule = |line: String| {
            let _ = writeln!(script, "\t\t{line}");
        };
        rule("meta l4proto != tcp return".to_owned());
        for name in &self.excluded_interfaces {
            rule(format!("oifname {name:?} return"));
        }
        rule(format!(
            "oifname \"lo\" ip saddr {PASS_THROUGH_SOURCE} return"
        ));
        for proxy in self.proxy_matches() {
            rule(format!(
                "oifname \"lo\" ip daddr != 127.0.0.1 {proxy} meta l4proto tcp redirect to :{INBOUND_PORT}"
            ));
        }

        rule("oifname \"lo\" return".to_owned());
        for proxy in self.proxy_matches() {
            rule(format!("{proxy} return"));
        }
        rule("ip daddr 127.0.0.0/8 return".to_owned());
        rule(format!("tcp dport {DNS_PORT} return"));
        if !self.excluded_outbound_ports.is_empty() {
            rule(format!(
                "tcp dport {} return",
                set(&self.excluded_outbound_ports)
            ));
        }

        // Use one rule per CIDR, because the CIDRs may overlap and an nftables set rejects overlapping ranges.
        for range in select_family(&self.excluded_outbound_ranges) {
            rule(format!("ip daddr {} return", range.subnet()));
        }
        if !self.outbound_ports.is_empty() {
            let ports = set(&self.outbound_ports);
            rule(format!("tcp dport {ports} redirect to :{OUTBOUND_PORT}"));
        }

        match &self.outbound_ranges {
            None => rule(format!("meta l4proto tcp redirect to :{OUTBOUND_PORT}")),
            Some(ranges) => {
                for range in select_family(ranges) {
                    let range = range.subnet();
                    rule(format!(
                        "ip daddr {range} meta l4proto tcp redirect to :{OUTBOUND_PORT}"
                    ));
                }
            }
        }

        script.push_str("\t}\n");
        if let Some(server) = self.captured_dns.and_then(A::from_ip) {
            script += &dns_capture_chains(server);
        }
        script.push_str("}\n");
        A::translate_rules(script)
    }
}

/// Returns true if the pod has an IPv6 address in its primary network, other than a link-local one.
fn has_ipv6(pod: &mut Netlink) -> Result<bool, NetworkError> {
    let primary = pod.find_link(POD_INTERFACE)?.map(|link| link.index);
    Ok(pod.inventory()?.entries.iter().any(|entry| match entry {
        Entry::Address {
            link,
            address: std::net::IpAddr::V6(address),
            ..
        } => Some(*link) == primary && !address.is_unicast_link_local(),
        _ => false,
    }))
}

/// Returns true if the pod has a secondary interface, and the kernel has IPv6.
fn has_secondary_ipv6(pod: &mut Netlink) -> Result<bool, NetworkError> {
    let has_secondary = pod
        .links()?
        .iter()
        .any(|link| link.is_up && !["lo", POD_INTERFACE].contains(&link.name.as_str()));
    Ok(has_secondary && crate::sysctl::kernel_has_ipv6())
}

fn interface(text: &str) -> Result<String, InvalidItem> {
    let is_valid = text.len() < libc::IFNAMSIZ
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    match is_valid {
        true => Ok(text.to_owned()),
        false => Err(InvalidItem::Interface(text.to_owned())),
    }
}

/// Parses a comma-separated list. An empty string yields no items.
fn list<T>(
    name: &str,
    text: &str,
    mut read: impl FnMut(&str) -> Result<T, InvalidItem>,
) -> Result<Vec<T>, AnnotationError> {
    let items = text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    items
        .map(|item| {
            read(item).map_err(|cause| AnnotationError {
                annotation: format!("{PREFIX}{name}"),
                value: text.to_owned(),
                cause,
            })
        })
        .collect()
}

fn range<A: Address>(text: &str) -> Result<Cidr<A>, InvalidItem> {
    let with_prefix = match text.contains('/') {
        true => text.to_owned(),
        false => format!("{text}/{}", A::BITS),
    };
    with_prefix.parse().map_err(InvalidItem::Cidr)
}

fn port(text: &str) -> Result<u16, InvalidItem> {
    match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(InvalidItem::Port(text.to_owned())),
    }
}

/// Formats ports as an anonymous nft set, without duplicates.
fn set(ports: &[u16]) -> String {
    let ports: std::collections::BTreeSet<u16> = ports.iter().copied().collect();
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    format!("{{ {} }}", ports.join(", "))
}

/// The proxy's own queries bypass conntrack. Otherwise, when the proxy and the application use the same source port in
/// turn, the second query would inherit the NAT decision of the first.
fn dns_capture_chains(server: impl Address) -> String {
    format!(
        "\tchain dns {{
\t\ttype nat hook output priority -100; policy accept;
\t\tip daddr {server} udp dport {DNS_PORT} redirect to :{DNS_CAPTURE_PORT}
\t}}
\tchain proxy_dns_queries {{
\t\ttype filter hook output priority -300; policy accept;
\t\tmeta skuid {PROXY_USER} ip daddr {server} udp dport {DNS_PORT} notrack
\t\tmeta skgid {PROXY_USER} ip daddr {server} udp dport {DNS_PORT} notrack
\t}}
\tchain proxy_dns_responses {{
\t\ttype filter hook prerouting priority -300; policy accept;
\t\tiifname != \"lo\" ip saddr {server} udp sport {DNS_PORT} notrack
\t}}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<Interception, AnnotationError> {
        Interception::from_annotations(|name| {
            let found = pairs
                .iter()
                .find(|(key, _)| format!("{PREFIX}{key}") == name);
            found.map(|(_, value)| *value)
        })
    }

    #[test]
    fn parses_cidr_and_port_annotations() {
        assert_eq!(read(&[]).unwrap(), Interception::default());
        let all = [
            ("includeOutboundIPRanges", "*"),
            ("includeInboundPorts", "*"),
        ];
        assert_eq!(read(&all).unwrap(), Interception::default());

        let some = read(&[
            (
                "includeOutboundIPRanges",
                "10.43.0.0/16, fd43::/112, 10.1.2.3",
            ),
            ("excludeOutboundIPRanges", "10.43.0.1/32"),
            ("includeInboundPorts", ""),
            ("excludeInboundPorts", "9090,9091"),
            ("excludeOutboundPorts", "5432"),
            ("includeOutboundPorts", "8443"),
        ])
        .unwrap();

        let ranges = some.outbound_ranges.unwrap();
        assert_eq!((ranges.ipv4.len(), ranges.ipv6.len()), (2, 1));
        assert_eq!(some.inbound_ports, Some(Vec::new()));
        assert_eq!(some.excluded_inbound_ports, [9090, 9091]);
        for bad in [
            ("excludeOutboundIPRanges", "10.43.0.0/33"),
            ("excludeInboundPorts", "http"),
            ("excludeOutboundPorts", "0"),
        ] {
            let error = read(&[bad]).unwrap_err();
            assert_eq!(error.annotation, format!("{PREFIX}{}", bad.0));
        }
    }

    #[test]
    fn exemptions_precede_redirects() {
        let script = Interception::default().script(|ranges| &ranges.ipv4);
        let (inbound, outbound) = script.split_once("chain outbound").unwrap();
        let redirect = inbound.find("redirect").unwrap();
        assert!(inbound.find("ip saddr 169.254.1.1 return").unwrap() < redirect);
        assert!(inbound.find("{ 15020, 15021, 15090 } return").unwrap() < redirect);
        let redirect = outbound.find("redirect to :15001").unwrap();
        assert!(outbound.find("\t\tmeta skuid 1337 return").unwrap() < redirect);
        assert!(
            outbound.find("ip saddr 127.0.0.6 return").unwrap()
                < outbound.find("redirect to :15006").unwrap()
        );
    }

    #[test]
    fn no_uid_is_exempt_in_mark_mode() {
        let by_mark = Interception {
            by_mark: true,
            ..Interception::default()
        };
        let script = by_mark.script(|ranges| &ranges.ipv4);
        assert!(script.contains("\t\tmeta mark 0x539 return"), "{script}");
        assert!(!script.contains("1337"), "{script}");
    }
}
