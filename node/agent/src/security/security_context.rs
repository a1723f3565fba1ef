//! Security context: a container's user and groups, seccomp profile and PID namespace.

use crate::host::kubelet_dir;
use k8s_openapi::api::core::v1::{Container, Pod, PodSecurityContext, SecurityContext};
use std::path::{Path, PathBuf};
use trireme_container::{ContainerState, PidNamespace, Runtime, Seccomp, User};
use trireme_image::Image;
use trireme_node_lifecycle::StartFailure;

pub(crate) struct Identity {
    pub user: User,
    pub home: Option<String>,
}

/// Resolves the user and groups that the container runs as, and enforces `runAsNonRoot`.
pub(crate) fn identity(
    pod: &Pod,
    container: &Container,
    image: &Image,
    pod_context: &PodSecurityContext,
    context: &SecurityContext,
) -> Result<Identity, StartFailure> {
    let config = |text: String| StartFailure::Config(text);
    let container_ref = format!(
        "(pod: \"{}_{}({})\", container: {})",
        pod.metadata.name.as_deref().unwrap_or_default(),
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.uid.as_deref().unwrap_or_default(),
        container.name
    );
    let requested = context.run_as_user.or(pod_context.run_as_user);
    let non_root = context.run_as_non_root.or(pod_context.run_as_non_root) == Some(true);
    let text = match requested {
        Some(uid) => uid.to_string(),
        None => image.config.user.clone(),
    };
    let resolved =
        trireme_image::resolve_user(&image.layers, &text).map_err(StartFailure::create)?;
    if non_root {
        if requested == Some(0) {
            return Err(config(format!(
                "container's runAsUser breaks non-root policy {container_ref}"
            )));
        }
        if requested.is_none() {
            let name = text.split(':').next().unwrap_or_default();
            if !name.is_empty() && name.parse::<u32>().is_err() {
                return Err(config(format!(
                    "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root {container_ref}"
                )));
            }
            if resolved.uid == 0 {
                return Err(config(format!(
                    "container has runAsNonRoot and image will run as root {container_ref}"
                )));
            }
        }
    }

    let group = context.run_as_group.or(pod_context.run_as_group);
    let gid = group
        .and_then(|gid| u32::try_from(gid).ok())
        .unwrap_or(resolved.gid);

    Ok(Identity {
        user: User {
            uid: resolved.uid,
            gid,
            supplemental_gids: supplemental_groups(gid, &resolved.supplemental_gids, pod_context),
        },
        home: resolved.home,
    })
}

/// Returns the supplementary groups of a container whose primary group is `gid`. The `supplementalGroupsPolicy` `Strict`
/// omits the groups that the image defines for the user.
fn supplemental_groups(
    gid: u32,
    image_groups: &[u32],
    pod_context: &PodSecurityContext,
) -> Vec<u32> {
    let strict = pod_context.supplemental_groups_policy.as_deref() == Some("Strict");

    // Add the primary group to the supplementary groups. Otherwise, a process could drop its primary group by running a
    // setgid binary, and then access files whose permissions deny access to that group.
    let mut groups = vec![gid];
    if !strict {
        groups.extend(image_groups.iter().filter(|group| **group != gid));
    }

    let more = pod_context
        .supplemental_groups
        .iter()
        .flatten()
        .chain(pod_context.fs_group.iter());
    for gid in more.filter_map(|gid| u32::try_from(*gid).ok()) {
        if !groups.contains(&gid) {
            groups.push(gid);
        }
    }
    groups
}

/// Returns a container's seccomp profile. The container's setting takes precedence over the pod's. The container is
/// unconfined if it is privileged or if neither sets a profile.
pub(crate) fn seccomp(
    data: &Path,
    pod: &PodSecurityContext,
    container_context: &SecurityContext,
) -> Seccomp {
    let profile = container_context
        .seccomp_profile
        .as_ref()
        .or(pod.seccomp_profile.as_ref());
    match profile {
        _ if container_context.privileged == Some(true) => Seccomp::Unconfined,
        Some(profile) if profile.type_ == "RuntimeDefault" => Seccomp::RuntimeDefault,
        Some(profile) if profile.type_ == "Localhost" => {
            let name = profile.localhost_profile.as_deref().unwrap_or_default();
            Seccomp::Localhost(kubelet_dir::seccomp_profile(data, name))
        }
        _ => Seccomp::Unconfined,
    }
}

/// Returns the PID namespace of an ephemeral container's `targetContainerName`, or `None` if there is no target.
pub(crate) fn target_pid_namespace(
    runtime: &Runtime,
    pod: &Pod,
    container: &Container,
) -> Result<Option<PidNamespace>, StartFailure> {
    let ephemeral = pod
        .spec
        .iter()
        .flat_map(|spec| spec.ephemeral_containers.iter().flatten())
        .find(|one| one.name == container.name);
    let Some(target) = ephemeral
        .and_then(|one| one.target_container_name.as_deref())
        .filter(|name| !name.is_empty())
    else {
        return Ok(None);
    };

    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let all = runtime.list().map_err(StartFailure::create)?;
    let process = all.into_iter().find_map(|status| {
        let label = |name: &str| status.spec.labels.get(name).map(String::as_str);
        let is_target = label("io.kubernetes.pod.uid") == Some(uid)
            && label("io.kubernetes.container.name") == Some(target);
        match status.state {
            ContainerState::Running { pid, .. } if is_target => Some(pid),
            _ => None,
        }
    });
    match process {
        Some(pid) => Ok(Some(PidNamespace::Shared(PathBuf::from(format!(
            "/proc/{pid}/ns/pid"
        ))))),
        None => Err(StartFailure::Config(format!(
            "unable to find target container {target}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn container_profile_overrides_pod_and_privileged_is_unconfined() {
        let pod: PodSecurityContext =
            serde_json::from_value(json!({"seccompProfile": {"type": "RuntimeDefault"}})).unwrap();
        let of = |container_context: serde_json::Value| {
            seccomp(
                Path::new("/data"),
                &pod,
                &serde_json::from_value(container_context).unwrap(),
            )
        };
        assert_eq!(of(json!({})), Seccomp::RuntimeDefault);
        assert_eq!(of(json!({"privileged": true})), Seccomp::Unconfined);
        assert_eq!(
            of(json!({"seccompProfile": {"type": "Unconfined"}})),
            Seccomp::Unconfined
        );
        assert_eq!(
            of(json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"}})),
            Seccomp::Localhost("/var/lib/kubelet/seccomp/a/b.json".into())
        );
        assert_eq!(
            seccomp(
                Path::new("/data"),
                &PodSecurityContext::default(),
                &SecurityContext::default()
            ),
            Seccomp::Unconfined
        );
    }

    #[test]
    fn strict_policy_omits_the_groups_of_the_image() {
        let groups = |policy: &str| {
            let context = json!({"supplementalGroupsPolicy": policy, "supplementalGroups": [30], "fsGroup": 40});
            let context: PodSecurityContext = serde_json::from_value(context).unwrap();
            supplemental_groups(10, &[10, 20], &context)
        };
        assert_eq!(groups("Merge"), [10, 20, 30, 40]);
        assert_eq!(groups("Strict"), [10, 30, 40]);
    }
}
