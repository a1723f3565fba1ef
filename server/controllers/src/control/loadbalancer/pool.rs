//! Which address out of the pools a Service gets.
//!
//! Of several that wait at once each chooses another one, so that they need not wait for each other. Should two choose the
//! same all the same, from views of different age, the API gives it to one: an address is a key of its own there, taken
//! with the status that names it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use trireme_model::metallb::{self, IpAddressPool};

use super::{NODES_CLASS, backend, class, has_other_class, ingress_ips, is_load_balancer};
use crate::key::ObjectKey;
use crate::view::View;

pub(super) enum Allocation {
    /// No pool is for it: it is reached at the nodes' addresses.
    Nodes,
    Address {
        address: Ipv4Addr,
        pool: String,
    },
    /// It can not have what it asks for, or none is left; and why.
    Failed(String),
}

/// Pools that may serve a Service, in the order in which they are looked into.
fn pools<'a>(view: &'a View, service: &Service) -> Vec<&'a IpAddressPool> {
    let metadata = &service.metadata;
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let namespace_labels = view.namespace(namespace);
    let namespace_labels = namespace_labels.and_then(|it| it.metadata.labels.as_ref());
    let all = view.objects.ip_address_pools.values().map(Arc::as_ref);
    let mut pools: Vec<&IpAddressPool> = all
        .filter(|pool| pool.metadata.deletion_timestamp.is_none())
        .filter(|pool| pool.serves(namespace, namespace_labels, metadata.labels.as_ref()))
        .collect();
    // Those alike stay in the order of their names.
    pools.sort_by_key(|pool| pool.rank());
    pools
}

/// Whether its manifest leaves the choice to the cluster.
fn accepts_any_address(service: &Service) -> bool {
    metallb::requested_addresses(service).is_ok_and(|requested| requested.is_empty())
}

/// Whether a Service's address comes out of a pool. One that is reached at the nodes' addresses stays so unless it asks for
/// another: a pool that is new takes no address away from anybody.
pub(super) fn uses_pool(view: &View, service: &Service) -> bool {
    // Addresses out of pools are of IPv4.
    let has_ipv4 = backend::ip_families(service).contains(&"IPv4");
    if view.objects.ip_address_pools.is_empty() || class(service) == NODES_CLASS || !has_ipv4 {
        return false;
    }
    if metallb::requested_pool(service).is_some() || !accepts_any_address(service) {
        return true;
    }
    let held = metallb::allocated_ips_typed(service);
    if held.is_empty() && !ingress_ips(service).is_empty() {
        return false;
    }
    pools(view, service)
        .iter()
        .any(|pool| pool.auto_assigns() || held.iter().any(|address| pool.contains(*address)))
}

pub(super) fn allocate(view: &View, key: &ObjectKey, service: &Service) -> Allocation {
    if !uses_pool(view, service) {
        return Allocation::Nodes;
    }
    match choose(view, key, service) {
        Ok((address, pool)) => Allocation::Address {
            address,
            pool: pool.name().to_owned(),
        },
        Err(error) => Allocation::Failed(error),
    }
}

fn choose<'a>(
    view: &'a View,
    key: &ObjectKey,
    service: &Service,
) -> Result<(Ipv4Addr, &'a IpAddressPool), String> {
    let requested = metallb::requested_addresses(service).map_err(|error| error.to_string())?;
    let mut pools = pools(view, service);
    match metallb::requested_pool(service) {
        Some(name) => {
            pools.retain(|pool| pool.name() == name);
            if pools.is_empty() {
                return Err(format!(
                    "address pool {name:?} does not exist or does not apply to this Service"
                ));
            }
        }
        None if requested.is_empty() => {
            let held = metallb::allocated_ips_typed(service);
            pools.retain(|pool| {
                pool.auto_assigns() || held.iter().any(|address| pool.contains(*address))
            });
        }
        None => {}
    }
    let taken = addresses_in_use(view, key);
    let of = |address: IpAddr| pools.iter().copied().find(|pool| pool.contains(address));
    match requested[..] {
        [] => {}
        [IpAddr::V4(address)] => {
            let Some(pool) = of(address.into()) else {
                return Err(format!(
                    "no address pool that applies to this Service contains {address}"
                ));
            };
            return match taken.get(&IpAddr::V4(address)) {
                Some(owner) => Err(format!("{address} is already in use by {owner}")),
                None => Ok((address, pool)),
            };
        }
        _ => return Err("only a single IPv4 address can be requested".to_owned()),
    }
    for address in metallb::allocated_ips_typed(service) {
        if let IpAddr::V4(held) = address
            && let Some(pool) = of(address)
            && !taken.contains_key(&address)
        {
            return Ok((held, pool));
        }
    }
    let before = waiting_before(view, key, service);
    let chosen = free_addresses(&pools, &taken).nth(before);
    let chosen = chosen.or_else(|| free_addresses(&pools, &taken).next());
    chosen.ok_or_else(|| "the address pools that apply to this Service are exhausted".to_owned())
}

fn free_addresses<'a, 'b>(
    pools: &'b [&'a IpAddressPool],
    taken: &'b BTreeMap<IpAddr, String>,
) -> impl Iterator<Item = (Ipv4Addr, &'a IpAddressPool)> {
    let all = pools.iter().copied();
    let all = all.flat_map(|pool| pool.addresses().map(move |address| (address, pool)));
    all.filter(move |(address, _)| !taken.contains_key(&IpAddr::V4(*address)))
}

/// Addresses that others have: Services, and the nodes themselves.
fn addresses_in_use(view: &View, key: &ObjectKey) -> BTreeMap<IpAddr, String> {
    let mut taken = BTreeMap::new();
    for (other, service) in &view.objects.services {
        if other != key {
            let held = metallb::allocated_ips_typed(service).into_iter();
            taken.extend(held.map(|address| (address, format!("service {other}"))));
        }
    }
    for node in view.nodes() {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let addresses = node.status.iter();
        let addresses = addresses.flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.filter_map(|it| it.address.parse::<IpAddr>().ok());
        taken.extend(addresses.map(|address| (address, format!("node {name}"))));
    }
    taken
}

/// How many older Services wait for an address, too.
fn waiting_before(view: &View, key: &ObjectKey, service: &Service) -> usize {
    let age = |key: &ObjectKey, service: &Service| {
        let created = service.metadata.creation_timestamp.as_ref();
        (created.map(|at| at.0), key.clone())
    };
    let own = age(key, service);
    let waits = |service: &Service| {
        is_load_balancer(service)
            && !has_other_class(service)
            && service.metadata.deletion_timestamp.is_none()
            && metallb::allocated_ips_typed(service).is_empty()
            && accepts_any_address(service)
            && uses_pool(view, service)
    };
    let others = view.objects.services.iter();
    others
        .filter(|(other, service)| age(other, service) < own && waits(service))
        .count()
}
