//! Node faults: killing the node agent, or everything that runs on the node.

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, random_machine};
use crate::cluster::Machines;

pub fn kill_agent(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = random_machine(&machines.nodes, random)?;
    let args = machines.cluster.stop_machine(&name, Signal::SIGKILL)?;
    Ok(Some(ActiveFault::new(name.clone(), move |machines| {
        let program = &machines.program;
        machines
            .cluster
            .start_machine(&name, program, &args)
            .map(drop)
    })))
}

/// Simulates a power failure by killing the agent, the containers and their shims.
pub fn lose(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = random_machine(&machines.nodes, random)?;
    let args = machines.cluster.stop_machine(&name, Signal::SIGKILL)?;
    let mut after = args.iter().skip_while(|arg| *arg != "--cgroup-root");
    let root = after
        .nth(1)
        .context("node agent has no --cgroup-root argument")?;
    trireme_container::Cgroup::new(root.clone()).kill();
    Ok(Some(ActiveFault::new(name.clone(), move |machines| {
        let program = &machines.program;
        machines
            .cluster
            .start_machine(&name, program, &args)
            .map(drop)
    })))
}
