//! Sysctl admission: a pod may set the safe, namespaced sysctls, plus the sysctls that the node's administrator allows.

use k8s_openapi::api::core::v1::Pod;

use crate::runtime::Outcome;

/// The kubelet's list of safe sysctls.
const SAFE: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Namespace {
    Ipc,
    Net,
}

/// Returns the kernel namespace of a sysctl, or `None` if it is host-wide.
fn namespace(name: &str) -> Option<Namespace> {
    let ipc = ["kernel.shm", "kernel.msg", "fs.mqueue."];
    if name.starts_with("net.") {
        Some(Namespace::Net)
    } else if name == "kernel.sem" || ipc.iter().any(|prefix| name.starts_with(prefix)) {
        Some(Namespace::Ipc)
    } else {
        None
    }
}

/// Converts a sysctl name to the dot-separated form. The input may use dots or slashes as separators. The first dot or
/// slash in the name determines which of the two characters is the separator.
fn normalized(name: &str) -> String {
    let swap = |character| match character {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    match name.find(['.', '/']) {
        Some(first) if name[first..].starts_with('/') => name.chars().map(swap).collect(),
        _ => name.to_owned(),
    }
}

/// A sysctl is not namespaced, so it cannot be allowed for pods.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "sysctl {0:?} is not namespaced; only kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.* and net.* can be \
     allowed"
)]
pub struct NotNamespaced(String);

/// Validates one entry of the node administrator's allowlist of sysctls. An entry is a sysctl name, or a prefix
/// followed by `*`.
///
/// # Errors
/// Fails if the entry could match a sysctl that is not namespaced.
pub fn validate_pattern(pattern: &str) -> Result<(), NotNamespaced> {
    let name = normalized(pattern.trim_end_matches('*'));
    match namespace(&name) {
        Some(_) => Ok(()),
        None => Err(NotNamespaced(pattern.to_owned())),
    }
}

/// Checks that each of a pod's sysctls is either in the kubelet's safe set or matches one of the node administrator's
/// `allowed` patterns.
///
/// # Errors
/// Otherwise, returns the phase, reason and message with which the pod is rejected.
pub fn admit(pod: &Pod, allowed: &[String]) -> Result<(), Outcome> {
    let spec = pod.spec.iter();
    let context = spec.clone().flat_map(|spec| &spec.security_context);
    let (host_network, host_ipc) = spec.fold((false, false), |_, spec| {
        (spec.host_network == Some(true), spec.host_ipc == Some(true))
    });
    for sysctl in context.flat_map(|context| context.sysctls.iter().flatten()) {
        let name = normalized(&sysctl.name);
        let is_allowed = SAFE.contains(&name.as_str())
            || allowed
                .iter()
                .any(|pattern| match pattern.strip_suffix('*') {
                    Some(prefix) => name.starts_with(&normalized(prefix)),
                    None => name == normalized(pattern),
                });
        let cause = match namespace(&name).filter(|_| is_allowed) {
            None => "not allowlisted",
            Some(Namespace::Net) if host_network => "not allowed with host net enabled",
            Some(Namespace::Ipc) if host_ipc => "not allowed with host ipc enabled",
            Some(_) => continue,
        };
        return Err(Outcome {
            phase: "Failed".to_owned(),
            reason: "SysctlForbidden".to_owned(),
            message: format!("Pod was rejected: forbidden sysctl: {name:?} {cause}"),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn admission(name: &str, host: bool, allowed: &[&str]) -> Result<(), Outcome> {
        let pod = serde_json::from_value(json!({"spec": {
            "hostNetwork": host,
            "hostIPC": host,
            "containers": [],
            "securityContext": {"sysctls": [{"name": name, "value": "1"}]},
        }}));
        let allowed: Vec<String> = allowed.iter().map(|text| (*text).to_owned()).collect();
        admit(&pod.unwrap(), &allowed)
    }

    #[test]
    fn admits_only_safe_and_allowlisted_sysctls() {
        assert_eq!(admission("net.ipv4.tcp_syncookies", false, &[]), Ok(()));
        assert_eq!(admission("net/ipv4/tcp_syncookies", false, &[]), Ok(()));
        assert_eq!(admission("kernel.msgmax", false, &["kernel.msg*"]), Ok(()));
        assert_eq!(admission("kernel.sem", false, &["kernel.sem"]), Ok(()));
        assert_eq!(
            admission("kernel.msgmax", false, &[]).unwrap_err().message,
            "Pod was rejected: forbidden sysctl: \"kernel.msgmax\" not allowlisted"
        );
        // Host-wide and malformed sysctl names are rejected regardless of the allowlist. The node must check this
        // itself, because a pod may have been stored before the API server validated sysctl names.
        for name in [
            "vm.swappiness",
            "kernel.panic",
            "/etc/passwd",
            "kernel/../x",
        ] {
            assert!(
                admission(name, false, &["*", "vm.*", "kernel.*"]).is_err(),
                "{name}"
            );
        }
        assert!(admission("net.ipv4.tcp_syncookies", true, &[]).is_err());
        assert!(admission("kernel.shm_rmid_forced", true, &[]).is_err());
    }

    #[test]
    fn only_namespaced_sysctls_can_be_allowlisted() {
        for pattern in ["kernel.shm*", "net.core.somaxconn", "net.*", "fs.mqueue.*"] {
            assert_eq!(validate_pattern(pattern), Ok(()), "{pattern}");
        }
        for pattern in ["*", "kernel.*", "vm.swappiness", "kernel.panic", ""] {
            assert!(validate_pattern(pattern).is_err(), "{pattern}");
        }
    }
}
