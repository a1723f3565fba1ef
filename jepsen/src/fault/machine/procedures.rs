//! The procedures of `docs/operations/recovery.md`, including an interrupted one and one that is run by mistake.

use anyhow::{Result, ensure};
use e2e::eventually;
use rand_chacha::ChaCha8Rng;

use super::server::Server;
use super::{
    Impact, STEP_TIMEOUT, Target, interrupt, is_member, remove_member, wait_for_quorum_without,
};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, has_other_servers, has_three_servers};

/// The approximate number of files that `trireme store set-aside` renames.
const SET_ASIDE_RENAMES: u32 = 12;

/// Removes a server and reboots it. It must stay out of the cluster until it is rejoined.
pub fn rejoin(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_other_servers(machines, "rejoin") {
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let server = Server::running(machines, &name)?;
    remove_member(machines, &name)?;
    server.restart(machines)?;

    let impact = Impact::replacing_store(&name);
    Ok(Some(impact.until(name, move |machines| {
        eventually("the removed server exits", STEP_TIMEOUT, || {
            ensure!(!machines.is_running(&server.machine), "it is still running");
            ensure!(
                !is_member(machines, &server.machine)?,
                "it is a member again"
            );
            Ok(())
        })?;
        set_aside_and_join(machines, &server)
    })))
}

/// Changes a server's name. Healing changes it back in the same way.
pub fn rename(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_other_servers(machines, "rename") {
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let new_name = format!("{name}-renamed");
    let server = Server::running(machines, &name)?;
    remove_member(machines, &name)?;
    let renamed = set_aside_and_join(machines, &server.with_flag("--name", &new_name));

    let impact = Impact::replacing_store(&name);
    Ok(Some(impact.until(name, move |machines| {
        renamed?;
        remove_member(machines, &new_name)?;
        set_aside_and_join(machines, &server)
    })))
}

/// Kills `trireme store set-aside` halfway, and reboots the server. Healing repeats the whole procedure.
pub fn interrupted_set_aside(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    const NAME: &str = "interrupted-set-aside";

    if !has_three_servers(machines, NAME) || !interrupt::is_available(NAME) {
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let server = Server::kill(machines, &name)?;
    wait_for_quorum_without(machines, &name)?;

    let arguments = ["store", "set-aside"];
    let outcome = interrupt::at_rename(machines, random, &server, &arguments, SET_ASIDE_RENAMES)?;
    let what = format!("{name}, {outcome}");
    server.start(machines)?;

    let heal = move |machines: &Machines| set_aside_and_join(machines, &server);
    Ok(Some(Impact::replacing_store(&name).until(what, heal)))
}

/// Forces a recovery on a stopped server while the others have a quorum, and starts that server again.
pub fn needless_recovery(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "needless-recovery") {
        return Ok(None);
    }
    let names = [Target::Any.choose(machines, random)?];
    let server = Server::kill(machines, &names[0])?;
    wait_for_quorum_without(machines, &server.machine)?;
    let output = server.run(
        machines,
        &machines.program,
        &["recover", "--force-new-cluster"],
    )?;
    server.start(machines)?;

    let heal = move |_: &Machines| {
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success(),
            "the forced recovery was not refused"
        );
        ensure!(
            error.contains("has a quorum"),
            "the forced recovery failed for another reason: {error}"
        );
        Ok(())
    };
    Ok(Some(
        Impact::keeping_stores(&names).until(server.machine, heal),
    ))
}

/// Boots a server that has lost `server.json` and its copy. It must exit, and resume once the file has been put back.
pub fn lost_identity(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let names = [Target::Any.choose(machines, random)?];
    let server = Server::kill(machines, &names[0])?;
    let path = server.data.join("server.json");
    let identity = std::fs::read(&path)?;
    std::fs::remove_file(&path)?;
    std::fs::remove_file(server.data.join("server.json.copy"))?;
    server.start(machines)?;

    let what = server.machine.clone();
    let heal = move |machines: &Machines| {
        ensure!(
            !machines.is_running(&server.machine),
            "the server runs without its identity"
        );
        std::fs::write(path, identity)?;
        server.start(machines)
    };
    Ok(Some(Impact::keeping_stores(&names).until(what, heal)))
}

/// Runs the procedure "Rejoin a server".
fn set_aside_and_join(machines: &Machines, server: &Server) -> Result<()> {
    server.stop(machines)?;
    server.set_aside(machines)?;
    server.join(machines)
}
