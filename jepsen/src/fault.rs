//! What is done to the machines of a cluster, and how it is undone. A fault is a function of the machines and of chance; it
//! answers what it did, and what heals it.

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

/// A fault that lasts.
pub struct ActiveFault {
    /// To which machine, and what.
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
        (self.heal)(machines).with_context(|| format!("healing: {}", self.what))
    }
}

/// `None` where this machine lacks what it takes, which is said.
type Begin = fn(&Machines, &mut ChaCha8Rng) -> Result<Option<ActiveFault>>;

pub struct Fault {
    pub name: &'static str,
    pub about: &'static str,
    /// A majority of the servers can work meanwhile, and whoever asks one of them is answered.
    pub is_survived: bool,
    pub begin: Begin,
    pub lasts: Duration,
}

/// In the order in which they are tried.
pub const ALL: &[Fault] = &[
    fault(
        "upgrade",
        "each server in turn goes on with today's program; first only",
        true,
        process::upgrade,
    ),
    fault("none", "nothing is wrong", true, none),
    fault(
        "kill-leader",
        "the leader's process is killed, and starts again",
        true,
        process::kill_leader,
    ),
    fault(
        "isolate",
        "one server and the others hear nothing of each other",
        true,
        network::isolate,
    ),
    fault(
        "pause-leader",
        "the leader's process stands still",
        true,
        process::pause_leader,
    ),
    fault(
        "deaf",
        "one server hears nobody, and is heard",
        true,
        network::deaf,
    ),
    fault(
        "mute",
        "one server is not heard, and hears",
        true,
        network::mute,
    ),
    fault(
        "flap",
        "a server's links break and come back, several times a second",
        true,
        network::flap,
    ),
    fault(
        "bridge",
        "two servers hear only the third",
        true,
        network::bridge,
    ),
    fault(
        "kill-follower",
        "a follower's process is killed, and starts again",
        true,
        process::kill_follower,
    ),
    fault(
        "kill-all",
        "all servers are killed at once, as by a power cut",
        false,
        process::kill_all,
    ),
    fault(
        "slow-links",
        "what the leader and the others say takes 50 to 150 ms",
        true,
        link::slow,
    ),
    fault(
        "lossy-links",
        "every tenth piece between servers comes a retransmission later",
        true,
        link::lossy,
    ),
    fault(
        "full-disk",
        "a follower's disk is full to the last byte",
        true,
        disk::full,
    ),
    fault(
        "slow-disk",
        "a follower's disk stands still for up to 300 ms again and again",
        true,
        disk::slow,
    ),
    fault(
        "clock",
        "a follower's clock jumps by hours, forth and back",
        true,
        clock::jumps,
    ),
    fault(
        "replace",
        "a server is lost with its disk, removed, and a new one joins",
        true,
        process::replace,
    ),
    fault(
        "kill-agent",
        "a node's agent is killed, and starts again",
        true,
        node::kill_agent,
    ),
    fault(
        "lose-node",
        "a node loses its power, and comes back",
        true,
        node::lose,
    )
    // Until its pods live elsewhere.
    .with_duration(25),
    fault(
        "cut-off-node",
        "a node and the others hear nothing of each other; its pods run on",
        true,
        network::cut_off_node,
    )
    // The same.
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

const fn fault(name: &'static str, about: &'static str, is_survived: bool, begin: Begin) -> Fault {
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
        .context("there is no such machine")
}

/// A server that does not lead.
fn follower(machines: &Machines, random: &mut ChaCha8Rng) -> Result<String> {
    random_machine(&machines.members.leader_first()?[1..], random)
}

fn leader(machines: &Machines) -> Result<String> {
    let names = machines.members.leader_first()?;
    names.into_iter().next().context("a leader")
}

#[deprecated(since = "0.2.0", note = "renamed to `ActiveFault`")]
pub type Ongoing = ActiveFault;
