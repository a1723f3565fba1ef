//! `simulation machines`: machines that are reverted, reinstalled, moved, mounted late, booted with a wrong clock or blocked by
//! a firewall.
//!
//! In each round, events hit a minority of the machines, and random faults overlap with the recovery. One of the
//! [operator events](super::operator_events) follows. No acknowledged write may be lost, and every server must become an
//! intact voter again.
//!
//! Half of the runs continue with a [disaster](super::disaster).
//!
//! In the last phase, a reverted server forms a quorum with lagging servers. Raft then loses acknowledged writes, but
//! the loss must not be silent.

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use trireme_raft::repair::new_server_id;

use super::client;
use super::operator_events::VERY_LATE_MOUNT;
use super::world::{Remedy, World};
use crate::keys;
use crate::machine::{InstalledServer, name};

const ROUNDS: usize = 3;
/// Duration of the random faults in each round.
const FAULTS_MS: u64 = 5_000;
/// Time within which a leader that its followers cannot connect to must be replaced.
const TRANSFER_MS: u64 = 30_000;
/// The key whose write the reverted server forgets in the last phase.
const FORGOTTEN_KEY: &str = "/forgotten";
/// Time within which a connected quorum must acknowledge the write of `FORGOTTEN_KEY`.
const WRITE_MS: u64 = 20_000;
/// The numbers of days by which a wrong clock is ahead. Certificates last for one year.
const CLOCK_ERRORS_DAYS: [i64; 4] = [-3650, -3, 3, 3650];

#[derive(Clone, Copy, ValueEnum)]
enum Event {
    Revert,
    Reinstall,
    NewAddress,
    BlockedLeader,
    LateMount,
    WrongClock,
    LostIdentity,
}

/// A VM snapshot.
struct DiskCopy {
    /// The name that the server had.
    name: String,
    server: InstalledServer,
}

impl World {
    pub(super) fn run_machine_phases(&mut self) -> Result<()> {
        self.start()?;
        let mut copies = Vec::new();
        for _ in 0..ROUNDS {
            copies.extend(self.copy_disks()?);
            self.run_round(&copies)?;
            self.run_operator_event()?;
        }
        self.check_history()?;

        if let Some(copy) = copies.choose(&mut self.random)
            && self.random.random()
        {
            self.run_disaster(copy.server.clone())?;
            copies.clear();
        }

        // Only in these clusters are a reverted server and a minority a quorum.
        if ![3, 5].contains(&self.cluster.plan.servers) {
            return Ok(());
        }
        copies.extend(self.copy_disks()?);
        self.check_loss_is_reported(&copies)
    }

    fn run_round(&mut self, copies: &[DiskCopy]) -> Result<()> {
        let machines = self.shuffled_servers();
        let mut events = Event::value_variants().to_vec();
        events.shuffle(&mut self.random);
        let minority = self.cluster.plan.minority();
        for (event, machine) in events.into_iter().zip(machines).take(minority) {
            match event {
                Event::Revert => self.revert_behind_quorum(machine, copies)?,
                Event::Reinstall => self.reinstall(machine),
                Event::NewAddress => self.change_address(machine),
                Event::BlockedLeader => self.block_leader()?,
                Event::LateMount => {
                    self.make_victim(machine);
                    self.boot_without_store(machine)?;
                }
                Event::WrongClock => {
                    self.make_victim(machine);
                    self.boot_with_wrong_clock(machine);
                }
                Event::LostIdentity => self.boot_without_identity(machine),
            }
        }
        if !self.unmounted.is_empty() && self.random.random() {
            self.run_for(VERY_LATE_MOUNT.as_millis() as u64)?;
        }

        self.run_overlapping_faults()?;
        self.mount_stores();
        self.recover()
    }

    /// Injects random faults for a while, and ends them.
    pub(super) fn run_overlapping_faults(&mut self) -> Result<()> {
        self.inject_random_faults(FAULTS_MS)?;
        self.heal();
        Ok(())
    }

    /// Waits until the cluster has recovered from all events.
    pub(super) fn recover(&mut self) -> Result<()> {
        self.wait_until_healthy()?;
        self.expects_quarantine = false;
        self.wait_for_progress("after machine events")?;
        self.wait_until_healthy()?;
        self.cluster.victims.borrow_mut().clear();
        Ok(())
    }

    /// Counts a machine as failed until [`recover`](Self::recover), although it may look intact.
    pub(super) fn make_victim(&mut self, machine: u64) {
        self.cluster.victims.borrow_mut().insert(machine);
        self.damaged.insert(machine);
        self.expects_quarantine = true;
    }

    /// Takes a snapshot of a machine's disk.
    pub(super) fn copy_of(&mut self, machine: u64) -> Result<InstalledServer> {
        let InstalledServer { id, disk } = self.cluster.installed(machine)?;
        let disk = disk.copy(self.random.random());
        Ok(InstalledServer { id, disk })
    }

    fn copy_disks(&mut self) -> Result<Vec<DiskCopy>> {
        let mut copies = Vec::new();
        for machine in self.servers() {
            copies.push(DiskCopy {
                name: self.cluster.member(machine).name,
                server: self.copy_of(machine)?,
            });
        }
        Ok(copies)
    }

    /// Reverts a stopped machine to one of `candidates`.
    fn revert(&mut self, machine: u64, candidates: &[&DiskCopy]) -> Result<()> {
        let copy = candidates.choose(&mut self.random);
        let copy = copy.with_context(|| format!("{} has no copy", name(machine)))?;
        let InstalledServer { id, disk } = &copy.server;
        let message = format_args!("{} is reverted to a copy with the ID {id}", name(machine));
        self.record_fault(message);
        let disk = disk.copy(self.random.random());
        self.cluster.machines.install(machine, *id, disk);
        Ok(())
    }

    /// Reverts a machine once a quorum of the others has all entries that it acknowledged, so that no write can be lost.
    /// The copy can be from before a repair. A copy from before a rename is a removed server.
    fn revert_behind_quorum(&mut self, machine: u64, copies: &[DiskCopy]) -> Result<()> {
        self.stop(machine, true);
        self.wait_for_progress("while a machine was down")?;

        let current_name = self.cluster.member(machine).name;
        let candidates = copies.iter().filter(|copy| copy.name == current_name);
        self.revert(machine, &candidates.collect::<Vec<_>>())?;
        self.make_victim(machine);
        self.schedule(0, Remedy::Start(machine));
        Ok(())
    }

    /// Reboots a machine without mounting the disk of its store.
    pub(super) fn boot_without_store(&mut self, machine: u64) -> Result<()> {
        self.record_fault(format_args!("{} boots without its store", name(machine)));
        self.power_cycle(machine, 0);
        self.cluster.directory(machine).is_store_unmounted = true;
        self.unmounted
            .insert(machine, self.cluster.installed(machine)?);
        Ok(())
    }

    /// Reboots a machine with a wall clock that is wrong until the faults are healed.
    pub(super) fn boot_with_wrong_clock(&mut self, machine: u64) {
        let days = self.choose(&CLOCK_ERRORS_DAYS);
        self.record_fault(format_args!("{} boots {days} days ahead", name(machine)));
        self.power_cycle(machine, 0);
        self.sim
            .set_wall_clock_error(name(machine), days * 24 * 3600);
        self.schedule(u64::MAX, Remedy::CorrectClock(machine));
    }

    /// Reboots a machine without `server.json`, which is put back when the faults are healed.
    fn boot_without_identity(&mut self, machine: u64) {
        self.record_fault(format_args!("{} boots without its identity", name(machine)));
        self.make_victim(machine);
        self.power_cycle(machine, 0);
        self.cluster.directory(machine).has_lost_identity = true;
        self.schedule(u64::MAX, Remedy::RestoreIdentity(machine));
    }

    /// Mounts the missing disks. A server that has refilled its store restarts, and finds the store of an earlier ID.
    pub(super) fn mount_stores(&mut self) {
        let cluster = self.cluster.clone();
        for (machine, mounted) in std::mem::take(&mut self.unmounted) {
            cluster.record.note(&name(machine), "has its store mounted");
            cluster.directory(machine).is_store_unmounted = false;
            let current = cluster.machines.installed(machine);
            if let Some(refilled) = current.filter(|current| current.id != mounted.id) {
                self.power_cycle(machine, 0);
                cluster.machines.install(machine, refilled.id, mounted.disk);
                cluster.directory(machine).is_damaged = true;
            }
        }
    }

    /// Gives a machine an empty disk. Its server joins under a new ID, with its old name and address.
    fn reinstall(&mut self, machine: u64) {
        self.record_fault(format_args!("{} is reinstalled", name(machine)));
        self.power_cycle(machine, 0);
        self.cluster.install(machine, new_server_id());
        self.cluster.directory(machine).is_refilling = true;
        self.damaged.insert(machine);
    }

    /// Restarts a machine at a new address. It counts as damaged until the membership has that address, because the
    /// leader cannot reach it before.
    fn change_address(&mut self, machine: u64) {
        self.record_fault(format_args!("{} moves", name(machine)));
        self.power_cycle(machine, 0);
        self.cluster.change_address(machine);
        self.make_victim(machine);
    }

    /// Blocks the connections to the leader for the rest of the round. Another server must take over.
    fn block_leader(&mut self) -> Result<()> {
        self.wait_for_progress("before the leader was blocked")?;
        let Some(blocked) = self.cluster.machines.leader() else {
            return Ok(());
        };
        self.record_fault(format_args!("connections to {} are blocked", name(blocked)));
        self.sim.set_inbound_blocked(name(blocked), true);
        self.schedule(u64::MAX, Remedy::UnblockInbound(blocked));

        let failure = "a leader that accepts no connections was not replaced";
        self.wait(TRANSFER_MS, failure, |world| {
            let leader = world.cluster.machines.leader();
            leader.is_some_and(|leader| leader != blocked)
        })?;
        self.wait_for_progress("while a server accepted no connections")
    }

    /// Lets a reverted server and a lagging minority elect a leader that lacks an acknowledged write. Each server that has
    /// applied the write must report it, and all replicas must be equal in the end.
    fn check_loss_is_reported(&mut self, copies: &[DiskCopy]) -> Result<()> {
        let cluster = self.cluster.clone();
        let mut holders = self.shuffled_servers();
        let lagging = holders.split_off(holders.len() - cluster.plan.minority());
        let reverted = holders.remove(0);

        cluster.clients_enabled.set(true);
        for machine in &lagging {
            self.stop(*machine, true);
        }
        self.write_forgotten_key()?;

        let statuses = cluster.machines.statuses();
        let forgotten_term = statuses.iter().map(|status| status.term).max().unwrap_or(0);
        for machine in holders.iter().chain([&reverted]) {
            self.stop(*machine, true);
        }
        cluster.may_lose_writes.set(true);
        let id = self.cluster.installed(reverted)?.id;
        let candidates = copies.iter().filter(|copy| copy.server.id == id);
        self.revert(reverted, &candidates.collect::<Vec<_>>())?;
        for machine in lagging.iter().chain([&reverted]) {
            self.schedule(0, Remedy::Start(*machine));
        }
        self.elect_leader_from(forgotten_term)?;

        for machine in &holders {
            self.schedule(0, Remedy::Start(*machine));
        }
        self.wait_until_healthy()?;
        self.converge()?;

        if self.has_forgotten_key() {
            return Ok(());
        }
        for holder in holders {
            let has_reported = cluster.state(holder).stopped_with_unique_writes;
            let host = name(holder);
            ensure!(has_reported, "{host} silently lost an acknowledged write");
        }
        Ok(())
    }

    /// Restarts leaders until one makes progress in `term` or a later one.
    ///
    /// A reverted server also forgets its votes, so its quorum can be in an earlier term than the returning servers. One
    /// of those could then win an election, which stops the cluster until an operator recovers it.
    fn elect_leader_from(&mut self, term: u64) -> Result<()> {
        loop {
            self.wait_for_progress("with a reverted server in the quorum")?;
            let status = self.leader_status();
            if status.is_some_and(|status| status.term >= term) {
                return Ok(());
            }
            if let Some(leader) = self.cluster.machines.leader() {
                self.power_cycle(leader, 0);
            }
        }
    }

    /// Writes `FORGOTTEN_KEY`, and waits until later writes have made it durable on all running servers.
    fn write_forgotten_key(&mut self) -> Result<()> {
        self.wait_for_progress("in a bare quorum")?;
        self.cluster
            .on_leader(|leader| client::create(leader, FORGOTTEN_KEY));
        let failure = "a bare quorum did not apply a write";
        self.wait(WRITE_MS, failure, World::has_forgotten_key)?;
        self.wait_for_progress("in a bare quorum")
    }

    /// Returns true if all running servers have `FORGOTTEN_KEY`.
    fn has_forgotten_key(&self) -> bool {
        let mut replicas = self.cluster.machines.running().into_values();
        replicas.all(|replica| keys::read(&replica, FORGOTTEN_KEY).is_ok_and(|kv| kv.is_some()))
    }
}
