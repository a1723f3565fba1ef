//! Machine events: what operators and their tools do to a server, such as reverting a VM or running a recovery procedure.
//!
//! An event starts when it is injected. Healing it removes the cause, and runs a procedure only where the manual names
//! one. Healing fails if the cluster has not responded as the manual describes.
//!
//! A server that has lost its data counts as a failed server, so such events need three servers.

pub mod boot;
mod client_firewall;
pub mod clone;
pub mod disaster;
mod disk_copy;
mod interrupt;
pub mod late_mount;
pub mod procedures;
pub mod revert;
mod server;
pub mod witness;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, combination, disk, random_machine};
use crate::cluster::Machines;
use crate::invariants::Baseline;

/// Timeout for one step of an event, such as an election, a join or a repair, on a loaded host.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The server that an event affects.
#[derive(Clone, Copy)]
pub enum Target {
    Any,
    /// The server that was started with `--bootstrap`.
    First,
    /// A server that was started with `--join`.
    Joined,
}

impl Target {
    fn choose(self, machines: &Machines, random: &mut ChaCha8Rng) -> Result<String> {
        let candidates = match self {
            Self::Any => &machines.servers[..],
            Self::First => return Ok(machines.servers[0].clone()),
            Self::Joined => &machines.servers[1..],
        };
        random_machine(&combination::unreserved(machines, candidates), random)
    }
}

/// The effect of a machine event on the cluster.
#[derive(Default)]
pub(crate) struct Impact {
    /// The servers that count as failed during the event. All others are intact.
    pub victims: Vec<String>,
    /// True if the victims may discard their stores.
    pub allows_repair: bool,
    /// New baselines for the servers whose files the event itself has replaced.
    pub baselines: Vec<Baseline>,
    /// The server that the event has deliberately made a cluster of its own, with another CA.
    pub separate_cluster: Option<String>,
}

impl Impact {
    /// Returns the impact of an event after which the victims must still use the same stores.
    fn keeping_stores(victims: &[String]) -> Self {
        Self {
            victims: victims.to_vec(),
            ..Self::default()
        }
    }

    /// Returns the impact of an event after which the victim may need a new store.
    fn replacing_store(victim: &str) -> Self {
        Self {
            victims: vec![victim.to_owned()],
            allows_repair: true,
            ..Self::default()
        }
    }

    fn with_baseline(mut self, baseline: Baseline) -> Self {
        self.baselines.push(baseline);
        self
    }

    fn until(
        self,
        what: String,
        heal: impl FnOnce(&Machines) -> Result<()> + 'static,
    ) -> ActiveFault {
        let mut fault = ActiveFault::new(what, heal);
        fault.impact = Some(self);
        fault
    }
}

/// Waits until a quorum of the other servers has everything that the stopped server `name` may have acknowledged. That
/// server can then lose its data without the loss of an acknowledged write.
fn wait_for_quorum_without(machines: &Machines, name: &str) -> Result<()> {
    let mut required_index = None;
    let description = format!("the cluster has a quorum without {name}");
    eventually(&description, STEP_TIMEOUT, || {
        let mut statuses = machines.members.status()?;
        let members = statuses.len();
        statuses.retain(|status| status.healthy);
        let leader = statuses.iter().find(|status| status.role == "leader");
        let leader = leader.context("the cluster has no leader")?;
        let index = *required_index.get_or_insert(leader.last_log_index);

        statuses.retain(|status| status.applied_index >= index);
        let copies = statuses.len();
        ensure!(copies > members / 2, "only {copies} servers have caught up");
        Ok(())
    })?;
    Ok(())
}

fn remove_member(machines: &Machines, name: &str) -> Result<()> {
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

/// Runs a `trireme` command as the cluster's administrator, and returns its output.
fn run_as_admin(machines: &Machines, arguments: &[&str]) -> Result<String> {
    let kubeconfig = machines.cluster.data().join("kubeconfig");
    run_with_kubeconfig(machines, &kubeconfig, arguments)
}

fn run_with_kubeconfig(
    machines: &Machines,
    kubeconfig: &Path,
    arguments: &[&str],
) -> Result<String> {
    let mut command = Command::new(&machines.program);
    command.args(arguments).arg("--kubeconfig").arg(kubeconfig);
    let output = command.output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`trireme {}` failed: {error}",
        arguments.join(" ")
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs `ip` with space-separated arguments in a network namespace.
fn ip_in(namespace: &Path, arguments: &str) -> Result<()> {
    disk::run(
        Command::new("nsenter")
            .arg(format!("--net={}", namespace.display()))
            .arg("ip")
            .args(arguments.split(' ')),
    )
}
