//! Simulated machines. A machine keeps its name and address, but its server ID and disk can be replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use trireme_raft::{Member, Release, Replica, ReplicaStatus};
use trireme_sync::lock;

use crate::disk::{CrashOutcome, Disk};
use crate::record::Record;
use crate::sim::Sim;

/// The port on which a server accepts Raft traffic.
pub const PEER_PORT: u16 = 7000;
/// The port on which a server accepts API clients.
pub const API_PORT: u16 = 6443;

/// Returns the host name of a machine.
pub fn name(machine: u64) -> String {
    format!("server-{machine}")
}

/// Returns the membership record of a machine.
pub fn member(machine: u64) -> Member {
    let name = name(machine);
    Member {
        peer_address: format!("{name}:{PEER_PORT}"),
        api_address: format!("{name}:{API_PORT}"),
        name,
    }
}

/// The server that is installed on a simulated machine: its Raft ID and its disk.
#[derive(Clone)]
pub struct InstalledServer {
    /// The server ID in the Raft membership. It is never reused for another disk.
    pub id: u64,
    pub disk: Arc<Disk>,
}

/// All machines, and the server processes that currently run on them.
#[derive(Clone, Default)]
pub struct Machines {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    installed: BTreeMap<u64, InstalledServer>,
    running: BTreeMap<u64, Arc<Replica>>,
    /// Machines whose server has exited and is waiting to be restarted.
    exited: BTreeSet<u64>,
    /// The Trireme release that each machine runs, by machine number. A machine without an entry runs the current
    /// release.
    releases: BTreeMap<u64, Release>,
    /// Pending requests to change the release of a machine.
    release_changes: Vec<(u64, Release)>,
    /// Pending requests to wipe a machine's disk, as pairs of machine number and new server ID.
    wipes: Vec<(u64, u64)>,
    /// Number of snapshots that were installed on disks that have since been wiped.
    snapshots_on_wiped_disks: u64,
}

impl Machines {
    pub fn install(&self, machine: u64, id: u64, disk: Arc<Disk>) {
        let mut inner = lock(&self.inner);
        let server = InstalledServer { id, disk };
        if let Some(old) = inner.installed.insert(machine, server) {
            inner.snapshots_on_wiped_disks += old.disk.installed();
        }
    }

    pub fn installed(&self, machine: u64) -> Option<InstalledServer> {
        lock(&self.inner).installed.get(&machine).cloned()
    }

    pub fn disk(&self, machine: u64) -> Option<Arc<Disk>> {
        self.installed(machine).map(|installed| installed.disk)
    }

    pub fn disks(&self) -> Vec<(u64, Arc<Disk>)> {
        let inner = lock(&self.inner);
        let disks = inner.installed.iter();
        disks
            .map(|(machine, installed)| (*machine, installed.disk.clone()))
            .collect()
    }

    pub fn count(&self) -> u64 {
        lock(&self.inner).installed.len() as u64
    }

    /// Returns the server ID of each machine.
    pub fn installed_ids(&self) -> BTreeMap<u64, u64> {
        let inner = lock(&self.inner);
        let ids = inner.installed.iter();
        ids.map(|(machine, installed)| (*machine, installed.id))
            .collect()
    }

    /// Requests that a machine's disk is wiped, and that its server restarts with a new ID.
    pub fn wipe(&self, machine: u64, id: u64) {
        lock(&self.inner).wipes.push((machine, id));
    }

    /// Removes and returns the pending requests to wipe a disk, as pairs of machine number and new server ID.
    pub fn take_wipes(&self) -> Vec<(u64, u64)> {
        std::mem::take(&mut lock(&self.inner).wipes)
    }

    pub fn release(&self, machine: u64) -> Release {
        let inner = lock(&self.inner);
        inner.releases.get(&machine).copied().unwrap_or_default()
    }

    /// Sets the release that the machine's server runs from its next start.
    pub fn set_release(&self, machine: u64, release: Release) {
        lock(&self.inner).releases.insert(machine, release);
    }

    /// Requests that a machine's server is restarted with another release.
    pub fn change_release(&self, machine: u64, release: Release) {
        lock(&self.inner).release_changes.push((machine, release));
    }

    pub fn take_release_changes(&self) -> Vec<(u64, Release)> {
        std::mem::take(&mut lock(&self.inner).release_changes)
    }

    /// Returns the highest finalized cluster version that any running server knows.
    pub fn cluster_version(&self) -> u32 {
        let statuses = self.statuses();
        let versions = statuses.iter().map(|status| status.cluster_version);
        versions.max().unwrap_or(0)
    }

    /// Returns the total number of snapshots installed on all disks, including wiped ones.
    pub fn snapshots_installed(&self) -> u64 {
        let inner = lock(&self.inner);
        let now = inner.installed.values();
        inner.snapshots_on_wiped_disks
            + now.map(|installed| installed.disk.installed()).sum::<u64>()
    }

    pub fn started(&self, machine: u64, replica: Arc<Replica>) {
        lock(&self.inner).running.insert(machine, replica);
    }

    /// Records that the machine's server process has stopped.
    pub fn stopped(&self, machine: u64) {
        let mut inner = lock(&self.inner);
        inner.running.remove(&machine);
        inner.exited.remove(&machine);
    }

    /// Stops a machine's server. Its disk keeps a prefix of the unsynced writes and discards the torn rest. The peers
    /// see their connections close only if the machine stays powered.
    pub fn crash(&self, sim: &mut Sim, machine: u64, loses_power: bool) -> CrashOutcome {
        match loses_power {
            true => sim.cut_power(name(machine)),
            false => sim.crash(name(machine)),
        }
        self.stopped(machine);
        let disk = self.disk(machine);
        disk.map(|disk| disk.crash()).unwrap_or_default()
    }

    /// Records that the machine's server process is exiting by itself.
    pub fn mark_exited(&self, machine: u64) {
        lock(&self.inner).exited.insert(machine);
    }

    pub fn exited(&self) -> BTreeSet<u64> {
        lock(&self.inner).exited.clone()
    }

    /// Returns the replica of each running server, by machine.
    pub fn running(&self) -> BTreeMap<u64, Arc<Replica>> {
        lock(&self.inner).running.clone()
    }

    /// Returns the status of each running server.
    pub fn statuses(&self) -> Vec<ReplicaStatus> {
        let running = self.running().into_values();
        running.map(|replica| replica.status()).collect()
    }

    /// Writes the status of each running server to the trace.
    pub fn note_statuses(&self, record: &Record) {
        for (machine, replica) in self.running() {
            record.note(&name(machine), format_args!("{:?}", replica.status()));
        }
    }

    /// Returns the machine of the current leader. If several servers consider themselves leader, returns the one with
    /// the highest term.
    pub fn leader(&self) -> Option<u64> {
        let leading = self.running().into_iter().filter_map(|(machine, replica)| {
            let leadership = *replica.leadership().borrow();
            leadership.is_leader.then_some((leadership.term, machine))
        });
        leading.max().map(|(_, machine)| machine)
    }

    pub fn leader_replica(&self) -> Option<Arc<Replica>> {
        self.running().remove(&self.leader()?)
    }

    /// Picks the target of a fault: the leader with probability 0.5, and otherwise any machine.
    pub fn victim(&self, random: &mut ChaCha8Rng) -> u64 {
        let target_leader = random.random_bool(0.5);
        let any = random.random_range(1..=self.count());
        self.leader().filter(|_| target_leader).unwrap_or(any)
    }
}
