//! Helpers for reading a pod spec: container classes, restart policies and the grace period.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use trireme_model::typed::Typed;

/// The role of a container in its pod: init container, sidecar, application container or ephemeral container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerClass {
    /// A regular init container, which runs to completion before the next one starts.
    Init,
    /// An init container with `restartPolicy: Always`, which runs alongside the others until the pod terminates.
    Sidecar,
    /// An application container.
    App,
    /// Added to a running pod for debugging; never restarted.
    Ephemeral,
}

/// A container from a pod spec, together with its role in the pod (init, sidecar, app or ephemeral).
#[derive(Clone, Debug, PartialEq)]
pub struct SpecContainer {
    /// The container's class.
    pub class: ContainerClass,
    /// The container's spec.
    pub container: Container,
}

/// Returns all of a pod's containers: init containers in order, then app containers, then ephemeral containers.
pub fn containers(pod: &Pod) -> Vec<SpecContainer> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for container in spec.init_containers.iter().flatten() {
        let class = match container.restart_policy.as_deref() {
            Some("Always") => ContainerClass::Sidecar,
            _ => ContainerClass::Init,
        };
        found.push(SpecContainer {
            class,
            container: container.clone(),
        });
    }

    for container in &spec.containers {
        found.push(SpecContainer {
            class: ContainerClass::App,
            container: container.clone(),
        });
    }

    for container in spec.ephemeral_containers.iter().flatten() {
        // Convert through JSON: `EphemeralContainer` and `Container` differ only in `targetContainerName`, which is not
        // needed here.
        let converted = serde_json::to_value(container)
            .ok()
            .and_then(|json| Container::read(json).ok());
        if let Some(container) = converted {
            found.push(SpecContainer {
                class: ContainerClass::Ephemeral,
                container,
            });
        }
    }
    found
}

/// Returns the `fieldPath` for an event about a container, such as `spec.containers{name}`.
pub fn field_path(pod: &Pod, name: &str) -> String {
    let list = match containers(pod).iter().find(|c| c.container.name == name) {
        Some(found) => match found.class {
            ContainerClass::Init | ContainerClass::Sidecar => "initContainers",
            ContainerClass::App => "containers",
            ContainerClass::Ephemeral => "ephemeralContainers",
        },
        None => "containers",
    };
    format!("spec.{list}{{{name}}}")
}

/// Returns the pod's restart policy.
pub(crate) fn restart_policy(spec: &PodSpec) -> &str {
    spec.restart_policy.as_deref().unwrap_or("Always")
}

/// Returns the action of the first `restartPolicyRules` entry that matches the exit code. All supported actions restart
/// the container, so any match means a restart.
pub(crate) fn matching_rule_action(container: &Container, exit_code: i32) -> Option<&str> {
    let mut rules = container.restart_policy_rules.iter().flatten();
    rules.find_map(|rule| {
        let codes = rule.exit_codes.as_ref()?;
        let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
        (listed == (codes.operator == "In")).then_some(rule.action.as_str())
    })
}

/// Returns true if the pod uses ResourceClaims (DRA).
pub(crate) fn has_claims(pod: &Pod) -> bool {
    let mut claims = pod
        .spec
        .iter()
        .flat_map(|spec| spec.resource_claims.iter().flatten());
    let mut status = pod.status.iter();
    claims.next().is_some() || status.any(|status| status.extended_resource_claim_status.is_some())
}

/// Returns true if a container that exited with this code is restarted.
pub(crate) fn should_restart(pod: &Pod, found: &SpecContainer, exit_code: i32) -> bool {
    let container = &found.container;
    match found.class {
        ContainerClass::Sidecar => return true,
        ContainerClass::Ephemeral => return false,
        ContainerClass::Init | ContainerClass::App => {}
    }
    if matching_rule_action(container, exit_code).is_some() {
        return true;
    }
    let policy = container
        .restart_policy
        .as_deref()
        .unwrap_or_else(|| pod.spec.as_ref().map_or("Always", restart_policy));
    match policy {
        "Never" => false,
        "OnFailure" => exit_code != 0,
        _ => found.class == ContainerClass::App || exit_code != 0,
    }
}

/// Formats a pod as `name_namespace(uid)`, as the kubelet does in messages.
pub(crate) fn pod_title(pod: &Pod) -> String {
    let empty = String::new();
    format!(
        "{}_{}({})",
        pod.metadata.name.as_ref().unwrap_or(&empty),
        pod.metadata.namespace.as_ref().unwrap_or(&empty),
        pod.metadata.uid.as_ref().unwrap_or(&empty)
    )
}

/// Returns the pod's termination grace period in seconds.
pub(crate) fn grace_s(pod: &Pod) -> u64 {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.termination_grace_period_seconds)
        .and_then(|seconds| u64::try_from(seconds).ok())
        .unwrap_or(30)
}
