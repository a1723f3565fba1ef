//! The procedures that create a new cluster from the data of the old one: forced recovery, and the restore of a backup.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::server::Server;
use super::{
    Impact, STEP_TIMEOUT, Target, client_firewall, disk_copy, interrupt, run_as_admin,
    wait_for_quorum_without,
};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, has_three_servers};
use crate::invariants::Baseline;

/// Time for a leader to write the entries that its followers have already acknowledged.
const LOG_WRITE_DELAY: Duration = Duration::from_secs(1);
/// The number of renames at which a recovery or a restore can be interrupted.
const RENAMES: u32 = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    Plain,
    /// The command is killed halfway, and run again.
    Interrupted,
    /// The same with `--accept-data-loss`, which copies the store. The store is intact, so nothing may be lost.
    InterruptedSalvage,
    /// The only server is first set aside, and replaced by a copy of its data directory.
    FromCopy,
}

/// Kills all servers and recovers the cluster from the leader, which has every acknowledged write. The other servers
/// then return, and must fence themselves. Healing rejoins them.
pub fn forced_recovery(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    recovery: Recovery,
) -> Result<Option<ActiveFault>> {
    let is_interrupted = matches!(
        recovery,
        Recovery::Interrupted | Recovery::InterruptedSalvage
    );
    if is_interrupted && !interrupt::is_available("an interrupted recovery") {
        return Ok(None);
    }
    if recovery == Recovery::FromCopy && machines.servers.len() > 1 {
        println!("restore-copy: skipped: the cluster has more than one server");
        return Ok(None);
    }

    let names = machines.members.leader_first()?;
    let servers = names.iter().map(|name| Server::running(machines, name));
    let mut old_servers = servers.collect::<Result<Vec<_>>>()?;
    let survivor = old_servers.remove(0);
    for server in &old_servers {
        server.stop(machines)?;
    }
    std::thread::sleep(LOG_WRITE_DELAY);
    survivor.stop(machines)?;
    // A revert to one of these copies would bring back a server of the old cluster.
    disk_copy::delete_all(machines)?;

    let baseline = Baseline::of(machines, &survivor.machine)?.without_peer_ca();
    if recovery == Recovery::FromCopy {
        replace_with_copy(machines, &survivor)?;
    }

    let mut arguments = vec!["recover", "--force-new-cluster"];
    if recovery == Recovery::InterruptedSalvage {
        arguments.push("--accept-data-loss");
    }
    let mut what = survivor.machine.clone();
    if is_interrupted {
        let outcome = interrupt::at_rename(machines, random, &survivor, &arguments, RENAMES)?;
        what = format!("{what}, {outcome}");
    }
    survivor.run_trireme(machines, &arguments)?;
    survivor.start(machines)?;
    survivor.wait_until_healthy(machines)?;

    // Old servers with a quorum accept writes until they are fenced. That is a documented limit.
    for server in &old_servers {
        client_firewall::block(machines, &server.machine)?;
        server.start(machines)?;
    }
    let heal = move |machines: &Machines| {
        for server in &old_servers {
            wait_until_fenced(machines, server)?;
            client_firewall::unblock(machines, &server.machine)?;
            server.set_aside(machines)?;
            server.join(machines)?;
        }
        Ok(())
    };
    let impact = Impact::keeping_stores(&names).with_baseline(baseline);
    Ok(Some(impact.until(what, heal)))
}

/// Exports the store of a stopped server, sets the server aside, and puts a copy in its place.
fn replace_with_copy(machines: &Machines, server: &Server) -> Result<()> {
    let scratch = tempfile::tempdir_in(machines.cluster.scratch())?;
    let copy = scratch.path().join("copy");
    disk_copy::take(machines, server, &copy)?;

    let export = scratch.path().join("export.backup");
    server.run_trireme(machines, &["store", "export", &export.to_string_lossy()])?;
    server.set_aside(machines)?;
    disk_copy::copy(&copy, &server.data)
}

fn wait_until_fenced(machines: &Machines, server: &Server) -> Result<()> {
    let description = format!("{} fences itself", server.machine);
    eventually(&description, STEP_TIMEOUT, || {
        ensure!(server.data.join("fenced").exists(), "it is not fenced");
        ensure!(!machines.is_running(&server.machine), "it is running");
        Ok(())
    })?;
    Ok(())
}

/// Restores a backup on one server, although the others still run. The first attempts skip steps of the procedure and
/// must be refused, and the next one is interrupted. The restored cluster must work, and must not harm the old one.
pub fn misplaced_restore(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    const NAME: &str = "misplaced-restore";

    if !has_three_servers(machines, NAME) || !interrupt::is_available(NAME) {
        return Ok(None);
    }
    let directory = tempfile::tempdir_in(machines.cluster.scratch())?;
    let backup = directory.path().join("cluster.backup");
    let backup = backup.to_string_lossy();
    run_as_admin(machines, &["backup", "save", &backup])?;

    let name = Target::Any.choose(machines, random)?;
    let server = Server::running(machines, &name)?;
    let address = machines.address(&name)?;
    let restore = [
        "backup",
        "restore",
        &backup,
        "--name",
        &name,
        "--address",
        &address,
    ];
    let is_refused = || server.run_trireme(machines, &restore).is_err();
    ensure!(is_refused(), "a backup was restored over a running server");
    server.stop(machines)?;
    ensure!(is_refused(), "a backup was restored over a stopped server");

    wait_for_quorum_without(machines, &name)?;
    server.set_aside(machines)?;
    let outcome = interrupt::at_rename(machines, random, &server, &restore, RENAMES)?;
    if outcome.was_killed() {
        server.run_trireme(machines, &restore)?;
    }
    server.start(machines)?;

    let mut impact = Impact::replacing_store(&name);
    impact.separate_cluster = Some(name.clone());
    let heal = move |machines: &Machines| {
        eventually("the restored cluster works", STEP_TIMEOUT, || {
            check_restored_cluster(machines, &server)
        })?;
        server.stop(machines)?;
        server.set_aside(machines)?;
        server.join(machines)
    };
    Ok(Some(impact.until(format!("{name}, {outcome}"), heal)))
}

/// Checks that a restored server leads a cluster of its own, which has the Node objects of the old one.
fn check_restored_cluster(machines: &Machines, server: &Server) -> Result<()> {
    let kubeconfig = server.data.join("kubeconfig");
    let arguments = ["status", "--output", "json"];
    let output = super::run_with_kubeconfig(machines, &kubeconfig, &arguments)?;
    let status: Value = serde_json::from_str(&output)?;

    let count = |field: &str| status[field].as_array().map(Vec::len);
    let nodes = count("nodes").context("the status has no nodes")?;
    ensure!(
        status["led"] == true && count("servers") == Some(1) && nodes == machines.nodes.len(),
        "{status}"
    );
    Ok(())
}
