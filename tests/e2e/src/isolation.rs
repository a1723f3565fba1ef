//! Runs tests in private network and mount namespaces, so that their addresses, interfaces and namespace names cannot
//! collide with other clusters on the host. Cgroups are not isolated: two clusters with the same ID would share them.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

/// Runs `work` on a thread in private network and mount namespaces. Processes that `work` starts inherit these
/// namespaces.
pub fn in_private_network<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let inside = || {
        enter_namespaces()
            .context("failed to create a private network namespace (requires root)")?;
        work()
    };
    std::thread::scope(|scope| match scope.spawn(inside).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

fn enter_namespaces() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    // Mount a new `/run`, so that the test does not share Trireme's cluster records and the named network namespaces
    // with the host. Also mount a new `/sys`. A sysfs mount shows the interfaces of the network namespace in which it
    // was created, so the inherited mount would show the host's interfaces.
    let fresh = |kind: &str, target: &str| {
        let mounted = mount(Some(kind), target, Some(kind), MsFlags::empty(), none);
        mounted.with_context(|| format!("failed to mount {target}"))
    };
    let bind = |from: &str, to: &str| {
        let mounted = mount(
            Some(from),
            to,
            none,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            none,
        );
        mounted.with_context(|| format!("failed to mount {from} at {to}"))
    };
    const CGROUP_ROOT: &str = "/sys/fs/cgroup";
    fresh("tmpfs", "/run")?;
    std::fs::create_dir("/run/groups")?;
    bind(CGROUP_ROOT, "/run/groups")?;
    fresh("sysfs", "/sys")?;
    bind("/run/groups", CGROUP_ROOT)?;

    let up = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status()?;
    ensure!(up.success(), "ip link set lo up failed: {up}");
    Ok(())
}
