//! DNS capture: the names that a sidecar resolves itself, and addresses for ServiceEntries that have none.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::dual_stack::IpFamilies;
use crate::host;
use crate::scope::Scope;
use crate::service::{Origin, Resolution, Service};

/// Number of addresses that are tried for one host. A host whose candidates are all in use gets no address.
const MAX_ATTEMPTS: u64 = 16;

/// Gives ServiceEntry hosts an address in Istio's ranges, 240.240.0.0/16 and 2001:2::/48. The address is a hash of the
/// host, so all servers agree without storing it. In a collision the older entry wins, so a new entry never moves one.
pub fn allocate_addresses(services: &mut BTreeMap<String, Arc<Service>>, families: IpFamilies) {
    let mut entries: Vec<_> = services
        .values_mut()
        .filter(|service| service.origin == Origin::ServiceEntry)
        .collect();
    entries.sort_by_key(|entry| entry.created);
    let mut used = BTreeSet::new();
    for entry in entries {
        // With `resolution: NONE`, the proxy connects to the address that the application dialled.
        if entry.addresses.is_empty()
            && entry.resolution != Resolution::Passthrough
            && !host::is_wildcard(&entry.host)
        {
            let mut candidates =
                (0..MAX_ATTEMPTS).map(|attempt| candidate(&entry.host, attempt, families));
            let free = candidates.find(|candidate| !used.contains(candidate));
            Arc::make_mut(entry).addresses.extend(free);
        }
        used.extend(entry.addresses.iter().cloned());
    }
}

fn candidate(host: &str, attempt: u64, families: IpFamilies) -> String {
    let hash = twox_hash::XxHash64::oneshot(attempt, host.as_bytes());
    match families {
        IpFamilies::Ipv6 => Ipv6Addr::from(0x2001_0002_u128 << 96 | u128::from(hash)).to_string(),
        _ => Ipv4Addr::new(240, 240, (hash >> 32) as u8, (hash % 254) as u8 + 1).to_string(),
    }
}

/// Returns the ServiceEntry hosts of a scope that have addresses. Cluster DNS resolves Kubernetes Services.
pub fn names(scope: &Scope) -> BTreeMap<String, Vec<IpAddr>> {
    let services = scope
        .egress
        .iter()
        .flat_map(|egress| egress.services.values());
    let entries = services
        .filter(|service| service.origin == Origin::ServiceEntry)
        .map(|entry| {
            let addresses = entry.addresses.iter().filter_map(|address| {
                address
                    .strip_suffix(if address.contains(':') { "/128" } else { "/32" })
                    .unwrap_or(address)
                    .parse::<IpAddr>()
                    .ok()
            });
            (
                entry.host.clone(),
                addresses
                    .filter(|address| !address.is_unspecified())
                    .collect::<Vec<_>>(),
            )
        });
    entries
        .filter(|(_, addresses)| !addresses.is_empty())
        .collect()
}
