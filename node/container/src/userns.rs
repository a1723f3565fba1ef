//! User namespaces for pods with `hostUsers: false`.

use std::path::Path;

use crate::error::ContainerError;
use crate::runtime::Runtime;
use crate::sandbox::SandboxSpec;

/// The first Linux version that supports ID-mapped mounts on all file systems that volumes use, including tmpfs.
const MIN_KERNEL_VERSION: (u32, u32) = (6, 3);

/// Returns true if this host supports user namespaces for pods.
pub fn supports_user_namespaces() -> bool {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let max_namespaces = read("/proc/sys/user/max_user_namespaces");
    is_supported_kernel(&read("/proc/sys/kernel/osrelease"))
        && max_namespaces
            .trim()
            .parse()
            .is_ok_and(|count: u64| count > 0)
}

fn is_supported_kernel(release: &str) -> bool {
    let numbers = release.split(['.', '-']);
    let mut numbers = numbers.map(|part| part.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= MIN_KERNEL_VERSION
}

impl Runtime {
    /// Creates a user namespace and the other pod namespaces, which the user namespace owns. Each namespace is pinned
    /// with a bind mount in `directory`, on a file named after the namespace type. A helper process does the work,
    /// because only a single-threaded process can enter a user namespace.
    pub(crate) fn create_userns_namespaces(
        &self,
        spec: &SandboxSpec,
        directory: &Path,
    ) -> Result<(), ContainerError> {
        let failed = |e: &dyn std::fmt::Display| {
            ContainerError::create(format!("failed to create the pod's user namespace: {e}"))
        };
        if !supports_user_namespaces() {
            let message =
                "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
            return Err(ContainerError::create(message));
        }
        let spec_json = serde_json::to_string(spec).map_err(|e| failed(&e))?;
        let directory = directory.display().to_string();
        let reply = self.run_helper(&["namespaces".to_string(), directory, spec_json]);
        let reply = reply.map_err(|e| failed(&e))?;
        let reply = reply
            .ok_or_else(|| failed(&"the user namespace helper process exited without replying"))?;
        serde_json::from_slice::<Result<(), ContainerError>>(&reply).map_err(|e| failed(&e))?
    }
}

#[cfg(test)]
mod tests {
    use super::is_supported_kernel;

    #[test]
    fn user_namespaces_require_linux_6_3() {
        for (release, recent) in [
            ("6.3.0-generic\n", true),
            ("6.18\n", true),
            ("7.0.1\n", true),
            ("6.2.16\n", false),
            ("5.15.0-100\n", false),
            ("", false),
        ] {
            assert_eq!(is_supported_kernel(release), recent, "{release:?}");
        }
    }
}
