//! Fault injection (Jepsen's nemesis). Each fault is a function that takes the cluster and a random number generator.
//! The function injects the fault, and returns a description of what it did and a closure that heals the fault.

mod clock;
pub mod combination;
pub mod corruption;
mod credentials;
pub mod disk;
mod late_servers;
mod link;
mod machine;
mod network;
mod node;
mod process;
mod reboot;
mod store_file;

use std::time::Duration;

use anyhow::{Context, Result};
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use self::machine::disaster::{self, Recovery};
pub use self::machine::witness::assign_zones;
use self::machine::witness::{self, Zone};
use self::machine::{Impact, Target, boot, clone, late_mount, procedures, revert};
pub(crate) use self::store_file::DamagedFile;
use self::store_file::FileKind;
use crate::cluster::Machines;
use crate::workload::Verdict;

pub(crate) const DEFAULT_DURATION: Duration = Duration::from_secs(8);

type Heal = Box<dyn FnOnce(&Machines) -> Result<()>>;

/// A fault that has been injected and not yet healed.
pub struct ActiveFault {
    /// Describes the machines that the fault was injected into, for the test report.
    pub what: String,
    heal: Heal,
    /// The files that the fault has damaged, each with the name of its server.
    pub(crate) damage: Vec<(String, DamagedFile)>,
    /// An additional check and its name. The check runs just before the fault is healed.
    pub(crate) check: Option<(&'static str, Box<dyn FnOnce() -> Verdict>)>,
    /// Set if the fault is or includes a machine event.
    pub(crate) impact: Option<Impact>,
}

impl ActiveFault {
    fn new(what: String, heal: impl FnOnce(&Machines) -> Result<()> + 'static) -> Self {
        Self {
            what,
            heal: Box::new(heal),
            damage: Vec::new(),
            check: None,
            impact: None,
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
        "kill all servers at once; their unsynced writes survive",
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
        "host-drift",
        "remove or alter a node's nftables rules, routes, addresses, links and sysctls",
        true,
        node::host_drift,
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
        "node-power-loss",
        "cut the power of a node that has just started a pod; the node loses its unsynced writes",
        true,
        node::power_loss,
    ),
    fault(
        "cut-off-node",
        "partition one node from all other machines; its pods keep running",
        true,
        network::cut_off_node,
    )
    // Keep the node partitioned for 25 seconds, which is long enough for its pods to be rescheduled.
    .with_duration(25),
    fault(
        "power-loss",
        "cut the power of all servers, which lose their unsynced writes",
        false,
        process::power_loss,
    )
    // The length of a power outage makes no difference to the data, so keep it short.
    .with_duration(2),
    fault(
        "leader-power-loss",
        "cut the power of the leader, which loses its unsynced writes",
        true,
        process::leader_power_loss,
    ),
    fault(
        "leader-full-disk",
        "fill the leader's disk completely",
        true,
        disk::leader_full,
    ),
    fault(
        "leader-slow-disk",
        "repeatedly stall the leader's disk for up to 300 ms",
        true,
        disk::leader_slow,
    ),
    fault(
        "hung-disk",
        "block all writes to a follower's disk",
        true,
        disk::hung,
    )
    // Keep the disk hung for 15 seconds, which is longer than the timeout of a write.
    .with_duration(15),
    fault(
        "leader-hung-disk",
        "block all writes to the leader's disk",
        true,
        disk::leader_hung,
    )
    // Keep the disk hung for 15 seconds, which is longer than the timeout of a write.
    .with_duration(15),
    fault(
        "leader-clock",
        "make the leader's clock jump forward and backward by hours",
        true,
        clock::leader_jumps,
    ),
    fault(
        "late-servers",
        "kill the only server that existed when the node agents started",
        true,
        late_servers::fail_over,
    )
    // Keep the server down for 12 seconds, which is longer than the duration of a node's Lease.
    .with_duration(12),
    fault(
        "corrupt-wal",
        "flip a bit in, or truncate, a write-ahead log",
        true,
        |machines, random| corruption::file(machines, random, FileKind::Wal),
    ),
    fault(
        "corrupt-sst",
        "flip a bit in, or truncate, an SST file",
        true,
        |machines, random| corruption::file(machines, random, FileKind::Sst),
    ),
    fault(
        "corrupt-manifest",
        "flip a bit in, or truncate, RocksDB's MANIFEST file",
        true,
        |machines, random| corruption::file(machines, random, FileKind::Manifest),
    ),
    fault(
        "corrupt-current",
        "flip a bit in, or truncate, RocksDB's CURRENT file",
        true,
        |machines, random| corruption::file(machines, random, FileKind::Current),
    ),
    fault(
        "corrupt-options",
        "flip a bit in, or truncate, RocksDB's OPTIONS file",
        true,
        |machines, random| corruption::file(machines, random, FileKind::Options),
    )
    // Wait 35 seconds, so that a running server scrubs its store while the file is damaged.
    .with_duration(35),
    fault(
        "corrupt-metadata",
        "flip a bit in, or truncate, the file store.json",
        true,
        |machines, random| corruption::file(machines, random, FileKind::Metadata),
    ),
    fault(
        "corrupt-synced",
        "flip a bit in, or truncate, the file that records the last synced write",
        true,
        |machines, random| corruption::file(machines, random, FileKind::SyncMarker),
    )
    // Wait 35 seconds, so that a running server scrubs its store while the file is damaged.
    .with_duration(35),
    fault(
        "corrupt-snapshot",
        "flip a bit in, or truncate, a Raft snapshot that a follower needs",
        true,
        corruption::snapshot,
    ),
    fault(
        "revert",
        "revert a server to an earlier copy of its disk",
        true,
        revert::to_any_copy,
    ),
    fault(
        "revert-first",
        "revert the first server to a copy from before the others joined",
        true,
        revert::to_single_member,
    ),
    fault(
        "clone",
        "start a copy of a running server at another address",
        true,
        clone::of_running_server,
    )
    // The clone has already exited when the injection ends.
    .with_duration(2),
    fault(
        "clone-stopped",
        "kill a server, and start a copy of it at another address",
        true,
        clone::of_stopped_server,
    ),
    fault(
        "reinstall",
        "restart a joined server with an empty data directory",
        true,
        |machines, random| revert::reinstall(machines, random, Target::Joined),
    ),
    fault(
        "reinstall-first",
        "restart the first server with an empty data directory, then replace it",
        true,
        |machines, random| revert::reinstall(machines, random, Target::First),
    ),
    fault(
        "late-store",
        "mount a server's store after the server has started",
        true,
        late_mount::store,
    ),
    fault(
        "late-stores",
        "mount the stores of a majority after those servers have started",
        false,
        late_mount::stores,
    )
    // Wait 20 seconds, which is longer than a server waits for its store.
    .with_duration(20),
    fault(
        "late-store-refilled",
        "mount a server's store after the server has refilled it",
        true,
        |machines, random| late_mount::after_refill(machines, random, Target::Any, "store"),
    )
    // Wait 20 seconds, which is longer than a server waits for its store.
    .with_duration(20),
    fault(
        "late-mount",
        "mount a joined server's data directory after the server has started",
        true,
        |machines, random| late_mount::after_refill(machines, random, Target::Joined, ""),
    ),
    fault(
        "late-mount-first",
        "mount the first server's data directory after the server has started",
        true,
        |machines, random| late_mount::after_refill(machines, random, Target::First, ""),
    ),
    fault(
        "boot-clock",
        "boot a server with a clock that is wrong by days or years",
        true,
        boot::wrong_clock,
    ),
    fault(
        "boot-clocks",
        "boot all servers with a clock that is wrong by days or years",
        false,
        boot::wrong_clocks,
    ),
    fault(
        "new-hostname",
        "boot a server under another hostname",
        true,
        boot::new_hostname,
    ),
    fault(
        "new-address",
        "change a server's address, then change it back",
        true,
        boot::new_address,
    ),
    fault(
        "rename",
        "change a server's name, then change it back",
        true,
        procedures::rename,
    ),
    fault(
        "rejoin",
        "remove a server and reboot it, then rejoin it",
        true,
        procedures::rejoin,
    ),
    fault(
        "interrupted-set-aside",
        "kill `trireme store set-aside` halfway and reboot, then rejoin the server",
        true,
        procedures::interrupted_set_aside,
    ),
    fault(
        "needless-recovery",
        "force a recovery on one server while the others have a quorum",
        true,
        procedures::needless_recovery,
    ),
    fault(
        "lost-identity",
        "boot a server without server.json and its copy, then put the file back",
        true,
        procedures::lost_identity,
    )
    // The server exits at once.
    .with_duration(3),
    fault(
        "forced-recovery",
        "kill all servers, recover from the leader, and let the old servers return",
        false,
        |machines, random| disaster::forced_recovery(machines, random, Recovery::Plain),
    ),
    fault(
        "interrupted-recovery",
        "like forced-recovery, but kill the command halfway and repeat it",
        false,
        |machines, random| disaster::forced_recovery(machines, random, Recovery::Interrupted),
    ),
    fault(
        "interrupted-salvage",
        "like interrupted-recovery, with --accept-data-loss",
        false,
        |machines, random| {
            disaster::forced_recovery(machines, random, Recovery::InterruptedSalvage)
        },
    ),
    fault(
        "restore-copy",
        "replace the only server by a copy of its data directory, and recover it",
        false,
        |machines, random| disaster::forced_recovery(machines, random, Recovery::FromCopy),
    ),
    fault(
        "misplaced-restore",
        "restore a backup on one server while the others keep running",
        true,
        disaster::misplaced_restore,
    ),
    fault(
        "lose-leader-site",
        "with a witness 100 ms away, lose the leader's site while the other site lags",
        true,
        |machines, random| witness::lose_zone(machines, random, Zone::LeaderSite),
    ),
    fault(
        "lose-follower-site",
        "with a witness 100 ms away, lose the site without the leader",
        true,
        |machines, random| witness::lose_zone(machines, random, Zone::FollowerSite),
    ),
    fault(
        "lose-witness",
        "lose a witness that is 100 ms away",
        true,
        |machines, random| witness::lose_zone(machines, random, Zone::Witness),
    ),
    fault(
        "revoke",
        "revoke a user's certificates, and kill the leader meanwhile",
        true,
        credentials::revoke,
    ),
    fault(
        "rotate-keys",
        "rotate the peer CA, the service account key and the root key, and kill the leader meanwhile",
        true,
        credentials::rotate,
    ),
    fault(
        "reboot",
        "take all servers through `trireme reboot`",
        true,
        reboot::servers,
    )
    // The reboots have already happened when the injection ends.
    .with_duration(2),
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
        lasts: DEFAULT_DURATION,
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
    let followers = &machines.members.leader_first()?[1..];
    random_machine(&combination::unreserved(machines, followers), random)
}

fn leader(machines: &Machines) -> Result<String> {
    let names = machines.members.leader_first()?;
    names.into_iter().next().context("cluster has no leader")
}

/// Returns true if the cluster keeps its quorum without one server. Otherwise, prints that `fault` is skipped.
fn has_three_servers(machines: &Machines, fault: &str) -> bool {
    let is_enough = machines.servers.len() >= 3;
    if !is_enough {
        println!("{fault}: skipped: the cluster has fewer than three servers");
    }
    is_enough
}

/// Returns true if the cluster has more than one server. Otherwise, prints that `fault` is skipped.
fn has_other_servers(machines: &Machines, fault: &str) -> bool {
    let has_others = machines.servers.len() > 1;
    if !has_others {
        println!("{fault}: skipped: the cluster has only one server");
    }
    has_others
}

/// Returns a runtime for the API requests that a fault sends.
pub(crate) fn client_runtime() -> Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    Ok(builder.enable_all().build()?)
}

#[deprecated(since = "0.2.0", note = "renamed to `ActiveFault`")]
pub type Ongoing = ActiveFault;
