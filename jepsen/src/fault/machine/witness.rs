//! The loss of a zone in a cluster with two sites and a distant witness.
//!
//! The last server becomes the witness for the duration of the fault, and the others are divided into two sites.

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::eventually;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::server::Server;
use super::{Impact, STEP_TIMEOUT, run_as_admin, wait_for_quorum_without};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, leader, link, network, process};
use crate::intact;

/// The round-trip time between the witness and the other servers.
const WITNESS_RTT: Duration = Duration::from_millis(100);
/// How long the surviving site misses writes before the leader's site is lost.
const LAG: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub enum Zone {
    /// The site with the leader. The other site lags at that time, so only the witness has the latest writes.
    LeaderSite,
    FollowerSite,
    Witness,
}

/// Restarts the servers in three zones, so that `trireme status` reports the zone tolerance. The zones are those of the
/// two sites and the witness.
pub fn assign_zones(machines: &Machines) -> Result<()> {
    let program = machines.older.as_ref().unwrap_or(&machines.program);
    let count = machines.servers.len();
    if count < 3 {
        return Ok(());
    }

    for (index, name) in machines.servers.iter().enumerate() {
        let zone = match index {
            _ if index == count - 1 => "third",
            _ if index < count / 2 => "east",
            _ => "west",
        };
        let server = Server::running(machines, name)?.with_flag("--zone", zone);
        server.stop(machines)?;
        machines
            .cluster
            .start_machine(name, program, &server.arguments)?;
        wait_until_intact(machines)?;
    }
    Ok(())
}

pub fn lose_zone(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    zone: Zone,
) -> Result<Option<ActiveFault>> {
    let count = machines.servers.len();
    if count < 3 || count.is_multiple_of(2) {
        println!("witness: skipped: two equal sites and a witness need 3 or 5 servers");
        return Ok(None);
    }
    let (witness_name, sites) = machines.servers.split_last().context("no servers")?;
    let server = Server::running(machines, witness_name)?;
    become_witness(machines, &server)?;
    let distance = link::distance(machines, random, witness_name, WITNESS_RTT)?;
    wait_until_intact(machines)?;

    let (mut leader_site, mut follower_site) = sites.split_at(sites.len() / 2);
    if follower_site.contains(&leader(machines)?) {
        std::mem::swap(&mut leader_site, &mut follower_site);
    }
    let lost = match zone {
        Zone::LeaderSite => leader_site,
        Zone::FollowerSite => follower_site,
        Zone::Witness => std::slice::from_ref(witness_name),
    };
    let (loss, cause) = match zone {
        Zone::LeaderSite => (
            cut_power_during_lag(machines, lost, follower_site)?,
            "power",
        ),
        _ if random.random() => (process::cut_power(machines, lost)?, "power"),
        _ => (network::isolate_group(machines, lost)?, "uplink"),
    };

    let what = format!("{} ({cause}); {witness_name} is the witness", loss.what);
    let heal = move |machines: &Machines| {
        loss.heal(machines)?;
        let returned = wait_until_intact(machines);
        distance.heal(machines)?;
        returned?;

        leave_cluster(machines, &server)?;
        server.join(machines)
    };
    Ok(Some(Impact::keeping_stores(lost).until(what, heal)))
}

fn cut_power_during_lag(
    machines: &Machines,
    lost: &[String],
    lagging: &[String],
) -> Result<ActiveFault> {
    let isolation = network::isolate_group(machines, lagging)?;
    std::thread::sleep(LAG);
    let loss = process::kill_servers(machines, lost.to_vec());
    // There is no quorum until the isolation ends. End it before the disks are remounted, which can take seconds.
    isolation.heal(machines)?;
    let loss = loss?;
    machines.disks.cut_power(lost)?;
    Ok(loss)
}

/// Replaces a server by a witness on the same machine.
fn become_witness(machines: &Machines, server: &Server) -> Result<()> {
    let token = run_as_admin(machines, &["token", "create", "--for", "witness"])?;
    let token_file = machines.cluster.scratch().join("witness-token");
    std::fs::write(&token_file, token)?;
    leave_cluster(machines, server)?;

    let mut witness = server.with_flag("--token-file", &token_file.to_string_lossy());
    witness.arguments.push("--witness".to_owned());
    witness.start(machines)?;
    wait_until_intact(machines)
}

/// Stops the server or witness on a machine, removes it, and sets its data aside.
fn leave_cluster(machines: &Machines, server: &Server) -> Result<()> {
    server.stop(machines)?;
    wait_for_quorum_without(machines, &server.machine)?;
    super::remove_member(machines, &server.machine)?;
    server.set_aside(machines)
}

fn wait_until_intact(machines: &Machines) -> Result<()> {
    eventually("the servers and the witness vote", STEP_TIMEOUT, || {
        intact::check_members(&machines.servers, &machines.members.status()?)
    })?;
    Ok(())
}
