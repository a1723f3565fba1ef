//! The procedures of `docs/operations/recovery.md`, including an interrupted one and one that is run by mistake.

use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::eventually;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::server::Server;
use super::{Impact, STEP_TIMEOUT, Target, wait_for_quorum_without};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, has_other_servers, has_three_servers};

/// The rename at which `trireme store set-aside` is killed. The command renames about 12 files.
const INTERRUPTED_RENAME: RangeInclusive<u32> = 1..=12;

/// Removes a server and reboots it. It must stay out of the cluster until it is rejoined.
pub fn rejoin(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_other_servers(machines, "rejoin") {
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let server = Server::running(machines, &name)?;
    remove(machines, &name)?;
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
    remove(machines, &name)?;
    let renamed = set_aside_and_join(machines, &server.with_flag("--name", &new_name));

    let impact = Impact::replacing_store(&name);
    Ok(Some(impact.until(name, move |machines| {
        renamed?;
        remove(machines, &new_name)?;
        set_aside_and_join(machines, &server)
    })))
}

/// Kills `trireme store set-aside` halfway, and reboots the server. Healing repeats the whole procedure.
pub fn interrupted_set_aside(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "interrupted-set-aside") {
        return Ok(None);
    }
    if Command::new("strace").arg("--version").output().is_err() {
        println!("interrupted-set-aside: skipped: strace is missing (install the strace package)");
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let server = Server::kill(machines, &name)?;
    wait_for_quorum_without(machines, &name)?;

    let rename = random.random_range(INTERRUPTED_RENAME);
    let injection = format!("--inject=/^rename:signal=KILL:when={rename}");
    let program = machines.program.to_string_lossy();
    let arguments = [
        "--follow-forks",
        "--trace=/^rename",
        &injection,
        &program,
        "store",
        "set-aside",
    ];
    let output = server.run(machines, Path::new("strace"), &arguments)?;
    // strace ends with the signal that killed the command, and then has no exit code.
    let what = match output.status.code() {
        None => format!("{name}, killed at rename {rename}"),
        Some(code) => {
            format!("{name}, where the command exited with {code} before rename {rename}")
        }
    };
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

/// Runs the procedure "Rejoin a server".
fn set_aside_and_join(machines: &Machines, server: &Server) -> Result<()> {
    server.stop(machines)?;
    let output = server.run(machines, &machines.program, &["store", "set-aside"])?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`trireme store set-aside` failed: {error}"
    );
    server.join(machines)
}

fn remove(machines: &Machines, name: &str) -> Result<()> {
    eventually(&format!("{name} is removed"), STEP_TIMEOUT, || {
        if is_member(machines, name)? {
            machines.members.remove(name)?;
        }
        Ok(())
    })?;
    Ok(())
}

fn is_member(machines: &Machines, name: &str) -> Result<bool> {
    let statuses = machines.members.status()?.into_iter();
    let mut members = statuses.filter_map(|status| status.server);
    Ok(members.any(|member| member.name == name))
}
