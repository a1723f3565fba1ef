//! Node faults: killing the node agent or everything that runs on the node, and changing the node's network.

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::drift::{Inventory, shell};
use e2e::eventually;
use nix::sys::signal::Signal;
use rand::Rng;
use rand::seq::IteratorRandom;
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::{ActiveFault, random_machine};
use crate::cluster::Machines;
use crate::workload::Verdict;

/// The number of changes in one `host-drift` fault, and the pause after each.
const DRIFT_COUNT: usize = 20;
const DRIFT_INTERVAL: Duration = Duration::from_millis(200);
/// The manual's limit for restoring any resource.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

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
    kill_everything(machines, random_machine(&machines.nodes, random)?).map(Some)
}

/// Like [`lose`], but the node also loses its unsynced writes. A pod that it has just started must then fail, and must not
/// run again.
pub fn power_loss(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = random_machine(&machines.nodes, random)?;
    let kubectl = machines.cluster.kubectl("1.37")?;
    let pod = format!("pod/once-{:08x}", random.random::<u32>());
    let overrides = json!({"spec": {"nodeName": name, "tolerations": [{"operator": "Exists"}]}});
    let overrides = format!("--overrides={overrides}");
    kubectl.ok(&[
        "run",
        &pod["pod/".len()..],
        "--image=trireme.local/hello",
        "--restart=Never",
        &overrides,
    ])?;
    kubectl.ok(&["wait", &pod, "--for=condition=Ready", "--timeout=60s"])?;

    let lost = kill_everything(machines, name.clone())?;
    machines.disks.cut_power(std::slice::from_ref(&name))?;
    Ok(Some(ActiveFault::new(name, move |machines| {
        lost.heal(machines)?;
        let failed = kubectl.ok(&[
            "wait",
            &pod,
            "--for=jsonpath={.status.phase}=Failed",
            "--timeout=60s",
        ]);
        failed.context("a pod with restartPolicy Never has not failed with its node")?;
        kubectl.ok(&["delete", &pod]).map(drop)
    })))
}

fn kill_everything(machines: &Machines, name: String) -> Result<ActiveFault> {
    let args = machines.cluster.stop_machine(&name, Signal::SIGKILL)?;
    let mut after = args.iter().skip_while(|arg| *arg != "--cgroup-root");
    let root = after
        .nth(1)
        .context("node agent has no --cgroup-root argument")?;
    trireme_container::Cgroup::new(root.clone()).kill();
    Ok(ActiveFault::new(name.clone(), move |machines| {
        let program = &machines.program;
        machines
            .cluster
            .start_machine(&name, program, &args)
            .map(drop)
    }))
}

/// Changes the network of a node faster than it is restored. The node must end up as it was, apart from its pods.
pub fn host_drift(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = random_machine(&machines.nodes, random)?;
    let namespace = machines.namespace(&name)?;
    let before = Inventory::of_network(&namespace)?;

    let mut applied = 0;
    for drift in before
        .drifts()
        .into_iter()
        .choose_multiple(random, DRIFT_COUNT)
    {
        // The resource may be gone, because of an earlier change or with its pod.
        applied += usize::from(shell(&namespace, &drift.command).is_ok());
        std::thread::sleep(DRIFT_INTERVAL);
    }

    let expected = before.without_pods();
    let check = move || {
        let restored = eventually("the node restores its network", REPAIR_TIMEOUT, || {
            Inventory::of_network(&namespace)?
                .without_pods()
                .ensure_equals(&expected)
        });
        match restored {
            Ok(_) => Verdict::Valid(format!("the network was restored after {applied} changes")),
            Err(error) => Verdict::Invalid(format!("{error:#}")),
        }
    };
    let mut fault = ActiveFault::new(name, |_| Ok(()));
    fault.check = Some(("restored", Box::new(check)));
    Ok(Some(fault))
}
