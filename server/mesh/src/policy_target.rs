//! Selects the security and Telemetry policies that apply to a workload, by label selector or by target reference.

use std::collections::BTreeSet;

use trireme_model::istio::{Object, PolicyTargetReference, Targeted};
use trireme_reconcile::ObjectKey;

use crate::gateway::api::ManagedGateway;
use crate::service::{Origin, Port, Service};
use crate::view::{Typed, View, in_namespace, selects};
use crate::waypoint;
use crate::workload::{Role, Workload};
use crate::workload_port::WorkloadPort;

/// Returns the policies in `objects` whose selector or target references apply to `workload`. Only the Istio root
/// namespace and the workload's own namespace are searched.
pub fn targeting<'a, S: Default + Targeted>(
    view: &View,
    objects: &'a Typed<Object<S>>,
    workload: &Workload,
) -> Vec<&'a Object<S>> {
    let mut candidates: Vec<_> = in_namespace(objects, &view.mesh.root_namespace).collect();
    if workload.namespace != view.mesh.root_namespace {
        candidates.extend(in_namespace(objects, &workload.namespace));
    }
    candidates.retain(|policy| match policy.spec.targets().as_slice() {
        [] => policy
            .spec
            .labels()
            .is_none_or(|labels| selects(labels, &workload.labels)),
        targets => targets
            .iter()
            .filter(|target| target.kind == "Gateway")
            .any(|target| {
                let gateway =
                    ManagedGateway::lookup(view, &ObjectKey::new(policy.namespace(), &target.name));
                gateway.is_some_and(|gateway| gateway.is_run_by(view, workload))
            }),
    });
    candidates
}

/// The Services and waypoints through which clients reach one port of a workload. Istio enforces the policies that
/// target them in a waypoint proxy. Here the workload's own proxy does, so no client can bypass them.
#[derive(Default)]
pub struct Frontends<'a> {
    pub services: Vec<(&'a Service, &'a Port)>,
    pub waypoints: BTreeSet<ObjectKey>,
}

impl<'a> Frontends<'a> {
    pub fn of(view: &'a View, workload: &'a Workload, port: u32) -> Frontends<'a> {
        let mut services = WorkloadPort::of(view, workload, port).services(view);
        services.retain(|(service, _)| service.origin == Origin::Kubernetes);
        let mut waypoints = BTreeSet::new();
        // As in Istio, a gateway does not use the waypoint of its namespace.
        if workload.role != Role::Router {
            let used = services
                .iter()
                .filter_map(|(service, _)| waypoint::of_service(view, service));
            waypoints.extend(used.chain(waypoint::of_workload(view, workload)));
        }
        Frontends {
            services,
            waypoints,
        }
    }

    /// Returns a Service and its waypoint, or only the waypoint of a ServiceEntry.
    pub fn of_service(view: &View, service: &'a Service) -> Frontends<'a> {
        let ports = service.ports.iter();
        let ports = ports.filter(|_| service.origin == Origin::Kubernetes);
        Frontends {
            services: ports.map(|port| (service, port)).collect(),
            waypoints: waypoint::of_service(view, service).into_iter().collect(),
        }
    }

    /// Returns the policies in `objects` that target one of the Services or waypoints.
    pub fn policies<'o, S: Default + Targeted>(
        &self,
        view: &View,
        objects: &'o Typed<Object<S>>,
    ) -> Vec<&'o Object<S>> {
        let services = self.services.iter().map(|(service, _)| &service.namespace);
        let waypoints = self.waypoints.iter().map(|waypoint| &waypoint.namespace);
        let mut namespaces: BTreeSet<&String> = services.chain(waypoints).collect();
        namespaces.insert(&view.mesh.root_namespace);

        let candidates = namespaces
            .into_iter()
            .flat_map(|namespace| in_namespace(objects, namespace));
        let applies = |policy: &&Object<S>| {
            let targets = policy.spec.targets();
            targets
                .iter()
                .any(|target| self.contains(view, policy.namespace(), target))
        };
        candidates.filter(applies).collect()
    }

    fn contains(&self, view: &View, namespace: &str, target: &PolicyTargetReference) -> bool {
        let key = ObjectKey::new(namespace, &target.name);
        match target.kind.as_str() {
            "Service" => self
                .services
                .iter()
                .any(|(service, _)| service.source == key),
            "GatewayClass" => self.waypoints.iter().any(|waypoint| {
                namespace == view.mesh.root_namespace || namespace == waypoint.namespace
            }),
            _ => self.waypoints.contains(&key),
        }
    }
}
