//! Fault injection (Jepsen's nemesis). Each fault is a function that takes the cluster and a random number generator.
//! The function injects the fault, and returns a description of what it did and a closure that heals the fault.

mod clock;
pub mod disk;
mod link;
mod network;
mod node;
mod process;

use std::time::Duration;

use anyhow::{Context, Result};
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use crate::cluster::Machines;

type Heal = Box<dyn FnOnce(&Machines) -> Result<()>>;

/// A fault that has been injected and not yet healed.
pub struct ActiveFault {
    /// Describes the machines that the fault was injected into, for the test report.
    pub what: String,
    heal: Heal,
}

impl ActiveFault {
    fn new(what: String, heal: impl FnOnce(&Machines) -> Result<()> + 'static) -> Self {
        Self {
            what,
            heal: Box::new(heal),
        }
    }

    pub fn heal(self, machines: &Machines) -> Result<()> {
        (self.heal)(machines).with_context(|| format!("failed to heal the fault on {}", self.what))
    }
}

/// Injects a fault. Prints the reason and returns `None` if the host lacks a prerequisite.
type InjectFn = fn(&Machines, &mut ChaCha8Rng) -> Result<Option<ActiveFault>>;

pub struct Fault {
    pub name: &'static str,
    pub about: &'static str,
    /// True if a quorum of servers stays available during this fault. The test then requires the cluster to keep
    /// accepting writes.
    pub is_survived: bool,
    pub begin: InjectFn,
    pub lasts: Duration,
}

/// All faults, in the order in which they run.
pub const ALL: &[Fault] = &[
    fault(
        "upgrade",
        "rolling upgrade to the current binary; first round only",
        true,
        process::upgrade,
    ),
    fault("none", "no fault (baseline)", true, none),
    fault(
        "kill-leader",
        "kill the leader, then restart it",
        true,
        process::kill_leader,
    ),
    fault(
        "isolate",
        "partition one server from all other machines",
        true,
        network::isolate,
    ),
    fault(
        "pause-leader",
        "pause the leader's process with SIGSTOP",
        true,
        process::pause_leader,
    ),
    fault(
        "deaf",
        "drop all packets sent to one server",
        true,
        network::deaf,
    ),
    fault(
        "mute",
        "drop all packets sent by one server",
        true,
        network::mute,
    ),
    fault(
        "flap",
        "partition and reconnect one server several times per second",
        true,
        network::flap,
    ),
    fault(
        "bridge",
        "partition two servers from each other; both still reach the third",
        true,
        network::bridge,
    ),
    fault(
        "kill-follower",
        "kill a follower, then restart it",
        true,
        process::kill_follower,
    ),
    fault(
        "kill-all",
        "kill all servers at once, as in a power failure",
        false,
        process::kill_all,
    ),
    fault(
        "slow-links",
        "add 50 to 150 ms of latency between servers",
        true,
        link::slow,
    ),
    fault(
        "lossy-links",
        "delay 10% of the chunks between servers by a TCP retransmission timeout",
        true,
        link::lossy,
    ),
    fault(
        "full-disk",
        "fill a follower's disk completely",
        true,
        disk::full,
    ),
    fault(
        "slow-disk",
        "repeatedly stall a follower's disk for up to 300 ms",
        true,
        disk::slow,
    ),
    fault(
        "clock",
        "make a follower's clock jump forward and backward by hours",
        true,
        clock::jumps,
    ),
    fault(
        "replace",
        "destroy a server and its disk, remove the member, and join a new one",
        true,
        process::replace,
    ),
    fault(
        "kill-agent",
        "kill a node agent, then restart it",
        true,
        node::kill_agent,
    ),
    fault(
        "lose-node",
        "simulate a power failure on a node, then restart it",
        true,
        node::lose,
    )
    // Keep the node down for 25 seconds, which is long enough for its pods to be rescheduled.
    .with_duration(25),
    fault(
        "cut-off-node",
        "partition one node from all other machines; its pods keep running",
        true,
        network::cut_off_node,
    )
    // Keep the node partitioned for 25 seconds, which is long enough for its pods to be rescheduled.
    .with_duration(25),
];

impl Fault {
    const fn with_duration(self, seconds: u64) -> Fault {
        Fault {
            lasts: Duration::from_secs(seconds),
            ..self
        }
    }
}

const fn fault(
    name: &'static str,
    about: &'static str,
    is_survived: bool,
    begin: InjectFn,
) -> Fault {
    Fault {
        name,
        about,
        is_survived,
        begin,
        lasts: Duration::from_secs(8),
    }
}

#[allow(clippy::unnecessary_wraps)]
fn none(_: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    Ok(Some(ActiveFault::new("nothing".into(), |_| Ok(()))))
}

fn random_machine(names: &[String], random: &mut ChaCha8Rng) -> Result<String> {
    names
        .choose(random)
        .cloned()
        .context("no machine to choose from")
}

/// Returns the name of a random server that is not the Raft leader.
fn follower(machines: &Machines, random: &mut ChaCha8Rng) -> Result<String> {
    random_machine(&machines.members.leader_first()?[1..], random)
}

fn leader(machines: &Machines) -> Result<String> {
    let names = machines.members.leader_first()?;
    names.into_iter().next().context("cluster has no leader")
}

#[deprecated(since = "0.2.0", note = "renamed to `ActiveFault`")]
pub type Ongoing = ActiveFault;
