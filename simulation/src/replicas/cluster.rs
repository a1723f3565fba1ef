//! The state that the replica simulation's driver shares with its server processes.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use trireme_daemon::MembershipView;
use trireme_raft::{Member, Replica};

use super::plan::{Bug, Plan};
use super::transport::ClusterKeys;
use crate::disk::Disk;
use crate::machine::{self, InstalledServer, Machines, PEER_PORT};
use crate::record::Record;

/// The files that a server keeps outside its store.
#[derive(Default)]
pub struct Directory {
    /// The members that the server last knew of.
    pub members: BTreeMap<u64, Member>,
    /// True if the current store has been found to be damaged.
    pub is_damaged: bool,
    /// True if the server has replaced its store and is not yet a voter again.
    pub is_refilling: bool,
    /// True from a change of the server's address until the cluster has accepted it.
    pub is_moving: bool,
    /// True while the store looks empty, because its disk is not mounted.
    pub is_store_unmounted: bool,
    /// True while `server.json` and its copy are missing.
    pub has_lost_identity: bool,
    /// True once the server has learned that a forced recovery has replaced its cluster.
    pub is_fenced: bool,
}

/// The state of a machine, other than its [`Directory`] and its store.
#[derive(Default)]
pub struct MachineState {
    pub keys: ClusterKeys,
    /// The runtime of the server's process, in which [`Cluster::on_server`] runs requests.
    pub runtime: Option<Handle>,
    /// The server's latest report on its own health.
    pub is_healthy: bool,
    /// The IDs of the members that the server has last reported as unresponsive, if it is the leader.
    pub unresponsive: Vec<u64>,
    /// The view of the membership with which the server has last responded.
    pub view: Option<MembershipView>,
    /// The number of times that the machine has moved. A simulated host keeps its IP address, so a new Raft port stands
    /// for a new address.
    moves: u16,
    /// The number of times that the server has been renamed.
    pub renames: u64,
    /// True once the server has stopped because it has writes that the leader lacks.
    pub stopped_with_unique_writes: bool,
}

/// The state that the simulation's driver shares with all server processes.
pub struct Cluster {
    pub plan: Plan,
    pub machines: Machines,
    pub record: Record,
    directories: RefCell<BTreeMap<u64, Directory>>,
    states: RefCell<BTreeMap<u64, MachineState>>,
    /// The keys of the cluster that the clients and the checkers use. Servers that start with other keys are ignored.
    pub expected_keys: RefCell<ClusterKeys>,
    /// The machines that a machine event has hit. Only their servers may find that they are no longer members.
    pub victims: RefCell<BTreeSet<u64>>,
    /// The IDs of the servers that have exited because they were removed or displaced.
    exclusions: RefCell<BTreeSet<u64>>,
    /// True once a reverted server has been allowed to form a quorum with lagging servers.
    pub may_lose_writes: Cell<bool>,
    /// The machines whose API port a firewall closes to the other servers.
    pub closed_api_ports: RefCell<BTreeSet<u64>>,
    pub clients_enabled: Cell<bool>,
    /// Number of client IDs that have been used.
    pub client_ids: Cell<u64>,
    /// True once a server has exited because no other server has an intact copy.
    pub has_unrepairable_exit: Cell<bool>,
}

impl Cluster {
    pub fn new(plan: Plan, keys: ClusterKeys) -> Cluster {
        Cluster {
            plan,
            machines: Machines::default(),
            record: Record::default(),
            directories: RefCell::default(),
            states: RefCell::default(),
            expected_keys: RefCell::new(keys),
            victims: RefCell::default(),
            exclusions: RefCell::default(),
            may_lose_writes: Cell::new(false),
            closed_api_ports: RefCell::default(),
            clients_enabled: Cell::new(false),
            client_ids: Cell::new(0),
            has_unrepairable_exit: Cell::new(false),
        }
    }

    pub fn directory(&self, machine: u64) -> RefMut<'_, Directory> {
        let directories = self.directories.borrow_mut();
        RefMut::map(directories, |all| all.entry(machine).or_default())
    }

    pub fn state(&self, machine: u64) -> RefMut<'_, MachineState> {
        let states = self.states.borrow_mut();
        RefMut::map(states, |all| all.entry(machine).or_default())
    }

    pub fn installed(&self, machine: u64) -> Result<InstalledServer> {
        let installed = self.machines.installed(machine);
        installed.with_context(|| format!("machine {machine} has no disk"))
    }

    pub fn disk(&self, machine: u64) -> Result<Arc<Disk>> {
        Ok(self.installed(machine)?.disk)
    }

    pub fn peer_port(&self, machine: u64) -> u16 {
        PEER_PORT + self.state(machine).moves
    }

    /// Gives a machine a new address, which its server uses from its next start.
    pub fn change_address(&self, machine: u64) {
        self.state(machine).moves += 1;
        self.directory(machine).is_moving = true;
    }

    /// Records that the server `id` exits because it was removed or displaced.
    pub fn record_exclusion(&self, id: u64) {
        self.exclusions.borrow_mut().insert(id);
    }

    /// Returns true if an exclusion of the server `id` has been recorded since the last call.
    pub fn take_exclusion(&self, id: u64) -> bool {
        self.exclusions.borrow_mut().remove(&id)
    }

    /// Returns the membership record that a machine's server should have.
    pub fn member(&self, machine: u64) -> Member {
        let mut member = machine::member(machine);
        member.peer_address = format!("{}:{}", member.name, self.peer_port(machine));
        let renames = self.state(machine).renames;
        if renames > 0 {
            member.name = format!("{}-renamed-{renames}", member.name);
        }
        if self.plan.is_witness(machine) && self.plan.bug != Some(Bug::WitnessLeads) {
            member.api_address = Member::WITNESS.to_owned();
        }
        member
    }

    /// Returns the keys in a machine's data directory.
    pub fn keys(&self, machine: u64) -> ClusterKeys {
        self.state(machine).keys.clone()
    }

    /// Gives a machine a server ID and an empty store.
    pub fn install(&self, machine: u64, id: u64) {
        let disk = Disk::new(rand::random(), self.plan.disk);
        match self.plan.bug {
            Some(Bug::DamageIgnored) => disk.ignore_wal_damage(),
            Some(Bug::SyncSkipped) => disk.skip_syncs(),
            _ => {}
        }
        self.machines.install(machine, id, disk);
    }

    /// Runs a request in the leader's process, as the API server would. Returns `None` if there is no leader, or if
    /// the leader is the witness, which has no API.
    pub fn on_leader<F>(
        &self,
        request: impl FnOnce(Arc<Replica>) -> F,
    ) -> Option<JoinHandle<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let machine = self.machines.leader()?;
        if self.member(machine).is_witness() {
            return None;
        }
        self.on_server(machine, request)
    }

    /// Runs a request in a server's process. Returns `None` if that server is not running.
    pub fn on_server<F>(
        &self,
        machine: u64,
        request: impl FnOnce(Arc<Replica>) -> F,
    ) -> Option<JoinHandle<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let replica = self.machines.running().remove(&machine)?;
        let runtime = self.state(machine).runtime.clone()?;
        Some(runtime.spawn(request(replica)))
    }
}
