//! The clone of a server: a copy of its disk boots on another machine, at another address.

use std::fs::File;
use std::path::{Path, PathBuf};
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
use crate::fault::{ActiveFault, has_other_servers, has_three_servers};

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

/// Runs a clone until it exits.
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
    let rejected = run_clone(machines, &original, data.path());

    // The original is intact, so the event has no victim.
    Ok(Some(Impact::default().until(name, move |machines| {
        rejected?;
        original.wait_until_healthy(machines).map(drop)
    })))
}

/// Kills a server, and runs a clone of it until that exits. Healing starts the original, which must still be the member.
pub fn of_stopped_server(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "clone-stopped") {
        return Ok(None);
    }
    let names = [Target::Any.choose(machines, random)?];
    let original = Server::running(machines, &names[0])?;
    let data = tempfile::tempdir_in(machines.cluster.scratch())?;
    disk_copy::take(machines, &original, data.path())?;
    original.stop(machines)?;
    let rejected = run_clone(machines, &original, data.path());

    let what = original.machine.clone();
    Ok(Some(Impact::keeping_stores(&names).until(
        what,
        move |machines| {
            original.start(machines)?;
            rejected?;
            original.wait_until_healthy(machines).map(drop)
        },
    )))
}

/// Starts a server with the data directory `data` on a spare machine. Fails unless it exits because it is a copy.
fn run_clone(machines: &Machines, original: &Server, data: &Path) -> Result<()> {
    let address = original.spare_address(machines)?;
    let machine = SpareMachine::new(machines, &address)?;
    let clone = original
        .with_flag("--address", &address)
        .with_flag("--data", &data.to_string_lossy());
    let log_file = machines.cluster.scratch().join("clone.log");
    let log = File::create(&log_file)?;
    let mut command = Command::new(&machines.program);
    command
        .args(&clone.arguments)
        .stdout(log.try_clone()?)
        .stderr(log);
    let child = trireme_network::spawn_in_netns(&mut command, &machine.namespace)?;
    let mut process = ChildGuard(child);
    eventually("the clone exits", STEP_TIMEOUT, || {
        ensure!(process.0.try_wait()?.is_some(), "it is still running");
        Ok(())
    })?;

    let log = std::fs::read_to_string(log_file)?;
    let reason = log.lines().last().unwrap_or_default();
    ensure!(
        reason.contains("a copy of"),
        "the clone exited for another reason: {reason}"
    );
    Ok(())
}
