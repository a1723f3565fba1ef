//! Tracks the fields of Namespaces, Services and Nodes that determine host ownership, that is, which namespace may
//! route a hostname or address.

use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;
use trireme_model::cidr::IpRange;
use trireme_model::ingress::classes::{FORMER_CLASSES_ANNOTATION, former_classes};
use trireme_model::istio::host_ownership::{CLAIMING_KINDS, SETTINGS_NAMESPACE};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_reconcile::ObjectKey;

use super::View;
use super::ingress::GATEWAY_TYPES;
use crate::gateway_name::MESH_GATEWAY;
use crate::invalidation::{Invalidation, Types};
use crate::ownership::{Cache, Settings, Source, shares};

/// Parses a CIDR, or an IP address as a single-address CIDR.
pub fn address_range(text: &str) -> Option<IpRange> {
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V4(address)) => format!("{address}/32").parse().ok(),
        Ok(IpAddr::V6(address)) => format!("{address}/128").parse().ok(),
        Err(_) => text.parse().ok(),
    }
}

impl View {
    /// Reloads the cluster's host ownership settings if the changed Namespace is `kube-system`, whose annotations hold
    /// them. Changes to other Namespaces are ignored.
    pub(super) fn update_settings(
        &mut self,
        name: &str,
        namespace: Option<&Value>,
    ) -> Invalidation {
        if name != SETTINGS_NAMESPACE {
            return Invalidation::default();
        }
        let settings = namespace.map(Settings::read).unwrap_or_default();
        let former =
            namespace.and_then(|namespace| meta::annotation(namespace, FORMER_CLASSES_ANNOTATION));
        let former = former
            .and_then(|text| former_classes(text).ok())
            .unwrap_or_default();
        let changed = self.ownership != settings || self.ingress_classes.former != former;
        self.ownership = settings;
        self.ingress_classes.former = former;
        Invalidation::when(changed, Types::ALL)
    }

    /// Records a Service as the owner of its hostnames, together with the namespaces that it shares them with. Returns
    /// true if this information changed.
    pub(super) fn update_service_owner(
        &mut self,
        key: &ObjectKey,
        service: Option<&core::Service>,
    ) -> bool {
        let after = service.map(|service| {
            (
                Source::of(kinds::SERVICE, &service.metadata),
                shares(&service.metadata),
            )
        });
        let before = self.service_owners.remove(key);
        let changed = before != after;
        self.service_owners
            .extend(after.map(|owner| (key.clone(), owner)));
        changed
    }

    pub(super) fn update_node_ranges(
        &mut self,
        name: &str,
        node: Option<&core::Node>,
    ) -> Invalidation {
        let spec = node.and_then(|node| node.spec.as_ref());
        let cidrs = spec
            .into_iter()
            .flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        let status = node.and_then(|node| node.status.as_ref());
        let addresses = status
            .into_iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let all = cidrs.chain(addresses.map(|address| &address.address));
        let after: Vec<IpRange> = all.filter_map(|address| address_range(address)).collect();
        let changed = self.node_ranges.remove(name).unwrap_or_default() != after;
        if !after.is_empty() {
            self.node_ranges.insert(name.to_owned(), after);
        }
        Invalidation::when(changed, Types::LISTENERS.union(Types::ROUTES))
    }

    /// Returns true if a change to this object can change which namespace owns a hostname.
    pub(super) fn claims_hosts(&self, kind: &Kind, key: &ObjectKey) -> bool {
        match kind == kinds::VIRTUAL_SERVICE {
            true => self.virtual_services.get(key).is_some_and(|object| {
                object
                    .spec
                    .gateways
                    .iter()
                    .any(|gateway| gateway != MESH_GATEWAY)
            }),
            false => CLAIMING_KINDS.contains(&kind),
        }
    }

    /// Clears the cache of which namespace owns each hostname, if `invalidation` affects listeners or routes. If the
    /// changed object claims hostnames and host ownership is enforced, the gateway configuration is marked as stale
    /// too. The reason is that when a hostname gets a new owner, objects in other namespaces may gain or lose the right
    /// to use it.
    pub(super) fn invalidate_owners(
        &mut self,
        claims_hosts: bool,
        invalidation: &mut Invalidation,
    ) {
        if invalidation
            .types
            .intersects(Types::LISTENERS.union(Types::ROUTES))
        {
            self.owners = Cache::default();
            if claims_hosts && self.ownership.is_enforced {
                invalidation.types = invalidation.types.union(GATEWAY_TYPES);
            }
        }
    }
}
