//! One port of a workload, with the Service ports and the Istio 1.4 authentication Policy that apply to it.

use std::collections::BTreeMap;

use trireme_model::istio::v1alpha1_security::{Policy, SINGLETON_NAME, Target};
use trireme_reconcile::ObjectKey;

use crate::service::{self, Port, Service, TargetPort};
use crate::view::{Pod, View, in_namespace};
use crate::workload::Workload;

/// One port of a workload.
#[derive(Clone, Copy)]
pub struct WorkloadPort<'a> {
    pub namespace: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    /// The workload's pod, used to resolve named target ports.
    pub pod: Option<&'a Pod>,
    pub port: u32,
}

impl<'a> WorkloadPort<'a> {
    pub fn of(view: &'a View, workload: &'a Workload, port: u32) -> WorkloadPort<'a> {
        let pod = view.pods.get(&workload.key()).map(|pod| pod.as_ref());
        WorkloadPort {
            namespace: &workload.namespace,
            labels: &workload.labels,
            pod,
            port,
        }
    }

    /// Returns the Service ports that target this workload port.
    pub fn services(self, view: &View) -> Vec<(&Service, &Port)> {
        let services = view
            .registry
            .services_selecting(self.namespace, self.labels)
            .into_iter();
        let all = services.flat_map(|service| {
            service
                .ports
                .iter()
                .map(move |port| (service.as_ref(), port))
        });
        let matching = all.filter(|(_, port)| match &port.target {
            TargetPort::Number(number) => *number == self.port,
            TargetPort::Name(name) => {
                self.pod.and_then(|pod| pod.ports.get(name)) == Some(&self.port)
            }
        });
        matching.collect()
    }

    /// Returns the effective authentication Policy. In order of preference, this is the oldest Policy that targets a
    /// Service on this port, the namespace-wide Policy, or the MeshPolicy. Policies are not merged.
    pub fn policy(self, view: &View) -> Option<&Policy> {
        let all = &view.authentication_policies;
        if all.is_empty() {
            return None;
        }
        let services = self.services(view);
        let targets_port = |target: &Target| {
            services
                .iter()
                .any(|(service, port)| target_matches(target, service, port))
        };
        let targeted = in_namespace(all, self.namespace)
            .filter(|policy| policy.spec.targets.iter().any(targets_port));
        let namespace_default = |namespace: &str| {
            all.get(&ObjectKey::new(namespace, SINGLETON_NAME))
                .map(|policy| policy.as_ref())
        };
        targeted
            .min_by_key(|&policy| policy.creation_order())
            .or_else(|| namespace_default(self.namespace))
            .or_else(|| namespace_default(""))
    }
}

/// Returns true if a Policy target selects this port of a Service in the Policy's namespace.
pub fn target_matches(target: &Target, service: &Service, port: &Port) -> bool {
    let mut ports = target.ports.iter();
    let has_port = target.ports.is_empty()
        || ports.any(|selector| {
            selector.number == port.number
                || (!selector.name.is_empty() && selector.name == port.name)
        });
    service.origin == service::Origin::Kubernetes && service.name == target.name && has_port
}
