//! Server process faults: kill, power loss, pause, upgrade and replace.

use std::time::Duration;

use anyhow::{Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, follower, leader};
use crate::cluster::Machines;

/// Maximum number of elections to make a given server the leader. With five servers, each election has a chance of one
/// in four, so all of them fail in about one of 100,000 runs.
const MAX_ELECTIONS: usize = 40;
/// How long a leader is paused to cause an election. It exceeds the leader lease plus the longest election timeout.
const ELECTION_PAUSE: Duration = Duration::from_millis(1500);

pub fn kill_servers(machines: &Machines, names: Vec<String>) -> Result<ActiveFault> {
    let mut args = Vec::new();
    let pids: Result<Vec<i32>> = names
        .iter()
        .map(|name| machines.cluster.pid_of(name))
        .collect();
    for pid in pids? {
        // Suspend all processes with SIGSTOP first, so that they fail simultaneously. Then kill each process and wait
        // for it to exit.
        kill(Pid::from_raw(pid), Signal::SIGSTOP)?;
    }
    for name in &names {
        args.push(machines.cluster.stop_machine(name, Signal::SIGKILL)?);
    }
    let description = names.join(", ");
    Ok(ActiveFault::new(description, move |machines| {
        for (name, args) in names.iter().zip(&args) {
            machines
                .cluster
                .start_machine(name, &machines.program, args)?;
        }
        Ok(())
    }))
}

pub fn kill_leader(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    kill_servers(machines, vec![leader(machines)?]).map(Some)
}

pub fn kill_follower(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    kill_servers(machines, vec![follower(machines, random)?]).map(Some)
}

pub fn kill_all(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    kill_servers(machines, running_servers(machines)).map(Some)
}

/// Returns the servers that are running. In a combination, an earlier event may have made a server exit.
fn running_servers(machines: &Machines) -> Vec<String> {
    let servers = machines.servers.iter();
    servers
        .filter(|name| machines.is_running(name))
        .cloned()
        .collect()
}

/// Kills servers and discards everything that they have written but not synced.
pub fn cut_power(machines: &Machines, names: &[String]) -> Result<ActiveFault> {
    let killed = kill_servers(machines, names.to_vec())?;
    machines.disks.cut_power(names)?;
    Ok(killed)
}

pub fn power_loss(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    cut_power(machines, &running_servers(machines)).map(Some)
}

pub fn leader_power_loss(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    cut_power(machines, &[leader(machines)?]).map(Some)
}

/// Pauses the current leader until the server called `name` wins the election. Killing the leader would not work: its
/// followers then campaign in the order of their IDs, so the last one never wins.
pub fn make_leader(machines: &Machines, name: &str) -> Result<()> {
    let cluster = &machines.cluster;
    let members = &machines.members;
    members.wait_until_serving(cluster.pid_of(name)?)?;
    for _ in 0..MAX_ELECTIONS {
        let current = leader(machines)?;
        if current == name {
            return Ok(());
        }
        let pid = cluster.pid_of(&current)?;
        kill(Pid::from_raw(pid), Signal::SIGSTOP)?;
        std::thread::sleep(ELECTION_PAUSE);
        kill(Pid::from_raw(pid), Signal::SIGCONT)?;
        members.wait_until_serving(pid)?;
        // Let writes succeed, so that consecutive elections do not add up to an outage.
        std::thread::sleep(ELECTION_PAUSE);
    }
    bail!("{name} did not win any of {MAX_ELECTIONS} elections")
}

pub fn pause_leader(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = leader(machines)?;
    let pid = Pid::from_raw(machines.cluster.pid_of(&name)?);
    kill(pid, Signal::SIGSTOP)?;
    Ok(Some(ActiveFault::new(name, move |_| {
        Ok(kill(pid, Signal::SIGCONT)?)
    })))
}

/// Performs a rolling upgrade of the servers, leader last, and then of the nodes.
pub fn upgrade(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if machines.older.is_none() {
        println!("upgrade: skipped: no released binary to upgrade from");
        return Ok(None);
    }
    let mut names = machines.members.leader_first()?;
    names.reverse();
    for name in names.iter().chain(&machines.nodes) {
        let program = &machines.program;
        let pid = machines.cluster.replace(name, program, Signal::SIGTERM)?;
        if machines.servers.contains(name) {
            machines.members.wait_until_serving(pid)?;
        }
    }
    let description = format!("{} and the nodes", names.join(", "));
    Ok(Some(ActiveFault::new(description, |_| Ok(()))))
}

/// Simulates the loss of a server and its disk. A new server then joins under the same name.
pub fn replace(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    // Never replace the bootstrap server, `server-1`. It holds the administrator credentials, and its command-line
    // arguments differ from those of a joining server.
    let names = machines.members.leader_first()?;
    let Some(name) = names.into_iter().rfind(|name| name != "server-1") else {
        println!("replace: skipped: the cluster has only one server");
        return Ok(None);
    };
    let args = machines.cluster.stop_machine(&name, Signal::SIGKILL)?;
    machines.members.remove(&name)?;
    machines.disks.wipe(&name)?;
    Ok(Some(ActiveFault::new(name.clone(), move |machines| {
        let program = &machines.program;
        let pid = machines.cluster.start_machine(&name, program, &args)?;
        machines.members.wait_until_serving(pid)
    })))
}
