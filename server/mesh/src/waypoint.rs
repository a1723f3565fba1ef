//! Istio's waypoints, as names that policies can target. A waypoint has no proxy and needs no Gateway object.

use trireme_reconcile::ObjectKey;

use crate::service::Service;
use crate::view::View;
use crate::waypoint_label::named_in;
use crate::workload::Workload;

/// The label of a waypoint's Gateway that says whether it serves traffic to Services, to pod addresses or to both.
const TRAFFIC_LABEL: &str = "istio.io/waypoint-for";
/// The name with which a Service or pod opts out of its namespace's waypoint.
const NONE: &str = "none";

fn of_namespace(view: &View, namespace: &str) -> Option<ObjectKey> {
    named_in(view.namespaces.get(namespace)?, namespace)
}

/// Returns the waypoint for the traffic to a Service.
pub fn of_service(view: &View, service: &Service) -> Option<ObjectKey> {
    let named = service
        .waypoint
        .clone()
        .or_else(|| of_namespace(view, &service.namespace));
    named.filter(|waypoint| waypoint.name != NONE)
}

/// Returns the waypoint for the traffic to all ports of a pod.
pub fn of_workload(view: &View, workload: &Workload) -> Option<ObjectKey> {
    let serves_workloads = |waypoint: &ObjectKey| {
        let gateway = view.api.gateways.get(waypoint);
        let traffic =
            gateway.and_then(|gateway| gateway.metadata.labels.as_ref()?.get(TRAFFIC_LABEL));
        traffic.is_some_and(|traffic| traffic == "workload" || traffic == "all")
    };
    let named = named_in(&workload.labels, &workload.namespace)
        .or_else(|| of_namespace(view, &workload.namespace).filter(serves_workloads));
    named.filter(|waypoint| waypoint.name != NONE)
}

/// Returns true if the labels of a namespace, Service or pod name the waypoint.
pub fn is_used(view: &View, waypoint: &ObjectKey) -> bool {
    let is_named = |named: Option<ObjectKey>| named.as_ref() == Some(waypoint);
    let mut services = view.registry.all().flat_map(|(_, services)| services);
    view.namespaces
        .keys()
        .any(|name| is_named(of_namespace(view, name)))
        || services.any(|service| service.waypoint.as_ref() == Some(waypoint))
        || view
            .pods
            .values()
            .any(|pod| is_named(named_in(&pod.labels, &pod.key.namespace)))
}
