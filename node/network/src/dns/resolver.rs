//! Resolves DNS queries against a Service snapshot, following the Kubernetes DNS specification. It performs no I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::snapshot::{
    EndpointRecord, PortRecord, ServiceAddress, ServiceRecord, Snapshot, dashed,
};
use crate::service::Protocol;

/// TTL of all records. It is short because Services change.
const TTL_SECONDS: u32 = 5;

/// Maximum CNAME chain length, because ExternalName Services can refer to each other.
const MAX_CNAME_CHAIN: usize = 8;

/// Version of the Kubernetes DNS specification, served as the TXT record of `dns-version.<domain>`.
const SPEC_VERSION: &str = "1.1.0";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Resolution {
    /// This server is authoritative for the name.
    Authoritative(Reply),
    /// The query is for an ExternalName Service that points outside the cluster. `aliases` holds the CNAME records
    /// found so far, and `target` is the name that an upstream resolver must resolve.
    Alias { aliases: Vec<Record>, target: Name },
    /// The name is outside the cluster's zones and must be forwarded.
    Forward,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reply {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    pub additionals: Vec<Record>,
    /// The SOA record of a negative response, which sets the negative caching TTL.
    pub soa_record: Option<Record>,
}

/// The result of looking up a name in the cluster domain.
enum Lookup<'a> {
    NotFound,
    /// The name exists, but has no records of the requested type.
    Empty,
    Addresses(Vec<IpAddr>),
    Service(&'a ServiceRecord),
    Ports {
        service: &'a ServiceRecord,
        port: &'a str,
        protocol: Protocol,
    },
    Version,
}

/// Resolves a DNS query against the snapshot of the cluster's Services. `rotation` is a per-query counter by which the
/// addresses of a headless Service are rotated. Clients that always use the first address are thus spread across all
/// endpoints.
pub(super) fn resolve(
    snapshot: &Snapshot,
    name: &Name,
    kind: RecordType,
    rotation: usize,
) -> Resolution {
    let mut aliases: Vec<Record> = Vec::new();
    let mut name = name.clone();
    loop {
        let labels = labels(&name);
        if let Some(address) = reverse_address(&labels) {
            return match snapshot.names_of(address) {
                Some(names) => authoritative_reply(
                    snapshot,
                    aliases,
                    ptr_records(snapshot, &name, kind, &names),
                ),
                None if aliases.is_empty() => Resolution::Forward,
                None => Resolution::Alias {
                    aliases,
                    target: name,
                },
            };
        }

        let Some(relative) = strip_domain(snapshot, &labels) else {
            return if aliases.is_empty() {
                Resolution::Forward
            } else {
                Resolution::Alias {
                    aliases,
                    target: name,
                }
            };
        };

        if snapshot.is_unknown {
            let failure = (ResponseCode::ServFail, Vec::new(), Vec::new());
            return authoritative_reply(snapshot, aliases, failure);
        }

        let found = find(snapshot, relative);
        if let Lookup::Service(ServiceRecord {
            address: ServiceAddress::ExternalName(target),
            ..
        }) = &found
        {
            let mut target_name = match Name::from_ascii(target) {
                Ok(target) if aliases.len() < MAX_CNAME_CHAIN => target,
                _ => {
                    return authoritative_reply(
                        snapshot,
                        aliases,
                        (ResponseCode::ServFail, Vec::new(), Vec::new()),
                    );
                }
            };
            target_name.set_fqdn(true);
            aliases.push(record(&name, RData::CNAME(CNAME(target_name.clone()))));
            if kind == RecordType::CNAME {
                return authoritative_reply(
                    snapshot,
                    aliases,
                    (ResponseCode::NoError, Vec::new(), Vec::new()),
                );
            }
            name = target_name;
            continue;
        }
        let records = records(snapshot, &name, kind, found, rotation);
        return authoritative_reply(snapshot, aliases, records);
    }
}

fn authoritative_reply(
    snapshot: &Snapshot,
    mut answers: Vec<Record>,
    (code, records, additionals): (ResponseCode, Vec<Record>, Vec<Record>),
) -> Resolution {
    let authority = records
        .is_empty()
        .then(|| soa_record(snapshot))
        .flatten()
        .filter(|_| {
            code != ResponseCode::ServFail && (answers.is_empty() || code == ResponseCode::NXDomain)
        });
    answers.extend(records);
    Resolution::Authoritative(Reply {
        code,
        answers,
        additionals,
        soa_record: authority,
    })
}

fn find<'a>(snapshot: &'a Snapshot, relative: &'a [String]) -> Lookup<'a> {
    let parts: Vec<&str> = relative.iter().map(String::as_str).collect();
    match parts.as_slice() {
        [] | ["svc"] | ["pod"] => Lookup::Empty,
        ["dns-version"] => Lookup::Version,
        [namespace, "svc" | "pod"] if snapshot.has_namespace(namespace) => Lookup::Empty,
        [address, _, "pod"] => match parse_dashed_ip(address) {
            Some(address) => Lookup::Addresses(vec![address]),
            None => Lookup::NotFound,
        },
        [name, namespace, "svc"] => snapshot
            .service(namespace, name)
            .map_or(Lookup::NotFound, Lookup::Service),
        [port, protocol, name, namespace, "svc"]
            if port.starts_with('_') && protocol.starts_with('_') =>
        {
            let protocol = match *protocol {
                "_tcp" => Protocol::Tcp,
                "_udp" => Protocol::Udp,
                "_sctp" => Protocol::Sctp,
                _ => return Lookup::NotFound,
            };
            let Some(service) = snapshot.service(namespace, name) else {
                return Lookup::NotFound;
            };
            let port = &port[1..];
            let endpoint_port_records = service
                .endpoints
                .iter()
                .flat_map(|endpoint| &endpoint.ports);
            if service
                .ports
                .iter()
                .chain(endpoint_port_records)
                .any(|known| port_matches(known, port, protocol))
            {
                Lookup::Ports {
                    service,
                    port,
                    protocol,
                }
            } else {
                Lookup::NotFound
            }
        }
        [host, name, namespace, "svc"] => {
            let Some(service) = snapshot.service(namespace, name) else {
                return Lookup::NotFound;
            };
            // `_tcp.<service>` has no records, but SRV names such as `_http._tcp.<service>` exist below it. It is an
            // empty non-terminal, so the answer is empty instead of NXDOMAIN.
            if matches!(*host, "_tcp" | "_udp" | "_sctp") {
                return Lookup::Empty;
            }
            if service.address != ServiceAddress::Headless {
                return Lookup::NotFound;
            }
            let addresses: Vec<IpAddr> = service
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.label() == *host || dashed(endpoint.address) == *host)
                .map(|endpoint| endpoint.address)
                .collect();
            if addresses.is_empty() {
                Lookup::NotFound
            } else {
                Lookup::Addresses(addresses)
            }
        }
        _ => Lookup::NotFound,
    }
}

fn port_matches(port: &PortRecord, name: &str, protocol: Protocol) -> bool {
    !port.name.is_empty() && port.name.eq_ignore_ascii_case(name) && port.protocol == protocol
}

fn records(
    snapshot: &Snapshot,
    name: &Name,
    kind: RecordType,
    found: Lookup<'_>,
    rotation: usize,
) -> (ResponseCode, Vec<Record>, Vec<Record>) {
    let is_requested = |record_type: RecordType| kind == record_type || kind == RecordType::ANY;
    let mut answers = Vec::new();
    let mut additionals = Vec::new();
    match found {
        Lookup::NotFound => return (ResponseCode::NXDomain, answers, additionals),
        Lookup::Empty => {
            if strip_domain(snapshot, &labels(name)).is_some_and(<[String]>::is_empty)
                && is_requested(RecordType::SOA)
            {
                answers.extend(soa_record(snapshot));
            }
        }
        Lookup::Version => {
            if is_requested(RecordType::TXT)
                && let Ok(version) = TXT::try_from(SPEC_VERSION.to_owned())
            {
                answers.push(record(name, RData::TXT(version)));
            }
        }
        Lookup::Addresses(addresses) => {
            answers.extend(
                filter_by_type(kind, addresses).map(|address| address_record(name, address)),
            );
        }
        Lookup::Service(service) => {
            // As in CoreDNS, the answer for a headless Service without ready endpoints is NXDOMAIN, so that the
            // client's resolver continues with the next domain in its search list.
            if service.address == ServiceAddress::Headless && service.endpoints.is_empty() {
                return (ResponseCode::NXDomain, answers, additionals);
            }
            if is_requested(RecordType::A) || is_requested(RecordType::AAAA) {
                let addresses: Vec<IpAddr> = match &service.address {
                    ServiceAddress::Cluster(addresses) => addresses.clone(),
                    _ => service
                        .endpoints
                        .iter()
                        .map(|endpoint| endpoint.address)
                        .collect(),
                };
                let mut addresses: Vec<IpAddr> = filter_by_type(kind, addresses).collect();
                addresses.sort_unstable();
                addresses.dedup();
                let count = addresses.len().max(1);
                addresses.rotate_left(rotation % count);
                answers.extend(
                    addresses
                        .into_iter()
                        .map(|address| address_record(name, address)),
                );
            }
            if kind == RecordType::SRV {
                service_ports(
                    snapshot,
                    name,
                    service,
                    |_| true,
                    &mut answers,
                    &mut additionals,
                );
            }
        }
        Lookup::Ports {
            service,
            port,
            protocol,
        } => {
            if is_requested(RecordType::SRV) {
                let selected = |known: &PortRecord| port_matches(known, port, protocol);
                service_ports(
                    snapshot,
                    name,
                    service,
                    selected,
                    &mut answers,
                    &mut additionals,
                );
            }
        }
    }
    (ResponseCode::NoError, answers, additionals)
}

fn service_ports(
    snapshot: &Snapshot,
    name: &Name,
    service: &ServiceRecord,
    selected: impl Fn(&PortRecord) -> bool,
    answers: &mut Vec<Record>,
    additionals: &mut Vec<Record>,
) {
    let relative = [service.name.as_str(), service.namespace.as_str(), "svc"];
    let mut emitted = BTreeSet::new();
    let mut add =
        |target: Option<Name>, ports: &[PortRecord], addresses: &[IpAddr], weight: u16| {
            let Some(target) = target else { return };
            let mut has_port = false;
            for port in ports.iter().filter(|port| selected(port)) {
                has_port = true;
                // Emit one SRV record per target name and port. Endpoints that share a hostname are a single target
                // with several addresses.
                if emitted.insert((target.clone(), port.port)) {
                    answers.push(record(
                        name,
                        RData::SRV(SRV::new(0, weight, port.port, target.clone())),
                    ));
                }
            }
            if has_port {
                additionals.extend(
                    addresses
                        .iter()
                        .map(|address| address_record(&target, *address)),
                );
            }
        };
    match &service.address {
        ServiceAddress::Cluster(addresses) => {
            add(
                name_in_domain(snapshot, relative.iter().copied()),
                &service.ports,
                addresses,
                100,
            );
        }
        ServiceAddress::Headless => {
            let weight = (100 / service.endpoints.len().max(1)).max(1) as u16;
            for endpoint in &service.endpoints {
                let label = endpoint.label();
                let target =
                    name_in_domain(snapshot, std::iter::once(label.as_str()).chain(relative));
                add(
                    target,
                    endpoint_ports(service, endpoint),
                    &[endpoint.address],
                    weight,
                );
            }
        }
        ServiceAddress::ExternalName(_) => {}
    }
}

fn endpoint_ports<'a>(
    service: &'a ServiceRecord,
    endpoint: &'a EndpointRecord,
) -> &'a [PortRecord] {
    if endpoint.ports.is_empty() {
        &service.ports
    } else {
        &endpoint.ports
    }
}

fn ptr_records(
    snapshot: &Snapshot,
    name: &Name,
    kind: RecordType,
    names: &[Vec<String>],
) -> (ResponseCode, Vec<Record>, Vec<Record>) {
    let wants_ptr = kind == RecordType::PTR || kind == RecordType::ANY;
    let targets = names
        .iter()
        .filter(|_| wants_ptr)
        .filter_map(|relative| name_in_domain(snapshot, relative.iter().map(String::as_str)));
    let answers = targets.map(|target| record(name, RData::PTR(PTR(target))));
    (ResponseCode::NoError, answers.collect(), Vec::new())
}

/// Filters addresses by the query type (A, AAAA or ANY).
fn filter_by_type(kind: RecordType, addresses: Vec<IpAddr>) -> impl Iterator<Item = IpAddr> {
    addresses.into_iter().filter(move |address| match kind {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        _ => kind == RecordType::ANY,
    })
}

fn address_record(name: &Name, address: IpAddr) -> Record {
    let data = match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    record(name, data)
}

pub(super) fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL_SECONDS, data)
}

fn name_in_domain<'a>(
    snapshot: &'a Snapshot,
    labels: impl Iterator<Item = &'a str>,
) -> Option<Name> {
    let mut name = Name::root();
    for label in labels.chain(snapshot.domain().iter().map(String::as_str)) {
        name = name.append_label(label.as_bytes()).ok()?;
    }
    name.set_fqdn(true);
    Some(name)
}

fn soa_record(snapshot: &Snapshot) -> Option<Record> {
    let domain = name_in_domain(snapshot, std::iter::empty())?;
    let server = name_in_domain(snapshot, ["ns", "dns"].into_iter())?;
    let owner = name_in_domain(snapshot, std::iter::once("hostmaster"))?;
    // The SOA serial number is constant, because zone transfers are not supported.
    let start = SOA::new(server, owner, 1, 7200, 1800, 86400, TTL_SECONDS);
    Some(Record::from_rdata(domain, TTL_SECONDS, RData::SOA(start)))
}

pub(super) fn labels(name: &Name) -> Vec<String> {
    name.iter()
        .map(|label| String::from_utf8_lossy(label).to_ascii_lowercase())
        .collect()
}

fn strip_domain<'a>(snapshot: &Snapshot, labels: &'a [String]) -> Option<&'a [String]> {
    let domain = snapshot.domain();
    if domain.is_empty() {
        None
    } else {
        labels.strip_suffix(domain)
    }
}

fn parse_dashed_ip(label: &str) -> Option<IpAddr> {
    let ipv4 = label.replace('-', ".").parse::<Ipv4Addr>();
    let ipv6 = || label.replace('-', ":").parse::<Ipv6Addr>();
    ipv4.map(IpAddr::V4)
        .or_else(|_| ipv6().map(IpAddr::V6))
        .ok()
}

fn reverse_address(labels: &[String]) -> Option<IpAddr> {
    let [digits @ .., zone, arpa] = labels else {
        return None;
    };
    let digits = digits.iter().rev().map(String::as_str);
    match (digits.len(), &**zone, &**arpa) {
        (4, "in-addr", "arpa") => {
            let text = digits.collect::<Vec<&str>>().join(".");
            text.parse::<Ipv4Addr>().ok().map(IpAddr::V4)
        }
        // IPv6 reverse names have one label per nibble.
        (32, "ip6", "arpa") => {
            let mut number = 0;
            for digit in digits {
                let value = u8::from_str_radix(digit, 16).ok();
                let value = value.filter(|value| digit.len() == 1 && *value < 16)?;
                number = number << 4 | u128::from(value);
            }
            Some(IpAddr::V6(Ipv6Addr::from(number)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
