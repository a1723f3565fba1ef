//! The replica simulation: Raft replicas without the API server, on hostile disks and networks.
//!
//! A run has these phases, and ends at its first violation:
//!
//! 1. The RTT doubles briefly. Then random [faults](fault) overlap, including damage that a server detects by itself.
//! 2. A minority has lasting faults, and the rest must make progress ([`liveness`]).
//! 3. One store is damaged in a way that only the leader's consistency check can find.
//! 4. In some runs, a large snapshot crosses a bad link, and the store reaches its quota ([`capacity`]).
//! 5. The checkers verify the clients' history against the final state.
//! 6. All stores are damaged, and every server must keep its files.
//!
//! After each of the first four phases, every server must become an intact voter without an operator. At no time may a
//! server with a healthy store be quarantined.
//!
//! The suites [`etcd`], [`witness`], [`status`] and [`machine_events`] have their own phases.

mod capacity;
mod client;
mod cluster;
mod commands;
mod disaster;
mod etcd;
mod etcd_server;
mod fault;
mod liveness;
mod machine_events;
mod membership;
mod monitor;
mod operator_events;
mod plan;
mod repair;
mod server;
mod status;
mod status_server;
mod transport;
mod witness;
mod world;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::disk::Damage;
use crate::machine::name;
use crate::outcome::Outcome;
use crate::sim::Sim;
use crate::{determinism, verdict};
use cluster::Cluster;
pub use plan::Suite;
use plan::{Bug, Plan};
use transport::ClusterKeys;
use world::{Violated, World};

/// The key whose value the simulator changes on one server. No client reads it, because a server returns a changed
/// value until the consistency check finds the change.
const CANARY_KEY: &str = "/canary";
/// Maximum random delay of a packet, in addition to half of the RTT.
const JITTER: Duration = Duration::from_millis(2);
/// Time within which an idle cluster must converge, and within which servers must give up a hopeless repair.
const SETTLE_MS: u64 = 30_000;
/// How long a cluster without faults is observed to keep its leader.
const STABLE_MS: u64 = 2_000;
/// How long a disk ignores fsync before it loses power.
const IGNORED_SYNCS_MS: u64 = 800;

/// Runs the simulation for one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(seed: u64, suite: Suite, bug: Option<&str>) -> Result<Outcome> {
    determinism::begin(seed);
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let planted = bug.and_then(|name| Bug::from_str(name, false).ok());
    ensure!(planted.is_some() == bug.is_some(), "unknown planted bug");
    let mut plan = Plan::choose(&mut random, suite, planted);
    if suite == Suite::Etcd {
        plan.rtt = plan.rtt.min(etcd::MAX_RTT);
        plan.timing.finalize_ms = 1;
    }
    plan.enable_fault_points();
    let mut sim = Sim::new(random.random(), JITTER);
    sim.set_round_trip_time(plan.rtt);
    let keys = match suite {
        Suite::Machines => ClusterKeys::generate()?,
        _ => ClusterKeys::default(),
    };
    let cluster = Rc::new(Cluster::new(plan, keys));
    let plan = &cluster.plan;
    let record = &cluster.record;
    record.note("world", format_args!("seed {seed}: {plan:?}"));

    let mut world = World::new(sim, cluster.clone(), random);
    let result = match suite {
        Suite::Replicas => world.run_phases(),
        Suite::Etcd => world.run_etcd_phases(),
        Suite::Witness => world.run_witness_phases(),
        Suite::Status => world.run_status_phases(),
        Suite::Machines => world.run_machine_phases(),
    };
    if let Err(error) = &result
        && !error.is::<Violated>()
    {
        cluster.machines.note_statuses(record);
        record.violation(error);
    }
    if result.is_err() && record.recorded().violations.len() == 1 && !cluster.may_lose_writes.get()
    {
        // The run ended early. A broken Raft invariant may be the cause of the violation that ended it.
        verdict::check_consensus(record);
    }
    let recorded = std::mem::take(&mut *record.recorded());
    let snapshots = cluster.machines.snapshots_installed();
    let counts = vec![
        ("servers", plan.servers),
        ("faults", recorded.faults),
        ("stores damaged", recorded.damaged),
        ("stores replaced", recorded.replaced),
        ("snapshots installed", snapshots),
        ("writes acknowledged", recorded.writes),
        ("unknown", recorded.unknown),
        ("reads", recorded.reads),
    ];
    Ok(Outcome::new(recorded, counts))
}

impl World {
    fn run_phases(&mut self) -> Result<()> {
        self.start()?;
        self.double_round_trip()?;
        self.inject_random_faults(fault::PHASE_MS)?;
        self.heal();
        self.wait_until_healthy()?;
        self.wait_for_progress("after all faults had ended")?;
        self.check_liveness()?;
        self.wait_until_healthy()?;
        if self.cluster.plan.minority() > 0 {
            self.damage_silently()?;
            self.wait_until_healthy()?;
        }
        if self.cluster.plan.fills_store {
            self.check_capacity()?;
            self.wait_until_healthy()?;
        }
        self.check_history()?;
        self.damage_all()
    }

    fn start(&mut self) -> Result<()> {
        if let Some(witness) = self.cluster.plan.witness {
            self.sim.set_distance(name(witness.machine), witness.rtt);
        }
        for machine in self.servers() {
            self.add_machine(machine);
        }
        self.wait_until_healthy()?;
        self.cluster
            .on_leader(|leader| client::create(leader, CANARY_KEY));
        self.cluster.clients_enabled.set(true);
        self.wait_for_progress("in a new cluster")?;
        let term = |world: &World| world.leader_status().map(|status| status.term);
        let first_term = term(self);
        self.run_for(STABLE_MS)?;
        if term(self) != first_term {
            bail!("the leader changed although there was no fault");
        }
        Ok(())
    }

    /// Doubles the RTT until the cluster has made progress. The highest RTT then exceeds the followers' lease.
    fn double_round_trip(&mut self) -> Result<()> {
        let rtt = self.cluster.plan.rtt;
        self.record_fault("the RTT doubles");
        self.sim.set_round_trip_time(2 * rtt);
        // Operations that started at the old RTT must not count as progress.
        self.run_for(4 * rtt.as_millis() as u64)?;
        self.wait_for_progress("at twice the usual RTT")?;
        self.sim.set_round_trip_time(rtt);
        Ok(())
    }

    /// Damages one store so that it stays valid, while no other fault is active.
    ///
    /// The design does not promise safety if such damage coincides with other faults. Until the leader finds the
    /// damage, the server can vote without its lost entries, or send its changed value to a peer in a snapshot.
    fn damage_silently(&mut self) -> Result<()> {
        let leader = self.cluster.machines.leader().unwrap_or(1);
        let follower = self.choose(&self.others(leader));
        if self.random.random() {
            self.damage(follower, Damage::IgnoredSyncs)?;
            self.run_for(IGNORED_SYNCS_MS)?;
            self.power_cycle(follower, 0);
            return Ok(());
        }
        let hits_leader = self.random.random();
        let machine = if hits_leader { leader } else { follower };
        self.record_fault(format_args!("a value changes on {}", name(machine)));
        self.cluster.record.recorded().damaged += 1;
        let is_changed = self.cluster.disk(machine)?.diverge(CANARY_KEY.as_bytes());
        ensure!(is_changed, "{CANARY_KEY} is not stored");
        Ok(())
    }

    /// Stops the clients, and waits until all replicas are equal.
    fn converge(&mut self) -> Result<()> {
        self.wait_for_progress("after the last repair")?;
        self.cluster.clients_enabled.set(false);
        self.wait(SETTLE_MS, "the replicas did not converge", |world| {
            let machines = &world.cluster.machines;
            let leader = world.leader_status();
            let position =
                |machine: u64, index: u64| Some((index, machines.disk(machine)?.state_hash()));
            let expected = leader.zip(machines.leader());
            let expected =
                expected.and_then(|(status, machine)| position(machine, status.last_log_index));
            let running = machines.running();
            running.len() as u64 == world.cluster.plan.servers
                && running.iter().all(|(machine, replica)| {
                    position(*machine, replica.status().applied_index) == expected
                })
        })
    }

    /// Lets the replicas converge, and runs the checkers.
    fn check_history(&mut self) -> Result<()> {
        self.converge()?;
        let stored = verdict::stored(&*self.cluster.disk(1)?)?;
        verdict::check(&self.cluster.record, &stored);
        self.run_for(1)
    }

    /// Damages every store. The servers must report that no intact copy exists, and must not delete their stores.
    fn damage_all(&mut self) -> Result<()> {
        let cluster = self.cluster.clone();
        let replaced_before = self.replaced();
        if cluster.has_unrepairable_exit.get() {
            bail!("a server gave up its repair although a quorum was intact");
        }
        cluster.record.note("fault", "damage all stores");
        for machine in self.servers() {
            self.power_cycle(machine, 0);
            self.cluster.disk(machine)?.damage(Damage::TableBitRot);
        }
        let failure = "no server reported that all stores are damaged";
        self.wait(SETTLE_MS, failure, |world| {
            cluster.has_unrepairable_exit.get() || world.replaced() > replaced_before
        })?;
        if self.replaced() > replaced_before {
            bail!("a store was deleted although no intact copy exists");
        }
        Ok(())
    }
}
