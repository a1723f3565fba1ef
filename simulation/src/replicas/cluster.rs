//! The state that the replica simulation's driver shares with its server processes.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use trireme_daemon::MembershipView;
use trireme_raft::{Member, Replica};

use super::plan::{Bug, Plan};
use super::transport::ClusterKeys;
use crate::disk::Disk;
use crate::machine::{self, Machines, PEER_PORT};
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

/// A server's latest report on its own health and on its peers.
#[derive(Clone)]
pub struct Report {
    pub is_healthy: bool,
    /// The IDs of the members that do not respond, if the server is the leader.
    pub unresponsive: Vec<u64>,
}

/// The state that the simulation's driver shares with all server processes.
pub struct Cluster {
    pub plan: Plan,
    pub machines: Machines,
    pub record: Record,
    directories: RefCell<BTreeMap<u64, Directory>>,
    first_keys: ClusterKeys,
    /// The keys of the machines that have received other keys than `first_keys`.
    keys: RefCell<BTreeMap<u64, ClusterKeys>>,
    expected_keys: RefCell<ClusterKeys>,
    runtimes: RefCell<BTreeMap<u64, Handle>>,
    reports: RefCell<BTreeMap<u64, Report>>,
    /// The Raft ports of the machines that have moved. A simulated host keeps its IP address, so a new port stands for a
    /// new address.
    moved_ports: RefCell<BTreeMap<u64, u16>>,
    /// The number of times that each machine's server has been renamed.
    renames: RefCell<BTreeMap<u64, u64>>,
    /// The view of the membership with which each machine's server has last responded.
    views: RefCell<BTreeMap<u64, MembershipView>>,
    /// The machines that a machine event has hit. Only their servers may find that they are no longer members.
    pub victims: RefCell<BTreeSet<u64>>,
    /// The IDs of the servers that have exited because they were removed or displaced.
    exclusions: RefCell<BTreeSet<u64>>,
    /// True once a reverted server has been allowed to form a quorum with lagging servers.
    pub may_lose_writes: Cell<bool>,
    /// The machines whose server has stopped because it has writes that the leader lacks.
    pub stopped_with_unique_writes: RefCell<BTreeSet<u64>>,
    /// The machines whose API port a firewall closes to the other servers.
    pub closed_api_ports: RefCell<BTreeSet<u64>>,
    pub clients_enabled: Cell<bool>,
    /// Number of client IDs that have been used.
    pub client_ids: Cell<u64>,
    /// Number of times that a server has exited because no other server has an intact copy.
    pub unrepairable_exits: Cell<u64>,
}

impl Cluster {
    pub fn new(plan: Plan, keys: ClusterKeys) -> Cluster {
        Cluster {
            plan,
            machines: Machines::default(),
            record: Record::default(),
            directories: RefCell::default(),
            first_keys: keys.clone(),
            keys: RefCell::default(),
            expected_keys: RefCell::new(keys),
            runtimes: RefCell::default(),
            reports: RefCell::default(),
            moved_ports: RefCell::default(),
            renames: RefCell::default(),
            views: RefCell::default(),
            victims: RefCell::default(),
            exclusions: RefCell::default(),
            may_lose_writes: Cell::new(false),
            stopped_with_unique_writes: RefCell::default(),
            closed_api_ports: RefCell::default(),
            clients_enabled: Cell::new(false),
            client_ids: Cell::new(0),
            unrepairable_exits: Cell::new(0),
        }
    }

    pub fn directory(&self, machine: u64) -> RefMut<'_, Directory> {
        RefMut::map(self.directories.borrow_mut(), |all| {
            all.entry(machine).or_default()
        })
    }

    pub fn peer_port(&self, machine: u64) -> u16 {
        let moved_port = self.moved_ports.borrow().get(&machine).copied();
        moved_port.unwrap_or(PEER_PORT)
    }

    /// Gives a machine a new address, which its server uses from its next start.
    pub fn change_address(&self, machine: u64) {
        let port = self.peer_port(machine) + 1;
        self.moved_ports.borrow_mut().insert(machine, port);
        self.directory(machine).is_moving = true;
    }

    /// Gives the next server on a machine a new name.
    pub fn rename(&self, machine: u64) {
        *self.renames.borrow_mut().entry(machine).or_default() += 1;
    }

    pub fn view(&self, machine: u64) -> Option<MembershipView> {
        self.views.borrow().get(&machine).cloned()
    }

    pub fn set_view(&self, machine: u64, view: MembershipView) {
        self.views.borrow_mut().insert(machine, view);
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
        if let Some(renames) = self.renames.borrow().get(&machine) {
            member.name = format!("{}-renamed-{renames}", member.name);
        }
        if self.plan.is_witness(machine) && self.plan.bug != Some(Bug::WitnessLeads) {
            member.api_address = Member::WITNESS.to_owned();
        }
        member
    }

    /// Returns the keys in a machine's data directory.
    pub fn keys(&self, machine: u64) -> ClusterKeys {
        let keys = self.keys.borrow().get(&machine).cloned();
        keys.unwrap_or_else(|| self.first_keys.clone())
    }

    pub fn set_keys(&self, machine: u64, keys: ClusterKeys) {
        self.keys.borrow_mut().insert(machine, keys);
    }

    /// Returns the keys of the cluster that the clients use.
    pub fn expected_keys(&self) -> ClusterKeys {
        self.expected_keys.borrow().clone()
    }

    /// Moves the clients and the checkers to another cluster. Servers that start with other keys are then ignored.
    pub fn expect_cluster(&self, keys: ClusterKeys) {
        self.expected_keys.replace(keys);
    }

    pub fn report(&self, machine: u64) -> Option<Report> {
        self.reports.borrow().get(&machine).cloned()
    }

    /// Replaces a server's latest report.
    pub fn set_report(&self, machine: u64, report: Report) {
        self.reports.borrow_mut().insert(machine, report);
    }

    /// Registers the runtime of a server's process, in which [`Cluster::on_leader`] runs requests.
    pub fn set_runtime(&self, machine: u64, runtime: Handle) {
        self.runtimes.borrow_mut().insert(machine, runtime);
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
        let mut running = self.machines.running().into_iter();
        let (_, replica) = running.find(|(running, _)| *running == machine)?;
        let runtime = self.runtimes.borrow().get(&machine)?.clone();
        Some(runtime.spawn(request(replica)))
    }
}
