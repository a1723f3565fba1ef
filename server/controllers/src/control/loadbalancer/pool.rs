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

use super::{NODES_CLASS, backend, class, is_foreign, is_load_balancer, published};
use crate::key::ObjectKey;
use crate::view::View;

pub(super) enum Offer {
    /// No pool is for it: it is reached at the nodes' addresses.
    Nodes,
    Address {
        address: Ipv4Addr,
        pool: String,
    },
    /// It can not have what it asks for, or none is left; and why.
    Nothing(String),
}

/// Pools that may serve a Service, in the order in which they are looked into.
fn pools<'a>(view: &'a View, service: &Service) -> Vec<&'a IpAddressPool> {
    let metadata = &service.metadata;
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let around = view.namespace(namespace);
    let around = around.and_then(|it| it.metadata.labels.as_ref());
    let all = view.objects.ip_address_pools.values().map(Arc::as_ref);
    let mut pools: Vec<&IpAddressPool> = all
        .filter(|pool| pool.metadata.deletion_timestamp.is_none())
        .filter(|pool| pool.serves(namespace, around, metadata.labels.as_ref()))
        .collect();
    // Those alike stay in the order of their names.
    pools.sort_by_key(|pool| pool.rank());
    pools
}

/// Whether its manifest leaves the choice to the cluster.
fn takes_any(service: &Service) -> bool {
    metallb::wanted_addresses(service).is_ok_and(|wanted| wanted.is_empty())
}

/// Whether a Service's address comes out of a pool. One that is reached at the nodes' addresses stays so unless it asks for
/// another: a pool that is new takes no address away from anybody.
pub(super) fn is_for(view: &View, service: &Service) -> bool {
    // Addresses out of pools are of IPv4.
    let is_reached = backend::families(service).contains(&"IPv4");
    if view.objects.ip_address_pools.is_empty() || class(service) == NODES_CLASS || !is_reached {
        return false;
    }
    if metallb::wanted_pool(service).is_some() || !takes_any(service) {
        return true;
    }
    let held = metallb::held_by(service);
    if held.is_empty() && !published(service).is_empty() {
        return false;
    }
    pools(view, service)
        .iter()
        .any(|pool| pool.assigns_itself() || held.iter().any(|address| pool.has(*address)))
}

pub(super) fn offer(view: &View, key: &ObjectKey, service: &Service) -> Offer {
    if !is_for(view, service) {
        return Offer::Nodes;
    }
    match choose(view, key, service) {
        Ok((address, pool)) => Offer::Address {
            address,
            pool: pool.name().to_owned(),
        },
        Err(why) => Offer::Nothing(why),
    }
}

fn choose<'a>(
    view: &'a View,
    key: &ObjectKey,
    service: &Service,
) -> Result<(Ipv4Addr, &'a IpAddressPool), String> {
    let wanted = metallb::wanted_addresses(service).map_err(|error| error.to_string())?;
    let mut pools = pools(view, service);
    match metallb::wanted_pool(service) {
        Some(name) => {
            pools.retain(|pool| pool.name() == name);
            if pools.is_empty() {
                return Err(format!("no address pool {name:?} is for it"));
            }
        }
        None if wanted.is_empty() => {
            let held = metallb::held_by(service);
            pools.retain(|pool| {
                pool.assigns_itself() || held.iter().any(|address| pool.has(*address))
            });
        }
        None => {}
    }
    let taken = taken(view, key);
    let of = |address: IpAddr| pools.iter().copied().find(|pool| pool.has(address));
    match wanted[..] {
        [] => {}
        [IpAddr::V4(address)] => {
            let Some(pool) = of(address.into()) else {
                return Err(format!("no address pool that is for it has {address}"));
            };
            return match taken.get(&IpAddr::V4(address)) {
                Some(owner) => Err(format!("{address} is the address of {owner}")),
                None => Ok((address, pool)),
            };
        }
        _ => return Err("it can have one IPv4 address, and asks for something else".to_owned()),
    }
    for address in metallb::held_by(service) {
        if let IpAddr::V4(held) = address
            && let Some(pool) = of(address)
            && !taken.contains_key(&address)
        {
            return Ok((held, pool));
        }
    }
    let before = waiting_before(view, key, service);
    let chosen = free(&pools, &taken).nth(before);
    let chosen = chosen.or_else(|| free(&pools, &taken).next());
    chosen.ok_or_else(|| "no address is left in the pools that are for it".to_owned())
}

fn free<'a, 'b>(
    pools: &'b [&'a IpAddressPool],
    taken: &'b BTreeMap<IpAddr, String>,
) -> impl Iterator<Item = (Ipv4Addr, &'a IpAddressPool)> {
    let all = pools.iter().copied();
    let all = all.flat_map(|pool| pool.addresses().map(move |address| (address, pool)));
    all.filter(move |(address, _)| !taken.contains_key(&IpAddr::V4(*address)))
}

/// Addresses that others have: Services, and the nodes themselves.
fn taken(view: &View, key: &ObjectKey) -> BTreeMap<IpAddr, String> {
    let mut taken = BTreeMap::new();
    for (other, service) in &view.objects.services {
        if other != key {
            let held = metallb::held_by(service).into_iter();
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
            && !is_foreign(service)
            && service.metadata.deletion_timestamp.is_none()
            && metallb::held_by(service).is_empty()
            && takes_any(service)
            && is_for(view, service)
    };
    let others = view.objects.services.iter();
    others
        .filter(|(other, service)| age(other, service) < own && waits(service))
        .count()
}
