//! Events in which a machine boots with its data intact, but with a wrong clock, a new hostname or a new address.

use std::path::Path;

use anyhow::{Context, Result};
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::server::Server;
use super::{Impact, Target, ip_in};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, clock, has_three_servers};

/// Clock offsets in libfaketime's format. At each of them, a server's certificates appear to be expired or not yet valid.
const CLOCK_OFFSETS: [&str; 4] = ["-20y", "-2d", "+2y", "+20y"];

pub fn wrong_clock(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = Target::Any.choose(machines, random)?;
    boot_with_wrong_clock(machines, random, &[name])
}

pub fn wrong_clocks(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    boot_with_wrong_clock(machines, random, &machines.servers)
}

fn boot_with_wrong_clock(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    names: &[String],
) -> Result<Option<ActiveFault>> {
    if !clock::is_available("boot-clock") {
        return Ok(None);
    }
    let offset = CLOCK_OFFSETS.choose(random).context("no clock offset")?;
    let cluster = &machines.cluster;
    let file = cluster.scratch().join(format!("{}.clock", names[0]));
    std::fs::write(&file, offset)?;

    let servers = names.iter().map(|name| Server::kill(machines, name));
    let servers = servers.collect::<Result<Vec<_>>>()?;
    let environment = clock::environment(&file);
    for server in &servers {
        let program = &machines.program;
        cluster.start_machine_with(&server.machine, program, &server.arguments, &environment)?;
    }

    let what = format!("{} ({offset})", names.join(", "));
    let heal = move |machines: &Machines| {
        std::fs::write(&file, "+0")?;
        for server in &servers {
            server.start_if_exited(machines)?;
        }
        for server in &servers {
            server.wait_until_healthy(machines)?;
        }
        // The servers have recovered, but their timers may still be ahead. They restart themselves only minutes later.
        for server in &servers {
            server.restart(machines)?;
            server.wait_until_healthy(machines)?;
        }
        Ok(())
    };
    Ok(Some(Impact::keeping_stores(names).until(what, heal)))
}

/// Boots a server without `--name` under another hostname. It must keep its name.
pub fn new_hostname(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let names = [Target::Any.choose(machines, random)?];
    let server = Server::kill(machines, &names[0])?;

    let script = r#"hostname renamed && exec "$@""#;
    let program = machines.program.to_string_lossy();
    let mut arguments = ["--uts", "sh", "-c", script, "sh", &program]
        .map(str::to_owned)
        .to_vec();
    arguments.extend(server.without_flag("--name").arguments);
    let cluster = &machines.cluster;
    cluster.start_machine(&server.machine, Path::new("unshare"), &arguments)?;

    let what = server.machine.clone();
    let heal = move |machines: &Machines| {
        server.wait_until_healthy(machines)?;
        server.restart(machines)
    };
    Ok(Some(Impact::keeping_stores(&names).until(what, heal)))
}

/// Changes a server's address as the manual describes. Healing changes it back in the same way.
pub fn new_address(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    // A server can move if it is the only one, or if the others have a quorum.
    if machines.servers.len() > 1 && !has_three_servers(machines, "new-address") {
        return Ok(None);
    }
    let names = [Target::Any.choose(machines, random)?];
    let server = Server::kill(machines, &names[0])?;
    let address = server.spare_address(machines)?;
    let namespace = machines.namespace(&server.machine)?;
    ip_in(&namespace, &format!("address add {address}/24 dev eth0"))?;
    let moved = server.with_flag("--address", &address);
    moved.start(machines)?;

    let what = format!("{}, to {address}", server.machine);
    let heal = move |machines: &Machines| {
        moved.wait_until_healthy(machines)?;
        server.restart(machines)?;
        server.wait_until_healthy(machines)?;
        ip_in(&namespace, &format!("address delete {address}/24 dev eth0"))
    };
    Ok(Some(Impact::keeping_stores(&names).until(what, heal)))
}
