//! Pods whose users are not the host's.

use std::path::Path;

use crate::error::ContainerError;
use crate::runtime::Runtime;
use crate::sandbox::SandboxSpec;

/// The first Linux that shows every file system which pods' volumes lie on with other owners, those in memory too.
const LINUX_MIN: (u32, u32) = (6, 3);

/// Whether pods can have users of their own here.
pub fn can_have_users() -> bool {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let most = read("/proc/sys/user/max_user_namespaces");
    is_recent(&read("/proc/sys/kernel/osrelease"))
        && most.trim().parse().is_ok_and(|it: u64| it > 0)
}

fn is_recent(release: &str) -> bool {
    let numbers = release.split(['.', '-']);
    let mut numbers = numbers.map(|part| part.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= LINUX_MIN
}

impl Runtime {
    /// Makes a user namespace, and those of a pod that belong to it, and keeps them in its directory by their kinds' names.
    /// Only a process with one thread can enter a user namespace, so a helper does.
    pub(crate) fn make_owned_namespaces(
        &self,
        spec: &SandboxSpec,
        directory: &Path,
    ) -> Result<(), ContainerError> {
        let failed = |e: &dyn std::fmt::Display| {
            ContainerError::create(format!("cannot create the pod's user namespace: {e}"))
        };
        if !can_have_users() {
            let why = "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
            return Err(ContainerError::create(why));
        }
        let order = serde_json::to_string(spec).map_err(|e| failed(&e))?;
        let directory = directory.display().to_string();
        let reply = self.run_helper(&["namespaces".to_string(), directory, order]);
        let reply = reply.map_err(|e| failed(&e))?;
        let reply = reply.ok_or_else(|| failed(&"the helper ended without an answer"))?;
        serde_json::from_slice::<Result<(), ContainerError>>(&reply).map_err(|e| failed(&e))?
    }
}

#[cfg(test)]
mod tests {
    use super::is_recent;

    #[test]
    fn older_kernels_cannot_show_other_owners() {
        for (release, recent) in [
            ("6.3.0-generic\n", true),
            ("6.18\n", true),
            ("7.0.1\n", true),
            ("6.2.16\n", false),
            ("5.15.0-100\n", false),
            ("", false),
        ] {
            assert_eq!(is_recent(release), recent, "{release:?}");
        }
    }
}
