//! Private network and mount namespaces, for benchmarks that would otherwise change the host.

use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Context as _, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

/// The only address of the network namespace that is not a loopback address.
pub const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);

/// Moves this process into new network and mount namespaces. The network namespace has no uplink. The kernel removes
/// both namespaces when their last process exits.
///
/// Must be called before any other thread starts, because existing threads would stay in the original namespaces.
pub fn enter(benchmark: &str) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "network namespaces require root; run `sudo bench {benchmark}`"
    );
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)
        .context("failed to create a network namespace")?;
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )
    .context("failed to make mounts private")?;

    ip(&["link", "set", "lo", "up"])?;
    ip(&["address", "add", &format!("{HOST_ADDRESS}/32"), "dev", "lo"])
}

/// Runs the `ip` command.
pub fn ip(arguments: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("ip").args(arguments).status().context("ip")?;
    ensure!(
        status.success(),
        "ip {} failed: {status}",
        arguments.join(" ")
    );
    Ok(())
}
