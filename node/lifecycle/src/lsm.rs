//! Linux security modules (AppArmor and SELinux). A pod whose AppArmor profile cannot be enforced is rejected instead
//! of silently running unconfined.

pub mod labels;

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod};

use crate::runtime::Outcome;

/// Prefix of the deprecated annotation that sets a container's AppArmor profile.
const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The security modules that are enabled in the host's kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Modules {
    pub app_armor: bool,
    pub selinux: bool,
}

/// The AppArmor profile of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Profile {
    /// No profile is specified. The runtime default applies if the node has AppArmor.
    Unspecified,
    Unconfined,
    /// The runtime default profile.
    Default,
    /// A `Localhost` profile that is loaded on the node.
    Named(String),
}

/// Returns the container's AppArmor profile, taken from the container's security context, the pod's security context,
/// or the deprecated annotation.
pub fn app_armor(pod: &Pod, container: &Container) -> Profile {
    let read = |profile: &AppArmorProfile| match profile.type_.as_str() {
        "RuntimeDefault" => Profile::Default,
        "Localhost" => Profile::Named(profile.localhost_profile.clone().unwrap_or_default()),
        _ => Profile::Unconfined,
    };
    let container_context = container.security_context.as_ref();
    let pod_context = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.security_context.as_ref());
    let field = container_context
        .and_then(|context| context.app_armor_profile.as_ref())
        .or(pod_context.and_then(|context| context.app_armor_profile.as_ref()));
    if let Some(profile) = field {
        return read(profile);
    }
    let annotations = pod.metadata.annotations.as_ref();
    let annotation =
        annotations.and_then(|all| all.get(&format!("{ANNOTATION}{}", container.name)));
    match annotation.map(String::as_str) {
        Some("runtime/default") => Profile::Default,
        Some(text) => match text.strip_prefix("localhost/") {
            Some(name) => Profile::Named(name.to_owned()),
            None => Profile::Unconfined,
        },
        None => Profile::Unspecified,
    }
}

/// Checks that the node can enforce the pod's AppArmor profiles.
///
/// # Errors
/// If it cannot, returns the phase, reason and message with which the pod is rejected.
pub fn admit(pod: &Pod, host: Modules) -> Result<(), Outcome> {
    let reject = |reason: &str, message: &str| {
        Err(Outcome {
            phase: "Failed".to_owned(),
            reason: reason.to_owned(),
            message: format!("Pod was rejected: {message}"),
        })
    };
    let Some(spec) = &pod.spec else {
        return Ok(());
    };
    let containers = || {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    };
    let needs_profile = |container| {
        matches!(
            app_armor(pod, container),
            Profile::Default | Profile::Named(_)
        )
    };
    if !host.app_armor && containers().any(needs_profile) {
        let explanation = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        return reject("AppArmor", explanation);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn admission(context: Value, host: Modules) -> Result<(), Outcome> {
        let pod = json!({"spec": {"containers": [{"name": "a", "securityContext": context}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        admit(&pod, host)
    }

    #[test]
    fn rejects_profile_that_cannot_be_enforced() {
        let none = Modules::default();
        let both = Modules {
            app_armor: true,
            selinux: true,
        };
        let profile =
            |kind: &str| json!({"appArmorProfile": {"type": kind, "localhostProfile": "p"}});
        for host in [none, both] {
            assert_eq!(admission(json!({}), host), Ok(()));
            assert_eq!(admission(profile("Unconfined"), host), Ok(()));
            let default = admission(profile("RuntimeDefault"), host);
            assert_eq!(default.is_ok(), host.app_armor);
        }
        assert_eq!(admission(profile("Localhost"), both), Ok(()));
        assert_eq!(
            admission(profile("Localhost"), none).unwrap_err().reason,
            "AppArmor"
        );
        // As in Kubernetes, `seLinuxOptions` is ignored on a host without SELinux.
        let label = json!({"seLinuxOptions": {"level": "s0:c1"}});
        assert_eq!(admission(label.clone(), none), Ok(()));
        assert_eq!(admission(label, both), Ok(()));
    }

    #[test]
    fn profile_precedence_is_container_pod_annotation() {
        let read = |pod: Value| {
            let pod: Pod = serde_json::from_value(pod).unwrap();
            app_armor(&pod, &pod.spec.as_ref().unwrap().containers[0])
        };
        let mut pod = json!({
            "metadata": {"annotations": {"container.apparmor.security.beta.kubernetes.io/a": "localhost/old"}},
            "spec": {"containers": [{"name": "a"}]}});
        let silent = json!({"spec": pod["spec"]});
        assert_eq!(read(silent), Profile::Unspecified);
        assert_eq!(read(pod.clone()), Profile::Named("old".to_owned()));
        pod["spec"]["securityContext"] = json!({"appArmorProfile": {"type": "RuntimeDefault"}});
        assert_eq!(read(pod.clone()), Profile::Default);
        pod["spec"]["containers"][0]["securityContext"] =
            json!({"appArmorProfile": {"type": "Unconfined"}});
        assert_eq!(read(pod), Profile::Unconfined);
    }
}
