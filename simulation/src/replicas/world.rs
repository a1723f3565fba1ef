//! The machines and the clock of a replica simulation: starts and stops servers, and waits for conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Result, ensure};
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use trireme_raft::ReplicaStatus;

use super::cluster::Cluster;
use super::server;
use crate::determinism::elapsed_ms;
use crate::machine::{InstalledServer, name};
use crate::sim::Sim;

/// Interval at which the driver checks conditions and ends faults.
const POLL_MS: u64 = 10;
/// Maximum time that a server's supervisor takes to restart it.
const RESTART_MS: u64 = 500;
/// Time within which all servers must be intact voters after the faults end. It allows for a membership change to time
/// out once.
const RECOVERY_MS: u64 = 90_000;
/// Time within which a connected quorum must acknowledge `PROGRESS_OPERATIONS` writes and as many reads.
const PROGRESS_MS: u64 = 20_000;
const PROGRESS_OPERATIONS: u64 = 5;

/// Ends a run for a violation that a host has recorded. Any other error that ends a run is a violation of its own.
#[derive(Debug, thiserror::Error)]
#[error("a violation has been recorded")]
pub struct Violated;

/// The action that ends a fault.
#[derive(Clone, Copy, Debug)]
pub enum Remedy {
    Start(u64),
    Resume(u64),
    /// Removes the partitions, packet loss and bandwidth limits of all links of a machine.
    RestoreLinks(u64),
    UnblockInbound(u64),
    CorrectClock(u64),
    RestoreIdentity(u64),
}

pub struct World {
    pub sim: Sim,
    pub cluster: Rc<Cluster>,
    pub random: ChaCha8Rng,
    /// The pending remedies, each with the time at which it is due.
    remedies: Vec<(u64, Remedy)>,
    /// The machines whose store was damaged and is not yet known to be an intact voter again.
    pub damaged: BTreeSet<u64>,
    /// True while a reverted server may still be quarantined, although it looks intact. `damaged` is not emptied then.
    pub expects_quarantine: bool,
    /// True while the random faults must not damage any store.
    pub spares_stores: bool,
    /// The disks that are not mounted, by machine.
    pub unmounted: BTreeMap<u64, InstalledServer>,
    /// The machines of the zone that is lost. No remedy starts them or connects them to the other machines.
    pub lost_zone: Vec<u64>,
    /// The leader's term and last log index when it was first seen with no repair in progress.
    repaired_at: Option<(u64, u64)>,
}

impl World {
    pub fn new(sim: Sim, cluster: Rc<Cluster>, random: ChaCha8Rng) -> World {
        World {
            sim,
            cluster,
            random,
            remedies: Vec::new(),
            damaged: BTreeSet::new(),
            expects_quarantine: false,
            spares_stores: false,
            unmounted: BTreeMap::new(),
            lost_zone: Vec::new(),
            repaired_at: None,
        }
    }

    /// Returns a random one of `items`, which must not be empty.
    pub fn choose<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.random.random_range(0..items.len())]
    }

    pub fn record_fault(&self, message: impl std::fmt::Display) {
        self.cluster.record.fault(message);
    }

    /// Returns the number of stores that servers have deleted and replaced.
    pub fn replaced(&self) -> u64 {
        self.cluster.record.recorded().replaced
    }

    /// Returns the machines of the cluster's permanent servers.
    pub fn servers(&self) -> Vec<u64> {
        (1..=self.cluster.plan.servers).collect()
    }

    pub fn others(&self, machine: u64) -> Vec<u64> {
        let mut servers = self.servers();
        servers.retain(|other| *other != machine);
        servers
    }

    /// Returns the machines of the cluster's permanent servers in random order.
    pub fn shuffled_servers(&mut self) -> Vec<u64> {
        let mut servers = self.servers();
        servers.shuffle(&mut self.random);
        servers
    }

    /// Adds a machine with an empty store, and starts its server.
    pub fn add_machine(&mut self, machine: u64) {
        let cluster = self.cluster.clone();
        cluster.install(machine, machine);
        cluster.state(machine).keys = cluster.expected_keys.borrow().clone();
        if let Some(rate_ppm) = cluster.plan.clock_rates_ppm.get(machine as usize - 1) {
            self.sim.set_clock_rate(name(machine), *rate_ppm);
        }
        let program = move || server::run(cluster.clone(), machine);
        self.sim.host(name(machine), program);
    }

    /// [Crashes](crate::machine::Machines::crash) a machine's server.
    pub fn stop(&mut self, machine: u64, loses_power: bool) {
        let machines = &self.cluster.machines;
        machines.crash(&mut self.sim, machine, loses_power);
    }

    pub fn schedule(&mut self, after_ms: u64, remedy: Remedy) {
        let due_ms = elapsed_ms().saturating_add(after_ms);
        self.remedies.push((due_ms, remedy));
    }

    fn apply(&mut self, remedy: Remedy) {
        self.cluster.record.note("fault", format!("{remedy:?}"));
        match remedy {
            Remedy::Start(machine) if self.lost_zone.contains(&machine) => {}
            Remedy::Start(machine) if self.sim.is_host_running(name(machine)) => {}
            Remedy::Start(machine) => self.sim.bounce(name(machine)),
            Remedy::Resume(machine) => self.sim.set_paused(name(machine), false),
            Remedy::UnblockInbound(machine) => self.sim.set_inbound_blocked(name(machine), false),
            Remedy::CorrectClock(machine) => self.sim.set_wall_clock_error(name(machine), 0),
            Remedy::RestoreIdentity(machine) => {
                self.cluster.directory(machine).has_lost_identity = false;
            }
            Remedy::RestoreLinks(machine) => {
                for other in self.others(machine) {
                    if self.lost_zone.contains(&machine) != self.lost_zone.contains(&other) {
                        continue;
                    }
                    let one = name(machine);
                    let other = name(other);
                    self.sim.repair(&one, &other);
                    self.sim.set_link_fail_rate(&one, &other, 0.0);
                    self.sim.set_link_bandwidth(&one, &other, None);
                }
            }
        }
    }

    /// Ends all faults. Damage to a store remains.
    pub fn heal(&mut self) {
        self.cluster.record.note("fault", "heal");
        for (_, remedy) in std::mem::take(&mut self.remedies) {
            self.apply(remedy);
        }
        for (_, disk) in self.cluster.machines.disks() {
            disk.heal();
            disk.fail_next_sync(false);
        }
    }

    /// Advances the simulation by `POLL_MS`.
    fn poll(&mut self) -> Result<()> {
        for _ in 0..POLL_MS {
            self.sim.step()?;
        }
        for machine in self.cluster.machines.exited() {
            self.stop(machine, false);
            let delay_ms = self.random.random_range(0..RESTART_MS);
            self.schedule(delay_ms, Remedy::Start(machine));
        }
        let is_due = |(due_ms, _): &mut (u64, Remedy)| *due_ms <= elapsed_ms();
        for (_, remedy) in Vec::from_iter(self.remedies.extract_if(.., is_due)) {
            self.apply(remedy);
        }
        if !self.damaged.is_empty() && !self.expects_quarantine {
            self.track_repairs();
        }
        ensure!(
            self.cluster.record.recorded().violations.is_empty(),
            Violated
        );
        Ok(())
    }

    /// Empties `damaged` once all stores are intact and the membership without the old server IDs is committed.
    fn track_repairs(&mut self) {
        let leader = self.leader_status();
        let Some(leader) = leader.filter(|status| self.is_repaired(status)) else {
            self.repaired_at = None;
            return;
        };
        match self.repaired_at {
            Some((term, index)) if term == leader.term => {
                if leader.applied_index >= index {
                    self.damaged.clear();
                    self.repaired_at = None;
                }
            }
            _ => self.repaired_at = Some((leader.term, leader.last_log_index)),
        }
    }

    pub fn leader_status(&self) -> Option<ReplicaStatus> {
        Some(self.cluster.machines.leader_replica()?.status())
    }

    /// Returns true if all stores are intact, and the members in `status` are exactly the current servers, as voters
    /// and with their current addresses.
    fn is_repaired(&self, status: &ReplicaStatus) -> bool {
        let is_intact_voter = |machine: u64| {
            let directory = self.cluster.directory(machine);
            let installed = self.cluster.machines.installed(machine);
            installed.is_some_and(|server| {
                server.disk.is_intact()
                    && status.voters.contains(&server.id)
                    && status.members.get(&server.id) == Some(&self.cluster.member(machine))
            }) && !directory.is_damaged
                && !directory.is_refilling
                && !directory.is_moving
        };
        !status.in_joint_consensus
            && status.members.len() as u64 == self.cluster.plan.servers
            && self.servers().into_iter().all(is_intact_voter)
    }

    pub fn run_for(&mut self, duration_ms: u64) -> Result<()> {
        (0..duration_ms.div_ceil(POLL_MS)).try_for_each(|_| self.poll())
    }

    /// Runs the simulation until `is_done` returns true. Returns false on timeout.
    pub fn run_until(
        &mut self,
        limit_ms: u64,
        mut is_done: impl FnMut(&World) -> bool,
    ) -> Result<bool> {
        let end_ms = elapsed_ms() + limit_ms;
        while !is_done(self) {
            if elapsed_ms() >= end_ms {
                return Ok(false);
            }
            self.poll()?;
        }
        Ok(true)
    }

    /// Runs the simulation until `is_done` returns true. Fails with `failure` on timeout.
    pub fn wait(
        &mut self,
        limit_ms: u64,
        failure: &str,
        is_done: impl FnMut(&World) -> bool,
    ) -> Result<()> {
        let is_in_time = self.run_until(limit_ms, is_done)?;
        ensure!(is_in_time, "{failure} within {limit_ms} ms");
        Ok(())
    }

    /// Waits until all servers are intact voters that follow one leader, and have applied the entries that this leader
    /// had when they first did.
    pub fn wait_until_healthy(&mut self) -> Result<()> {
        let mut target = None;
        let failure = "the servers did not all become intact voters";
        self.wait(RECOVERY_MS, failure, |world| {
            let leader = world.leader_status();
            let Some(leader) = leader.filter(|status| world.is_repaired(status)) else {
                target = None;
                return false;
            };
            let target = *target.get_or_insert(leader.last_log_index);
            let statuses = world.cluster.machines.statuses();
            statuses.len() as u64 == world.cluster.plan.servers
                && statuses.iter().all(|status| {
                    (status.leader, status.term) == (leader.leader, leader.term)
                        && status.applied_index >= target
                })
        })
    }

    /// Waits until the cluster has acknowledged several more writes and linearizable reads.
    pub fn wait_for_progress(&mut self, situation: &str) -> Result<()> {
        let counts = |world: &World| {
            let recorded = world.cluster.record.recorded();
            (recorded.writes, recorded.reads)
        };
        let (writes, reads) = counts(self);
        let failure = format!("{situation}, a connected quorum made no progress");
        self.wait(PROGRESS_MS, &failure, |world| {
            let now = counts(world);
            (now.0 - writes).min(now.1 - reads) >= PROGRESS_OPERATIONS
        })
    }
}
