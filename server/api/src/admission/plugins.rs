//! The built-in admission plugins, and the order in which they run.

mod ambient;
mod certificate;
mod chaos;
mod claim_status_authorization;
mod crd;
mod dra;
mod host_ownership;
pub(crate) mod import;
mod ingress_class;
mod ingress_class_history;
mod ingress_warnings;
mod istio_warnings;
mod limit_ranger;
mod metallb;
pub(crate) mod namespace_lifecycle;
mod node_declared_features;
mod node_restriction;
mod pod_resize;
mod pod_security;
mod priority;
pub(crate) mod rbac_escalation;
mod resource_quota;
mod runtime_class;
pub(crate) mod service;
mod service_account;
mod service_warnings;
pub(crate) mod sidecar_injection;
mod storage;
pub(crate) mod token_volume;
mod toleration;
mod topology_labels;
mod validation;

use super::{BuiltinPlugin, dynamic};

/// The built-in mutating admission plugins, in execution order. If the object is identical to the stored object after
/// mutation, the request is a no-op and the validating plugins are skipped.
pub(super) const MUTATING: &[&dyn BuiltinPlugin] = &[
    &namespace_lifecycle::NamespaceLifecycle,
    &crd::CrdLifecycle,
    // In Istio, sidecar injection is a webhook and runs after the built-in plugins. In Trireme, injection runs early,
    // so that the later plugins give the proxy container the same defaults as other containers.
    &sidecar_injection::SidecarInjection,
    &ambient::Ambient,
    &chaos::PodFaults,
    &limit_ranger::Defaults,
    &service_account::ServiceAccount,
    &node_restriction::NodeRestriction,
    &priority::Priority,
    &toleration::DefaultTolerationSeconds,
    &storage::DefaultStorageClass,
    &storage::StorageObjectInUseProtection,
    &runtime_class::RuntimeClass,
    &topology_labels::PodTopologyLabels,
    &certificate::CertificateRequests,
    &ingress_class::DefaultIngressClass,
    &host_ownership::HostClaims,
    &istio_warnings::Warnings,
    &ingress_warnings::Warnings,
    &service_warnings::Warnings,
    &resource_quota::Recount,
    &dynamic::TypeChecking,
    // Mutating admission policies and webhooks run after this list, followed by any mutating `ExternalPlugin`s that the
    // server was configured with.
];

/// The validating plugins. They see the object as it will be stored and do not change it. The exception is the first
/// plugin, `ServiceAllocator`, which sets the allocated Service IPs and node ports.
pub(super) const VALIDATING: &[&dyn BuiltinPlugin] = &[
    &service::ServiceAllocator,
    &validation::Validation,
    &chaos::Experiments,
    &metallb::LoadBalancerConfiguration,
    &claim_status_authorization::ClaimStatusAuthorization,
    &dra::DeviceAllocation,
    &pod_security::PodSecurity,
    &rbac_escalation::Escalation,
    &limit_ranger::Limits,
    &priority::PriorityClasses,
    &storage::PersistentVolumeClaimResize,
    &certificate::CertificateApproval,
    &certificate::CertificateSigning,
    &certificate::CertificateSubjectRestriction,
    &host_ownership::Settings,
    &ingress_class_history::FormerIngressClasses,
    &node_declared_features::NodeDeclaredFeatureValidator,
    &pod_resize::PodResizeValidator,
    &resource_quota::ResourceQuota,
    // Validating admission policies and webhooks run after this list, followed by any validating `ExternalPlugin`s that
    // the server was configured with.
];

#[cfg(test)]
mod tests {
    use super::*;

    /// The plugins shared with kube-apiserver, in the order of its `AllOrderedPlugins`.
    const KUBERNETES: [&str; 10] = [
        "NamespaceLifecycle",
        "LimitRanger",
        "ServiceAccount",
        "NodeRestriction",
        "Priority",
        "DefaultTolerationSeconds",
        "DefaultStorageClass",
        "StorageObjectInUseProtection",
        "PersistentVolumeClaimResize",
        "ResourceQuota",
    ];

    #[test]
    fn plugins_run_in_kubernetes_order() {
        let mut missing = KUBERNETES.to_vec();
        for list in [MUTATING, VALIDATING] {
            let names: Vec<&str> = list.iter().map(|plugin| plugin.name()).collect();
            let position = |name: &&str| KUBERNETES.iter().position(|known| known == name);
            let positions: Vec<usize> = names.iter().filter_map(position).collect();
            assert!(positions.is_sorted(), "{names:?}");
            missing.retain(|name| !names.contains(name));
        }
        assert_eq!(missing, [""; 0]);
    }
}
