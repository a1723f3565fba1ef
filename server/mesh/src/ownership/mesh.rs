//! Ownership of hosts and addresses for sidecars: limits how a namespace's VirtualServices and ServiceEntries can
//! affect the sidecars of other namespaces.

use std::collections::{BTreeMap, BTreeSet};

use trireme_model::cidr::IpRange;
use trireme_model::kinds;
use trireme_reconcile::ObjectKey;

use super::owners::{Claim, Owners, assignment, is_catch_all, is_too_broad};
use super::{Claimant, DenialReason, Source, Violation, gateway_owners, includes, mesh_owners};
use crate::gateway_name::MESH_GATEWAY;
use crate::host::{self, CLUSTER_DOMAIN};
use crate::protocol::Treatment;
use crate::service::{ANY_ADDRESS, Origin, Service, Visibility};
use crate::view::{View, address_range};
use crate::workload::Role;

/// When a wildcard host violates the ownership of Services, the violation is reported on at most this many of those
/// Services. The limit is needed because the wildcard `*` covers every Service in the cluster.
const MAX_REPORTED_PER_WILDCARD: usize = 16;

#[derive(Debug)]
pub struct MeshOwners {
    /// The namespace that owns each host that is not a Kubernetes Service. Such a host is owned by the first namespace
    /// to use it, either in a ServiceEntry or on the ingress gateway.
    external: Owners,
    ingress_hosts: BTreeSet<String>,
    /// The IP ranges that ServiceEntries declare, each with its ServiceEntry. They are sorted so that the range that
    /// was declared first comes first.
    entry_addresses: Vec<(IpRange, Source)>,
    /// ServiceEntries whose addresses or ports would capture connections intended for other destinations.
    capturing: BTreeMap<ObjectKey, (String, DenialReason)>,
}

impl MeshOwners {
    pub fn build(view: &View) -> MeshOwners {
        let mut claims: Vec<Claim> = Vec::new();
        if let Some(workload) = crate::gateway::ingress::workload(view) {
            let owners = gateway_owners(view, &workload);
            let permitted = owners.permitted_claims(view);
            claims.extend(
                permitted
                    .filter(|claim| !is_catch_all(&claim.name))
                    .cloned(),
            );
        }

        let ingress_hosts = claims.iter().map(|claim| claim.name.clone()).collect();
        let mut addresses = Vec::new();
        for entry in view.service_entries.values() {
            let claimant = Claimant::of(kinds::SERVICE_ENTRY, &entry.metadata);
            let services = view
                .registry
                .for_source(Origin::ServiceEntry, &claimant.source.key);
            let namespace = entry.namespace();
            if !services
                .iter()
                .any(|service| is_exported(&service.visibility, namespace))
            {
                continue;
            }

            for host in &entry.spec.hosts {
                let rank = claimant.rank(host, None, None);
                claims.push(Claim {
                    source: claimant.source.clone(),
                    name: host.to_ascii_lowercase(),
                    order: (rank, rank),
                    is_route: true,
                    reserves_subdomains: false,
                    gateway_namespace: None,
                    is_invited: false,
                    shares: claimant.shares.clone(),
                });
            }

            for address in &entry.spec.addresses {
                let rank = claimant.rank(address, None, None);
                addresses.extend(
                    address_range(address).map(|range| (rank, claimant.source.clone(), range)),
                );
            }
        }

        addresses.sort();
        let addresses = addresses.into_iter();
        let mut owners = MeshOwners {
            external: Owners::decide(&claims, vec![view.mesh.root_namespace.clone()]),
            ingress_hosts,
            entry_addresses: addresses
                .map(|(_, source, range)| (range, source))
                .collect(),
            capturing: BTreeMap::new(),
        };
        for key in view.service_entries.keys() {
            let service = view.registry.for_source(Origin::ServiceEntry, key).first();
            if let Some(found) = service.and_then(|service| owners.captured_by(view, service)) {
                owners.capturing.insert(key.clone(), found);
            }
        }
        owners
    }

    /// Returns the address or port through which a ServiceEntry would capture traffic that it does not own, if any.
    fn captured_by(&self, view: &View, entry: &Service) -> Option<(String, DenialReason)> {
        if entry.namespace == view.mesh.root_namespace {
            return None;
        }
        let by_endpoint =
            entry.is_headless() && !(entry.endpoints.is_empty() && entry.selector.is_empty());
        if entry.address() == ANY_ADDRESS && !by_endpoint {
            // Without an address, Host header or SNI to match on, the listener would capture every connection to the
            // port.
            let opaque = entry.ports.iter().find(|port| {
                matches!(port.protocol.treatment(), Treatment::Tcp | Treatment::Auto)
                    && !port.protocol.is_tls()
            });
            if let Some(port) = opaque {
                let subject = format!("TCP port {} without spec.addresses", port.number);
                return Some((subject, DenialReason::TooBroad));
            }
        }
        entry.addresses.iter().find_map(|address| {
            let reason = self.check_address(view, &entry.namespace, address).err()?;
            Some((format!("address {address}"), reason))
        })
    }

    fn check_address(
        &self,
        view: &View,
        namespace: &str,
        address: &str,
    ) -> Result<(), DenialReason> {
        let Some(range) = address_range(address) else {
            return Ok(());
        };
        for (host, services) in view.registry.all() {
            let kubernetes_services = services
                .iter()
                .filter(|service| service.origin == Origin::Kubernetes);
            let mut addresses = kubernetes_services.flat_map(|service| &service.addresses);
            if addresses.any(|address| {
                address_range(address).is_some_and(|address_cidr| address_cidr.overlaps(&range))
            }) {
                assignment(view, namespace, host)
                    .or_else(|| check_service_host(view, namespace, host))
                    .unwrap_or(Ok(()))?;
            }
        }

        if view
            .node_ranges
            .values()
            .flatten()
            .any(|node_range| node_range.overlaps(&range))
        {
            return Err(DenialReason::TooBroad);
        }

        let first = self
            .entry_addresses
            .iter()
            .find(|(entry_range, _)| entry_range.overlaps(&range));
        match first.filter(|(_, source)| source.key.namespace != namespace) {
            Some((_, source)) => Err(DenialReason::OwnedBy(source.clone())),
            None => Ok(()),
        }
    }
}

fn is_exported(visibility: &Visibility, namespace: &str) -> bool {
    match visibility {
        Visibility::Everywhere => true,
        Visibility::Nowhere => false,
        Visibility::In(all) => all.iter().any(|other| other != namespace),
    }
}

/// Checks the ownership of a host under `NAMESPACE.svc.cluster.local`. Returns `None` for any other host.
pub fn check_service_host(
    view: &View,
    namespace: &str,
    host: &str,
) -> Option<Result<(), DenialReason>> {
    let rest = host.trim_end_matches('.').strip_suffix(CLUSTER_DOMAIN)?;
    let mut labels = rest.strip_suffix(".svc.")?.rsplit('.');
    let owner = labels.next().filter(|label| !host::is_wildcard(label))?;
    if owner == namespace {
        return Some(Ok(()));
    }
    let key = ObjectKey::new(owner, labels.next().unwrap_or_default());
    Some(match view.service_owners.get(&key) {
        Some((_, shares)) if includes(shares, namespace) => Ok(()),
        Some((source, _)) => Err(DenialReason::OwnedBy(source.clone())),
        None => Err(DenialReason::Namespace(key.namespace.clone())),
    })
}

/// Expands a Service's short name, `web.shop` or `web.shop.svc`, to its fully qualified name.
fn expanded(view: &View, host: &str) -> Option<String> {
    if host.ends_with(".svc") {
        return Some(format!("{host}.{CLUSTER_DOMAIN}"));
    }
    let mut labels = host.rsplit('.');
    let key = ObjectKey::new(labels.next()?, labels.next()?);
    let is_service = view.service_owners.contains_key(&key);
    is_service.then(|| format!("{host}.svc.{CLUSTER_DOMAIN}"))
}

/// Checks whether host ownership allows `namespace` to define routes for `host` that apply to clients in other
/// namespaces.
fn check(view: &View, namespace: &str, host: &str) -> Result<(), DenialReason> {
    if namespace == view.mesh.root_namespace {
        return Ok(());
    }
    let host = host.trim_end_matches('.');
    let full = expanded(view, host);
    let host = full.as_deref().unwrap_or(host);
    let decided = assignment(view, namespace, host).filter(|_| !is_catch_all(host));
    if let Some(decided) = decided.or_else(|| check_service_host(view, namespace, host)) {
        return decided;
    }

    let owners = mesh_owners(view);
    if address_range(host).is_some() {
        return owners.check_address(view, namespace, host);
    }

    // A name without a dot resolves to a Service in each client's own namespace.
    let covers_services = host::matches(host, &format!("*.svc.{CLUSTER_DOMAIN}"));
    if !host.contains('.') || is_too_broad(host) || covers_services {
        return Err(DenialReason::TooBroad);
    }

    if host::is_wildcard(host) {
        for covered in owners
            .ingress_hosts
            .iter()
            .filter(|name| host::covers(host, name))
        {
            owners.external.check(namespace, covered)?;
        }
    }
    owners.external.check(namespace, host)
}

/// Returns true if a VirtualService in `namespace` applies to requests for `host` from a sidecar in namespace `client`.
pub fn may_route(view: &View, namespace: &str, client: &str, host: &str) -> bool {
    if !view.ownership.is_enforced || namespace == client || namespace == view.mesh.root_namespace {
        return true;
    }
    let mut services = view.registry.for_host(host).iter();
    let is_clients_entry = services
        .any(|service| service.origin == Origin::ServiceEntry && service.namespace == client);
    !is_clients_entry && check(view, namespace, &host.to_ascii_lowercase()).is_ok()
}

/// Returns true if a VirtualService for `host` in namespace `client` takes precedence over VirtualServices in other
/// namespaces, for clients in namespace `client`. This is the case if host ownership is enforced and `client` does not
/// own the host. The VirtualService then affects only its own namespace, so it can safely win regardless of its age.
pub fn prefers_own_route(view: &View, client: &str, host: &str) -> bool {
    view.ownership.is_enforced && check(view, client, host).is_err()
}

/// Returns true if an object in `namespace` may capture connections from namespace `client` to an address or CIDR.
pub fn may_capture(view: &View, namespace: &str, client: &str, address: &str) -> bool {
    !view.ownership.is_enforced
        || namespace == client
        || namespace == view.mesh.root_namespace
        || mesh_owners(view)
            .check_address(view, namespace, address)
            .is_ok()
}

/// Returns true if host ownership allows a proxy in namespace `client` to see a service that is exported to that
/// namespace.
pub fn is_visible(view: &View, service: &Service, client: &str, role: Role) -> bool {
    if !view.ownership.is_enforced
        || service.origin == Origin::Kubernetes
        || service.namespace == client
    {
        return true;
    }
    // The namespace must be allowed to use the host. For sidecars, the ServiceEntry also must not capture another
    // destination's addresses or ports. Other proxies skip that check, because only sidecars intercept connections by
    // address.
    check(view, &service.namespace, &service.host).is_ok()
        && (role != Role::Sidecar || !mesh_owners(view).capturing.contains_key(&service.source))
}

/// Returns the host ownership violations that affect sidecars: cases in which an exported VirtualService or
/// ServiceEntry uses a host, address or port that its namespace may not use.
pub fn violations(view: &View) -> BTreeSet<Violation> {
    let mut found = BTreeSet::new();
    let mut add = |offender: &Source, subject: String, reason: DenialReason| {
        found.insert(Violation {
            offender: offender.clone(),
            subject,
            reason,
            is_on_gateway: false,
        });
    };
    for (key, object) in &view.virtual_services {
        let spec = &object.spec;
        let export_to = match spec.export_to.is_empty() {
            true => &view.mesh.default_virtual_service_export_to,
            false => &spec.export_to,
        };
        let visibility = Visibility::read(export_to.iter().map(String::as_str), &key.namespace);
        let is_in_mesh =
            spec.gateways.is_empty() || spec.gateways.iter().any(|gateway| gateway == MESH_GATEWAY);
        if !is_in_mesh
            || !is_exported(&visibility, &key.namespace)
            || key.namespace == view.mesh.root_namespace
        {
            continue;
        }

        let source = Source::of(kinds::VIRTUAL_SERVICE, &object.metadata);
        let tls = || spec.tls.iter().flat_map(|tls| &tls.r#match);
        let hosts = spec
            .hosts
            .iter()
            .map(|host| host::resolve(host, &key.namespace));
        let server_names = tls().flat_map(|matched| &matched.sni_hosts);
        for host in hosts.chain(server_names.map(|name| name.to_ascii_lowercase())) {
            for reason in denial_reasons(view, &key.namespace, &host) {
                add(&source, format!("host {host}"), reason);
            }
        }

        let tcp = spec.tcp.iter().flat_map(|route| &route.r#match);
        let subnets = tcp.flat_map(|matched| &matched.destination_subnets);
        for subnet in subnets.chain(tls().flat_map(|matched| &matched.destination_subnets)) {
            if let Err(reason) = mesh_owners(view).check_address(view, &key.namespace, subnet) {
                add(&source, format!("address {subnet}"), reason);
            }
        }
    }

    for (key, object) in &view.service_entries {
        let source = Source::of(kinds::SERVICE_ENTRY, &object.metadata);
        let services = view.registry.for_source(Origin::ServiceEntry, key).iter();
        for service in services.filter(|service| is_exported(&service.visibility, &key.namespace)) {
            for reason in denial_reasons(view, &key.namespace, &service.host) {
                add(&source, format!("host {}", service.host), reason);
            }
            if let Some((subject, reason)) = mesh_owners(view).capturing.get(key) {
                add(&source, subject.clone(), reason.clone());
            }
        }
    }
    found
}

/// Returns the reasons why a namespace may not use a host. For a wildcard, includes the reasons for the hosts that it
/// covers.
fn denial_reasons(view: &View, namespace: &str, host: &str) -> Vec<DenialReason> {
    let mut found: Vec<DenialReason> = check(view, namespace, host).err().into_iter().collect();
    if host::is_wildcard(host) && !found.is_empty() {
        let covered = view
            .registry
            .all()
            .filter(|(name, _)| host::covers(host, name));
        let owned = covered.filter_map(|(name, _)| check(view, namespace, name).err());
        found.extend(owned.take(MAX_REPORTED_PER_WILDCARD));
    }
    found
}
