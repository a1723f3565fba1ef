//! `simulation machines`: machines that are reverted, reinstalled, moved or blocked by a firewall.
//!
//! In each round, events hit a minority of the machines, and random faults overlap with the recovery. No acknowledged
//! write may be lost, and every server must become an intact voter again.
//!
//! In the last phase, a reverted server forms a quorum with lagging servers. Raft then loses acknowledged writes, but
//! the loss must not be silent.

use std::time::Duration;

use bytes::Bytes;
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};
use trireme_check::history::Outcome;
use trireme_raft::repair::new_server_id;
use trireme_state::RangeRequest;

use super::client;
use super::world::{Checked, Remedy, World};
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
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Event {
    Revert,
    Reinstall,
    NewAddress,
    BlockedLeader,
}

const EVENTS: [Event; 4] = [
    Event::Revert,
    Event::Reinstall,
    Event::NewAddress,
    Event::BlockedLeader,
];

impl World {
    pub(super) fn run_machine_phases(&mut self) -> Checked {
        self.start()?;
        let mut copies = Vec::new();
        for _ in 0..ROUNDS {
            copies.extend(self.copy_disks());
            self.run_round(&copies)?;
        }
        self.check_history()?;

        copies.extend(self.copy_disks());
        self.check_loss_is_reported(&copies)
    }

    fn run_round(&mut self, copies: &[InstalledServer]) -> Checked {
        let mut machines = self.servers();
        machines.shuffle(&mut self.random);
        let mut events = EVENTS;
        events.shuffle(&mut self.random);
        let minority = self.cluster.plan.minority();
        for (event, machine) in events.into_iter().zip(machines).take(minority) {
            match event {
                Event::Revert => self.revert_behind_quorum(machine, copies)?,
                Event::Reinstall => self.reinstall(machine),
                Event::NewAddress => self.change_address(machine),
                Event::BlockedLeader => self.block_leader()?,
            }
        }

        self.inject_random_faults_for(FAULTS_MS)?;
        self.heal();
        self.wait_until_healthy()?;
        self.expects_quarantine = false;
        self.wait_for_progress("after machine events")?;
        self.wait_until_healthy()
    }

    /// Takes a snapshot of every machine's disk.
    fn copy_disks(&mut self) -> Vec<InstalledServer> {
        let mut copies = Vec::new();
        for machine in self.servers() {
            if let Some(InstalledServer { id, disk }) = self.cluster.machines.installed(machine) {
                let disk = disk.copy(self.random.random());
                copies.push(InstalledServer { id, disk });
            }
        }
        copies
    }

    /// Reverts a stopped machine to a random copy that has its current server ID. A server with a superseded ID needs the
    /// daemon's comparison of memberships, which this simulation does not run.
    fn revert(&mut self, machine: u64, copies: &[InstalledServer]) -> Checked {
        let machines = &self.cluster.machines;
        let id = machines.installed(machine).map(|server| server.id);
        let copies: Vec<_> = copies.iter().filter(|copy| Some(copy.id) == id).collect();
        let Some(copy) = copies.choose(&mut self.random) else {
            return Err(self.violation(format_args!("{} has no copy", name(machine))));
        };
        self.cluster
            .record
            .fault("machine", format_args!("{} is reverted", name(machine)));
        machines.install(machine, copy.id, copy.disk.copy(self.random.random()));
        Ok(())
    }

    /// Reverts a machine once a quorum of the others has all entries that it acknowledged, so that no write can be lost.
    fn revert_behind_quorum(&mut self, machine: u64, copies: &[InstalledServer]) -> Checked {
        self.stop(machine, true);
        self.wait_for_progress("while a machine was down")?;
        self.revert(machine, copies)?;
        self.damaged.insert(machine);
        self.expects_quarantine = true;
        self.schedule(0, Remedy::Start(machine));
        Ok(())
    }

    /// Gives a machine an empty disk. Its server joins under a new ID, with its old name and address.
    fn reinstall(&mut self, machine: u64) {
        self.cluster
            .record
            .fault("machine", format_args!("{} is reinstalled", name(machine)));
        self.power_cycle(machine, 0);
        self.cluster.install(machine, new_server_id());
        self.cluster.directory(machine).is_refilling = true;
        self.damaged.insert(machine);
    }

    /// Restarts a machine at a new address. It counts as damaged until the membership has that address, because the
    /// leader cannot reach it before.
    fn change_address(&mut self, machine: u64) {
        self.cluster
            .record
            .fault("machine", format_args!("{} moves", name(machine)));
        self.power_cycle(machine, 0);
        self.cluster.change_address(machine);
        self.damaged.insert(machine);
    }

    /// Blocks the connections to the leader for the rest of the round. Another server must take over.
    fn block_leader(&mut self) -> Checked {
        self.wait_for_progress("before the leader was blocked")?;
        let Some(blocked) = self.cluster.machines.leader() else {
            return Ok(());
        };
        let message = format_args!("connections to {} are blocked", name(blocked));
        self.cluster.record.fault("machine", message);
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
    fn check_loss_is_reported(&mut self, copies: &[InstalledServer]) -> Checked {
        let cluster = self.cluster.clone();
        let mut holders = self.servers();
        holders.shuffle(&mut self.random);
        let lagging = holders.split_off(holders.len() - cluster.plan.minority());
        let reverted = holders.remove(0);

        cluster.clients_enabled.set(true);
        for machine in &lagging {
            self.stop(*machine, true);
        }
        self.write_forgotten_key()?;

        let running = cluster.machines.running().into_iter();
        let terms = running.map(|(_, replica)| replica.status().term);
        let forgotten_term = terms.max().unwrap_or(0);
        for machine in holders.iter().chain([&reverted]) {
            self.stop(*machine, true);
        }
        cluster.may_lose_writes.set(true);
        self.revert(reverted, copies)?;
        for machine in lagging.iter().chain([&reverted]) {
            self.schedule(0, Remedy::Start(*machine));
        }
        self.elect_leader_from(forgotten_term)?;

        let mut returning = Vec::new();
        for machine in holders {
            let disk = self.disk(machine)?;
            returning.push((machine, disk.installed(), disk));
            self.schedule(0, Remedy::Start(machine));
        }
        self.wait_until_healthy()?;
        self.converge()?;

        if self.has_forgotten_key() {
            return Ok(());
        }
        for (machine, snapshots_before, disk) in returning {
            // A known limit: a server that receives a snapshot does not compare it with its own log.
            let has_received_snapshot = disk.installed() > snapshots_before;
            let has_reported = cluster
                .stopped_with_unique_writes
                .borrow()
                .contains(&machine);
            if !has_reported && !has_received_snapshot {
                let host = name(machine);
                return Err(
                    self.violation(format_args!("{host} silently lost an acknowledged write"))
                );
            }
        }
        Ok(())
    }

    /// Restarts leaders until one makes progress in `term` or a later one.
    ///
    /// A reverted server also forgets its votes, so its quorum can be in an earlier term than the returning servers. One
    /// of those could then win an election, which stops the cluster until an operator recovers it.
    fn elect_leader_from(&mut self, term: u64) -> Checked {
        loop {
            self.wait_for_progress("with a reverted server in the quorum")?;
            if self
                .leader_status()
                .is_some_and(|status| status.term >= term)
            {
                return Ok(());
            }
            if let Some(leader) = self.cluster.machines.leader() {
                self.power_cycle(leader, 0);
            }
        }
    }

    /// Writes `FORGOTTEN_KEY`, and waits until later writes have made it durable on all running servers.
    fn write_forgotten_key(&mut self) -> Checked {
        self.wait_for_progress("in a bare quorum")?;
        self.cluster.on_leader(|leader| async move {
            // A mismatch means that the key exists.
            while client::swap(&leader, FORGOTTEN_KEY, 0, 0).await.0 != Outcome::Mismatch {
                tokio::time::sleep(WRITE_RETRY_INTERVAL).await;
            }
        });
        self.wait(
            WRITE_MS,
            "a bare quorum did not apply a write",
            World::has_forgotten_key,
        )?;
        self.wait_for_progress("in a bare quorum")
    }

    /// Returns true if all running servers have `FORGOTTEN_KEY`.
    fn has_forgotten_key(&self) -> bool {
        let request = RangeRequest {
            start: Bytes::from_static(FORGOTTEN_KEY.as_bytes()),
            ..RangeRequest::default()
        };
        let running = self.cluster.machines.running();
        running.iter().all(|(_, replica)| {
            replica
                .range(&request)
                .is_ok_and(|reply| !reply.kvs.is_empty())
        })
    }
}
