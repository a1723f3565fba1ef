//! Allocates a `LoadBalancer` Service's IP from the address pools.
//!
//! Services that are pending at the same time each pick a different IP, so they need not wait for each other. If the
//! controllers' cache is stale, two Services can still pick the same IP. The API server then accepts only one of the
//! two status updates. To enforce this, it stores each allocated IP under a separate key, which it writes in the same
//! transaction as the Service's status.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use trireme_model::import_hold;
use trireme_model::metallb::{self, AddressRequestError, IpAddressPool};
use trireme_reconcile::ObjectKey;

use super::{NODES_CLASS, backend, class, has_other_class, ingress_ips, is_load_balancer};
use crate::view::View;

pub(super) enum Allocation {
    /// No pool applies, so the Service is exposed on the node IPs.
    Nodes,
    Address {
        address: Ipv4Addr,
        pool: String,
    },
    Failed(AllocationError),
}

/// The reason why a Service gets no IP from the address pools.
#[derive(Debug, thiserror::Error)]
pub(super) enum AllocationError {
    #[error(transparent)]
    InvalidRequest(#[from] AddressRequestError),
    #[error("only a single IPv4 address can be requested")]
    UnsupportedRequest,
    #[error("address pool {0:?} does not exist or does not apply to this Service")]
    UnknownPool(String),
    #[error("no address pool that applies to this Service contains {0}")]
    NotInPool(Ipv4Addr),
    #[error("{address} is already in use by {owner}")]
    InUse { address: Ipv4Addr, owner: String },
    #[error("the address pools that apply to this Service are exhausted")]
    Exhausted,
    #[error("address pool {0:?} is held until `trireme import --start`")]
    Held(String),
}

/// Returns the address pools from which the Service may be allocated a load balancer IP, in priority order.
fn pools<'a>(view: &'a View, service: &Service) -> Vec<&'a IpAddressPool> {
    let metadata = &service.metadata;
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let namespace_labels = view.namespace(namespace);
    let namespace_labels =
        namespace_labels.and_then(|namespace| namespace.metadata.labels.as_ref());
    let all = view.objects.ip_address_pools.values().map(Arc::as_ref);
    let mut pools: Vec<&IpAddressPool> = all
        .filter(|pool| pool.metadata.deletion_timestamp.is_none())
        .filter(|pool| pool.serves(namespace, namespace_labels, metadata.labels.as_ref()))
        .collect();
    // The sort is stable, so pools of equal priority stay ordered by name.
    pools.sort_by_key(|pool| (import_hold::is_held(&pool.metadata), pool.rank()));
    pools
}

/// Returns true if the Service does not request a specific IP.
fn accepts_any_address(service: &Service) -> bool {
    metallb::requested_addresses(service).is_ok_and(|requested| requested.is_empty())
}

/// Returns true if the Service gets its IP from a pool. A Service that is already exposed on the node IPs keeps using
/// them unless it requests a pool or a specific IP. Creating a pool therefore never changes an existing Service's IPs.
pub(super) fn uses_pool(view: &View, service: &Service) -> bool {
    // Pools provide only IPv4 addresses.
    let has_ipv4 = backend::ip_families(service).contains(&"IPv4");
    if view.objects.ip_address_pools.is_empty() || class(service) == NODES_CLASS || !has_ipv4 {
        return false;
    }
    if metallb::requested_pool(service).is_some() || !accepts_any_address(service) {
        return true;
    }
    let allocated = metallb::allocated_ips_typed(service);
    if allocated.is_empty() && !ingress_ips(service).is_empty() {
        return false;
    }
    pools(view, service)
        .iter()
        .any(|pool| pool.auto_assigns() || allocated.iter().any(|address| pool.contains(*address)))
}

pub(super) fn allocate(view: &View, key: &ObjectKey, service: &Service) -> Allocation {
    if !uses_pool(view, service) {
        return Allocation::Nodes;
    }
    match choose(view, key, service) {
        // The Service waits, because it would keep the node IPs if it fell back to them.
        Ok((_, pool)) if import_hold::is_held(&pool.metadata) => {
            Allocation::Failed(AllocationError::Held(pool.name().to_owned()))
        }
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
) -> Result<(Ipv4Addr, &'a IpAddressPool), AllocationError> {
    let requested = metallb::requested_addresses(service)?;
    let mut pools = pools(view, service);
    match metallb::requested_pool(service) {
        Some(name) => {
            pools.retain(|pool| pool.name() == name);
            if pools.is_empty() {
                return Err(AllocationError::UnknownPool(name.to_owned()));
            }
        }
        None if requested.is_empty() => {
            let allocated = metallb::allocated_ips_typed(service);
            pools.retain(|pool| {
                pool.auto_assigns() || allocated.iter().any(|address| pool.contains(*address))
            });
        }
        None => {}
    }

    let in_use = addresses_in_use(view, key);
    let pool_of = |address: IpAddr| pools.iter().copied().find(|pool| pool.contains(address));
    match requested[..] {
        [] => {}
        [IpAddr::V4(address)] => {
            let Some(pool) = pool_of(address.into()) else {
                return Err(AllocationError::NotInPool(address));
            };
            return match in_use.get(&IpAddr::V4(address)) {
                Some(owner) => Err(AllocationError::InUse {
                    address,
                    owner: owner.clone(),
                }),
                None => Ok((address, pool)),
            };
        }
        _ => return Err(AllocationError::UnsupportedRequest),
    }

    for address in metallb::allocated_ips_typed(service) {
        if let IpAddr::V4(allocated) = address
            && let Some(pool) = pool_of(address)
            && !in_use.contains_key(&address)
        {
            return Ok((allocated, pool));
        }
    }

    let before = waiting_before(view, key, service);
    let chosen = free_addresses(&pools, &in_use).nth(before);
    let chosen = chosen.or_else(|| free_addresses(&pools, &in_use).next());
    chosen.ok_or(AllocationError::Exhausted)
}

fn free_addresses<'a, 'b>(
    pools: &'b [&'a IpAddressPool],
    in_use: &'b BTreeMap<IpAddr, String>,
) -> impl Iterator<Item = (Ipv4Addr, &'a IpAddressPool)> {
    let all = pools.iter().copied();
    let all = all.flat_map(|pool| pool.addresses().map(move |address| (address, pool)));
    all.filter(move |(address, _)| !in_use.contains_key(&IpAddr::V4(*address)))
}

/// Returns the IPs in use by other Services, servers and nodes, each with a description of its owner.
fn addresses_in_use(view: &View, key: &ObjectKey) -> BTreeMap<IpAddr, String> {
    let mut in_use = BTreeMap::new();
    for (other, service) in &view.objects.services {
        if other != key {
            let allocated = metallb::allocated_ips_typed(service).into_iter();
            in_use.extend(allocated.map(|address| (address, format!("service {other}"))));
        }
        let cluster_ips = service
            .spec
            .iter()
            .flat_map(|spec| spec.cluster_ips.iter().flatten());
        let cluster_ips = cluster_ips.filter_map(|address| address.parse::<IpAddr>().ok());
        in_use.extend(cluster_ips.map(|address| (address, format!("service {other}"))));
    }

    // Nodes would redirect their own API connections to the Service, and could never learn of its deletion.
    let api = ObjectKey::new("default", "kubernetes");
    let servers = view
        .slices_of(&api)
        .flat_map(|slice| slice.decode().endpoints.unwrap_or_default());
    let servers = servers.flat_map(|endpoint| endpoint.addresses);
    let servers = servers.filter_map(|address| address.parse::<IpAddr>().ok());
    in_use.extend(servers.map(|address| (address, "an API server".to_owned())));

    for node in view.nodes() {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let addresses = node.status.iter();
        let addresses = addresses.flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.filter_map(|address| address.address.parse::<IpAddr>().ok());
        in_use.extend(addresses.map(|address| (address, format!("node {name}"))));
    }
    in_use
}

/// Returns the number of `LoadBalancer` Services that are older than this one and are also waiting for an IP from an
/// address pool.
fn waiting_before(view: &View, key: &ObjectKey, service: &Service) -> usize {
    let age = |key: &ObjectKey, service: &Service| {
        let created = service.metadata.creation_timestamp.as_ref();
        (created.map(|at| at.0), key.clone())
    };
    let service_age = age(key, service);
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
        .filter(|(other, service)| age(other, service) < service_age && waits(service))
        .count()
}
