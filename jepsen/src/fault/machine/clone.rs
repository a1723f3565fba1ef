//! The clone of a running server: a copy of its disk boots on another machine, at another address.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use e2e::process::ChildGuard;
use rand_chacha::ChaCha8Rng;
use trireme_network::namespace;

use super::server::Server;
use super::{Impact, STEP_TIMEOUT, Target, disk_copy, ip_in};
use crate::cluster::Machines;
use crate::fault::disk::run;
use crate::fault::{ActiveFault, has_other_servers};

/// A network namespace on the cluster's bridge. Dropping this value removes it.
struct SpareMachine {
    namespace: PathBuf,
    /// The host's end of the machine's veth pair.
    link: String,
}

impl SpareMachine {
    fn new(machines: &Machines, address: &str) -> Result<Self> {
        let state = machines.cluster.state()?;
        let bridge = state["bridge"]
            .as_str()
            .context("the cluster has no bridge")?;
        let machine = Self {
            namespace: machines.cluster.scratch().join("clone-netns"),
            link: format!("jepsen{}", std::process::id()),
        };
        // `ip netns add` would mount over /run/netns, and the cluster's namespaces could then not be removed.
        namespace::create(&machine.namespace)?;

        let link = &machine.link;
        run(Command::new("ip")
            .args(["link", "add", link, "up", "master", bridge])
            .args(["type", "veth", "peer", "name", "eth0", "netns"])
            .arg(&machine.namespace))?;
        ip_in(
            &machine.namespace,
            &format!("address add {address}/24 dev eth0"),
        )?;
        ip_in(&machine.namespace, "link set eth0 up")?;
        ip_in(&machine.namespace, "link set lo up")?;
        Ok(machine)
    }
}

impl Drop for SpareMachine {
    fn drop(&mut self) {
        // The link is missing if the setup has failed.
        let _ = run(Command::new("ip").args(["link", "delete", &self.link]));
        if let Err(error) = namespace::delete(&self.namespace) {
            eprintln!("jepsen: failed to remove a network namespace: {error}");
        }
    }
}

/// Runs a clone until it exits. The event ends before a combined fault begins, because a clone may take the place of an
/// original that is down.
pub fn of_running_server(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    // The clone of a single server is a complete cluster, which never contacts the original.
    if !has_other_servers(machines, "clone") {
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let original = Server::running(machines, &name)?;
    let data = tempfile::tempdir_in(machines.cluster.scratch())?;
    disk_copy::take(machines, &original, data.path())?;

    let address = original.spare_address(machines)?;
    let machine = SpareMachine::new(machines, &address)?;
    let clone = original
        .with_flag("--address", &address)
        .with_flag("--data", &data.path().to_string_lossy());
    let log_file = machines.cluster.scratch().join("clone.log");
    let log = File::create(&log_file)?;
    let mut command = Command::new(&machines.program);
    command
        .args(&clone.arguments)
        .stdout(log.try_clone()?)
        .stderr(log);
    let child = trireme_network::spawn_in_netns(&mut command, &machine.namespace)?;
    let mut process = ChildGuard(child);
    let exited = eventually("the clone exits", STEP_TIMEOUT, || {
        ensure!(process.0.try_wait()?.is_some(), "it is still running");
        Ok(())
    });

    // The original is intact, so the event has no victim.
    Ok(Some(Impact::default().until(name, move |machines| {
        exited?;
        let log = std::fs::read_to_string(log_file)?;
        let reason = log.lines().last().unwrap_or_default();
        ensure!(
            reason.contains("a copy of"),
            "the clone exited for another reason: {reason}"
        );
        original.wait_until_healthy(machines).map(drop)
    })))
}
