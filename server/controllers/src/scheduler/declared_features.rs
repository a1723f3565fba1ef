//! The `NodeDeclaredFeatures` plugin (KEP-5328): keeps a pod off the nodes that lack a feature that it needs.

use k8s_openapi::api::core::v1::{Node, PodSpec};

/// Returns the node feature that a pod needs, if any.
pub(super) fn required_by(spec: &PodSpec) -> Option<&'static str> {
    let init_containers = spec.init_containers.iter().flatten();
    let containers = spec.containers.iter().chain(init_containers);
    containers
        .flat_map(|container| container.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == "RestartAllContainers")
        .then_some("RestartAllContainersOnContainerExits")
}

/// Returns true if the node declares the feature, or declares none. Nodes of release 0.2.0 support
/// `RestartAllContainers` without declaring it.
pub(super) fn is_supported(feature: &str, node: &Node) -> bool {
    let status = node.status.as_ref();
    let declared = status
        .and_then(|status| status.declared_features.as_deref())
        .unwrap_or_default();
    declared.is_empty() || declared.iter().any(|name| name == feature)
}
