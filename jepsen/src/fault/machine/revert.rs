//! Events that take a server back in time: the revert to a VM snapshot, and the reinstall.

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::eventually;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::server::Server;
use super::{Impact, STEP_TIMEOUT, Target, client_firewall, disk_copy, wait_for_quorum_without};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, has_three_servers, late_servers};
use crate::intact;
use crate::invariants::Baseline;

/// How long a server keeps acknowledging writes after its newest copy was taken.
const MIN_COPY_AGE: Duration = Duration::from_secs(2);

/// Reverts a server to a copy from this round or from an earlier one.
pub fn to_any_copy(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "revert") {
        return Ok(None);
    }
    let name = Target::Any.choose(machines, random)?;
    let server = Server::running(machines, &name)?;
    disk_copy::save(machines, &server)?;
    std::thread::sleep(MIN_COPY_AGE);

    server.stop(machines)?;
    wait_for_quorum_without(machines, &name)?;
    let copies = disk_copy::list(machines, &server)?;
    let copy = copies.choose(random).context("the server has no copy")?;
    disk_copy::restore(machines, &server, Some(copy))?;
    let impact = Impact::replacing_store(&name).with_baseline(Baseline::of(machines, &name)?);
    server.start(machines)?;

    let number = copy.file_name().unwrap_or_default().display();
    let what = format!("{name}, to its copy {number}");
    let heal = move |machines: &Machines| server.start_if_exited(machines);
    Ok(Some(impact.until(what, heal)))
}

/// Reverts the first server to a copy in which it is the only member. To obtain that copy, the event first removes the
/// other servers and joins them again.
pub fn to_single_member(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "revert-first") {
        return Ok(None);
    }
    let first = Server::running(machines, &machines.servers[0])?;
    let mut others = Vec::new();
    for name in &machines.servers[1..] {
        others.push(Server::running(machines, name)?);
        late_servers::remove_server(machines, name)?;
    }
    let copy = tempfile::tempdir_in(machines.cluster.scratch())?;
    disk_copy::take(machines, &first, copy.path())?;
    for other in &others {
        other.join(machines)?;
    }
    eventually("all servers are voters", STEP_TIMEOUT, || {
        intact::check_members(&machines.servers, &machines.members.status()?)
    })?;

    first.stop(machines)?;
    wait_for_quorum_without(machines, &first.machine)?;
    disk_copy::restore(machines, &first, Some(copy.path()))?;
    let mut impact = Impact::replacing_store(&first.machine);
    for name in &machines.servers {
        impact = impact.with_baseline(Baseline::of(machines, name)?);
    }
    // The server runs as a cluster of its own until another server contacts it. That is a documented limit.
    client_firewall::block(machines, &first.machine)?;
    first.start(machines)?;

    Ok(Some(impact.until(first.machine.clone(), move |machines| {
        first.start_if_exited(machines)?;
        client_firewall::unblock(machines, &first.machine)
    })))
}

/// Starts a server with an empty data directory and its usual flags. A server with a token must join by itself. The first
/// server has none, so it must wait until it is replaced as the manual describes.
pub fn reinstall(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    target: Target,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "reinstall") {
        return Ok(None);
    }
    let name = target.choose(machines, random)?;
    let server = Server::kill(machines, &name)?;
    wait_for_quorum_without(machines, &name)?;
    disk_copy::restore(machines, &server, None)?;
    let impact = Impact::replacing_store(&name).with_baseline(Baseline::of(machines, &name)?);
    server.start(machines)?;

    Ok(Some(impact.until(name, move |machines| {
        if server.flag("--join").is_some() {
            return server.start_if_exited(machines);
        }
        server.stop(machines)?;
        server.join(machines)
    })))
}
