//! Port conflicts between `LoadBalancer` Services. Services that do not get their own IP from an address pool all share
//! the node IPs, so each port can route to only one of them. In a conflict, the Service that already has ingress IPs
//! gets the port. If several or none of the conflicting Services have ingress IPs, the oldest Service gets the port.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use trireme_model::metallb;
use trireme_reconcile::ObjectKey;

use super::{has_other_class, ingress_ips, is_load_balancer, pool};
use crate::view::{Object, View};

/// The ports that a `LoadBalancer` Service needs on the shared node IPs. `has_addresses` is true if the Service is
/// already exposed on those IPs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PortClaim {
    ports: BTreeSet<(i32, String)>,
    has_addresses: bool,
}

/// Returns the ports that a `LoadBalancer` Service needs on the shared node IPs, or `None` if the Service does not use
/// the node IPs.
pub(super) fn claim(view: &View, service: &Service) -> Option<PortClaim> {
    let terminating = service.metadata.deletion_timestamp.is_some();
    if terminating
        || !is_load_balancer(service)
        || has_other_class(service)
        || pool::uses_pool(view, service)
    {
        return None;
    }
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    Some(PortClaim {
        ports: ports
            .map(|port| {
                let protocol = port.protocol.as_deref().unwrap_or("TCP");
                (port.port, protocol.to_owned())
            })
            .collect(),
        // A Service whose ingress IP is left over from a deleted pool does not count as exposed on the node IPs.
        has_addresses: !ingress_ips(service).is_empty()
            && metallb::allocated_ips_typed(service).is_empty(),
    })
}

/// Returns an error message if another Service takes precedence on one of this Service's ports.
pub(super) fn find_conflict(view: &View, service: &Service) -> Option<String> {
    let own_claim = claim(view, service)?;
    let rank = |claim: &PortClaim, service: &Service| {
        let created = service.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (
            !claim.has_addresses,
            created,
            ObjectKey::of(&service.metadata),
        )
    };
    let own_rank = rank(&own_claim, service);
    view.objects.services.iter().find_map(|(key, other)| {
        let claim = claim(view, other)?;
        let (port, protocol) = own_claim.ports.intersection(&claim.ports).next()?;
        (rank(&claim, other) < own_rank).then(|| {
            format!("port {port}/{protocol} on the nodes is already used by service {key}")
        })
    })
}

/// Returns true if a pod on the node has one of the Service's ports as a host port, other than on loopback.
pub(super) fn is_used_by_pod(view: &View, service: &Service, node: &str) -> bool {
    let mut used = view
        .usage_of(node)
        .into_iter()
        .flat_map(|usage| usage.host_ports.keys());
    used.any(|(protocol, address, number)| {
        let mut ports = service
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten());
        !address
            .parse()
            .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
            && ports.any(|port| {
                port.port == *number && port.protocol.as_deref().unwrap_or("TCP") == protocol
            })
    })
}

/// Returns true if a pod with host ports may have started or stopped occupying them.
pub(super) fn host_ports_changed(before: Option<&Object>, after: Option<&Object>) -> bool {
    let occupation = |object: Option<&Object>| {
        let pod = object?.pod()?;
        let spec = pod.spec.as_deref()?;
        let containers = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten());
        let has_host_port = containers
            .flat_map(|container| container.ports.iter().flatten())
            .any(|port| port.host_port > Some(0));
        has_host_port.then(|| {
            (
                pod.node_name.is_some(),
                pod.shared_status().and_then(|status| status.phase.clone()),
            )
        })
    };
    occupation(before) != occupation(after)
}
