//! Server process faults: kill, pause, upgrade and replace.

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, follower, leader};
use crate::cluster::Machines;

fn kill_servers(machines: &Machines, names: Vec<String>) -> Result<Option<ActiveFault>> {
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
    Ok(Some(ActiveFault::new(description, move |machines| {
        for (name, args) in names.iter().zip(&args) {
            machines
                .cluster
                .start_machine(name, &machines.program, args)?;
        }
        Ok(())
    })))
}

pub fn kill_leader(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    kill_servers(machines, vec![leader(machines)?])
}

pub fn kill_follower(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    kill_servers(machines, vec![follower(machines, random)?])
}

pub fn kill_all(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    kill_servers(machines, machines.servers.clone())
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
