//! Driver of a server simulation: startup, fault phase, healing, liveness checks and the final verdict.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use trireme_raft::{Release, ReplicaStatus};

use crate::client::{self, Clients};
use crate::collection;
use crate::determinism::{self, elapsed_ms};
use crate::disk::Disk;
use crate::fault::Faults;
use crate::machine::{Machines, name};
use crate::operator::Operator;
use crate::outcome::Outcome;
use crate::plan::{Plan, Reduction};
use crate::pod_writer;
use crate::record::Record;
use crate::server::{self, Server};
use crate::sim::{Program, Sim};
use crate::upgrade::{RELEASES, Upgrades};
use crate::verdict;
use crate::watcher::{self, WatchClient};

/// Time within which a new cluster must elect a leader and acknowledge writes.
const START_MS: u64 = 10_000;
/// After all injected faults have ended, writes must succeed again and all replicas must converge within this time.
const HEAL_MS: u64 = 15_000;

/// Interval at which wait conditions are checked.
const POLL_MS: u64 = 5;
/// After all injected faults have ended, an interrupted Raft membership change must complete within this time.
const CHANGE_MS: u64 = 30_000;
/// Time for a server to restart with another release and for the cluster to have a leader again.
const UPGRADE_MS: u64 = 5_000;
/// Timing of the test phase in which all disks are full. All servers must start rejecting writes within
/// `FULL_SETTLE_MS`. The simulation then checks for `FULL_OBSERVE_MS` that writes keep failing and reads keep
/// succeeding.
const FULL_SETTLE_MS: u64 = 2_500;
const FULL_OBSERVE_MS: u64 = 2_000;
/// Time within which writes must succeed again after disk space is freed.
const DISK_RECOVERY_MS: u64 = 5_000;
/// Maximum lag of a healthy follower, in log entries. It allows for the writes that a few clients have in flight at one
/// time.
const MAX_LAG_ENTRIES: u64 = 20;
/// Number of simulated hosts across which the clients are distributed.
const CLIENT_HOSTS: u64 = 2;
/// The watcher that watches the pods of one node. The others watch the ConfigMaps.
const NODE_WATCHER: u64 = 3;
const OPERATOR_HOST: &str = "operator";
/// Number of polls between two convergence checks. Convergence is not checked at every poll, because the check hashes
/// the whole state of each server.
const POLLS_PER_DIGEST: u64 = 4;

struct World<'a> {
    plan: &'a Plan,
    sim: Sim,
    machines: Machines,
    record: Record,
    faults: Faults<'a>,
    upgrades: Upgrades,
    /// True while random faults, upgrades and rollbacks are injected.
    is_fault_phase: bool,
    stop_operator: Rc<Cell<bool>>,
    clients: Rc<Clients>,
}

impl World<'_> {
    /// Runs the simulation until `is_done` returns true. Returns false on timeout.
    fn run_until(&mut self, limit_ms: u64, mut is_done: impl FnMut(&World) -> bool) -> bool {
        let end_ms = elapsed_ms() + limit_ms;
        while elapsed_ms() < end_ms {
            if let Err(error) = self.sim.step() {
                self.record.violation(format!("a host failed: {error}"));
                return false;
            }
            if self.is_fault_phase {
                self.faults.step(&mut self.sim);
                self.upgrades.step(elapsed_ms());
            }
            self.faults.supervise(&mut self.sim);
            if elapsed_ms().is_multiple_of(POLL_MS) && is_done(self) {
                return true;
            }
        }
        false
    }

    fn run_for(&mut self, duration_ms: u64) {
        self.run_until(duration_ms, |_| false);
    }

    /// Runs the simulation until `is_done` returns true. Records `failure` as a violation on timeout.
    fn wait(&mut self, limit_ms: u64, failure: &str, is_done: impl FnMut(&World) -> bool) {
        if !self.run_until(limit_ms, is_done) {
            self.record.violation(failure);
        }
    }

    /// Returns the number of acknowledged writes.
    fn writes(&self) -> u64 {
        self.record.recorded().writes
    }

    /// Waits for the first leader, starts the operator, the clients and the watchers, and waits for their first writes.
    fn start(&mut self, random: &mut ChaCha8Rng) {
        let plan = self.plan;
        let failure = format!("no leader within {START_MS} ms of the start");
        self.wait(START_MS, &failure, |World { machines, .. }| {
            machines.running().len() as u64 == plan.servers && machines.leader().is_some()
        });

        if plan.change_ms > 0 {
            let machines = self.machines.clone();
            let record = self.record.clone();
            let operator = Operator::new(random.random(), plan.change_ms, machines, record);
            self.sim
                .client(OPERATOR_HOST, operator.run(self.stop_operator.clone()));
            self.faults.hosts.push(OPERATOR_HOST.to_owned());
        }
        for site in 1..=CLIENT_HOSTS {
            self.start_clients(site, random);
        }
        let failure = format!("no writes within {START_MS} ms of the start");
        self.wait(START_MS, &failure, |world| world.writes() > 20);
    }

    fn start_clients(&mut self, site: u64, random: &mut ChaCha8Rng) {
        let plan = self.plan;
        let of_site = |id: &u64| id % CLIENT_HOSTS + 1 == site;
        let shared = &self.clients;
        let mut programs: Vec<Program> = Vec::new();
        for id in (1..=plan.clients).filter(of_site) {
            programs.push(Box::pin(client::run(shared.clone(), id, random.random())));
        }
        for id in (1..=plan.watchers).filter(of_site) {
            let mut collection = collection::CONFIG_MAPS;
            if id == NODE_WATCHER {
                collection = collection::NODE_PODS;
                let writer = pod_writer::run(shared.clone(), random.random());
                programs.insert(0, Box::pin(writer));
            }
            programs.push(Box::pin(watcher::run(WatchClient {
                id,
                collection,
                seed: random.random(),
                shared: shared.clone(),
            })));
        }

        let host = format!("clients-{site}");
        self.sim.clients(&host, programs);
        self.faults.hosts.push(host);
    }

    /// Ends all faults. The cluster must then complete its upgrade and its membership change, and accept writes.
    fn recover(&mut self) {
        self.faults.heal(&mut self.sim);
        let release = match self.plan.upgrade_ms {
            0 => Release::This,
            _ => RELEASES[RELEASES.len() - 1],
        };
        self.upgrade_all(release);

        self.stop_operator.set(true);
        let failure =
            format!("a membership change did not complete within {CHANGE_MS} ms of healing");
        self.wait(CHANGE_MS, &failure, |world| {
            !world.sim.is_host_running(OPERATOR_HOST)
        });

        let version = release.max_cluster_version();
        let limit_ms = HEAL_MS + 2 * self.plan.timing.finalize_ms;
        let failure =
            format!("the servers did not finalize cluster version {version} within {limit_ms} ms");
        self.wait(limit_ms, &failure, |world| {
            world.machines.cluster_version() == version
        });

        let expected = self.writes() + 10 * self.plan.clients;
        let failure = format!("writes were not acknowledged again within {HEAL_MS} ms of healing");
        self.wait(HEAL_MS, &failure, |world| world.writes() > expected);
    }

    /// Performs a rolling upgrade of all servers to one release.
    fn upgrade_all(&mut self, release: Release) {
        for machine in 1..=self.plan.servers {
            if self.machines.release(machine) != release {
                self.machines.change_release(machine, release);
                self.run_until(UPGRADE_MS, |World { machines, .. }| {
                    machines.release(machine) == release
                        && machines.running().contains_key(&machine)
                        && machines.leader().is_some()
                });
            }
        }
    }

    /// Fills all disks while no other fault is active. Writes must be rejected with a disk-full error, reads must
    /// continue, and writes must resume when space is freed.
    fn fill_disks(&mut self, free_bytes: u64) {
        let record = self.record.clone();
        record.fault(format_args!("fill all disks, leaving {free_bytes} bytes"));
        for (_, disk) in self.machines.disks() {
            disk.fill(u64::MAX, free_bytes);
        }

        self.run_for(FULL_SETTLE_MS);
        let writes = self.writes();
        let reads = record.recorded().reads;
        let rejections = record.recorded().disk_full;
        self.run_for(FULL_OBSERVE_MS);

        let acknowledged = self.writes() - writes;
        if acknowledged > 0 {
            record.violation(format_args!(
                "{acknowledged} writes were acknowledged while all disks were full"
            ));
        }
        if record.recorded().reads == reads {
            record.violation("no read succeeded while the disks were full");
        }
        if record.recorded().disk_full == rejections {
            record.violation("no write was rejected with a disk-full error");
        }

        record.note("fault", "free space on all disks");
        for (_, disk) in self.machines.disks() {
            disk.heal();
        }
        let writes = self.writes();
        let failure =
            format!("no write was acknowledged within {DISK_RECOVERY_MS} ms of freeing disk space");
        self.wait(DISK_RECOVERY_MS, &failure, |world| world.writes() > writes);
    }

    /// Kills the leader while no other fault is active, and returns the time until the next write is acknowledged.
    fn kill_leader(&mut self) -> u64 {
        let failure =
            format!("the cluster had no leader with caught-up followers within {HEAL_MS} ms");
        self.wait(HEAL_MS, &failure, |world| is_caught_up(&world.machines));

        let Some(leader) = self.machines.leader() else {
            return 0;
        };
        // Allow enough time for the leader lease to expire and for four elections. About one election in 25 ends in a
        // split vote and must be repeated, so this limit is exceeded about once in 100,000 runs.
        let limit_ms = 5 * self.plan.timing.election_max_ms;
        let killed_ms = elapsed_ms();
        self.faults
            .crash("kill the leader", leader, limit_ms, &mut self.sim);

        let has_new_leader =
            |world: &World| world.machines.leader().is_some_and(|now| now != leader);
        let is_elected = self.run_until(limit_ms, has_new_leader);
        let writes = self.writes();
        let left_ms = (killed_ms + limit_ms).saturating_sub(elapsed_ms());
        if !is_elected || !self.run_until(left_ms, |world| world.writes() > writes) {
            self.machines.note_statuses(&self.record);
            self.record.violation(format_args!(
                "no write was acknowledged within {limit_ms} ms of the leader's crash"
            ));
        }

        self.faults.heal(&mut self.sim);
        elapsed_ms() - killed_ms
    }

    /// Stops the clients. The servers must converge, and the watchers must receive all events.
    fn finish(&mut self) {
        // Wait for the servers to converge while each client's last operation is either applied or abandoned.
        self.clients.stop.set(true);
        let mut polls = 0;
        let mut is_converged = |world: &World| {
            polls += 1;
            polls % POLLS_PER_DIGEST == 0 && converged(&world.machines)
        };
        let failure = format!("the servers did not converge within {HEAL_MS} ms of healing");
        self.wait(HEAL_MS, &failure, &mut is_converged);

        // Writes with an unknown outcome may still be in flight. Wait until they have been applied or have timed out.
        self.run_for(self.plan.timing.propose_ms + 2_000);
        let failure = "the servers diverged again without load";
        self.wait(HEAL_MS, failure, is_converged);

        let last_revision = verdict::newest_config_map(&self.record);
        self.clients.last_revision.set(Some(last_revision));
        let failure = format!("the watches did not deliver all events within {HEAL_MS} ms");
        self.wait(HEAL_MS, &failure, |world| {
            world.record.recorded().watchers.len() as u64 >= world.plan.watchers
        });
    }
}

/// Returns true if all servers are running, follow the same leader, and are not in joint consensus.
fn have_one_leader(machines: &Machines, statuses: &[ReplicaStatus]) -> bool {
    statuses.len() as u64 == machines.count()
        && statuses[0].leader.is_some()
        && statuses.iter().all(|status| {
            (status.leader, status.term) == (statuses[0].leader, statuses[0].term)
                && !status.in_joint_consensus
        })
}

/// Returns true if all servers are voters that are caught up with the same leader.
fn is_caught_up(machines: &Machines) -> bool {
    let statuses = machines.statuses();
    let newest = statuses.iter().map(|status| status.last_log_index).max();
    have_one_leader(machines, &statuses)
        && statuses.iter().all(|status| {
            status.voters.len() == statuses.len()
                && Some(status.applied_index + MAX_LAG_ENTRIES) >= newest
        })
}

/// Returns true if all servers follow the same leader, the Raft membership consists of exactly the installed servers,
/// every member is a voter, and all servers have the same state at the same log index.
fn converged(machines: &Machines) -> bool {
    let statuses = machines.statuses();
    let mut installed = Vec::from_iter(machines.installed_ids().into_values());
    installed.sort_unstable();
    let is_settled = |status: &ReplicaStatus| {
        status.applied_index == statuses[0].applied_index
            && status.last_log_index == status.applied_index
            && status.voters == installed
            && status.members.len() == installed.len()
    };
    if !have_one_leader(machines, &statuses) || !statuses.iter().all(is_settled) {
        return false;
    }

    let replicas = machines.running().into_values();
    let digests: Vec<_> = replicas.map(|replica| replica.digest()).collect();
    digests[0].is_ok() && digests.iter().all(|digest| *digest == digests[0])
}

/// Runs the simulation for one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(seed: u64, bug: Option<&str>, reduction: &Reduction) -> anyhow::Result<Outcome> {
    determinism::begin(seed);
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let plan = Plan::choose(&mut random, bug, reduction);
    let record = Record::default();
    record.note("world", format_args!("seed {seed}: {plan:?}"));

    let mut sim = Sim::new(random.random(), Duration::from_millis(plan.latency_ms));
    let machines = Machines::default();
    let token_key_pem =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
    for machine in 1..=plan.servers {
        let disk = Disk::new(random.random(), plan.disk);
        if plan.skips_syncs {
            disk.skip_syncs();
        }
        machines.install(machine, machine, disk);
        if plan.upgrade_ms > 0 {
            machines.set_release(machine, Release::First);
        }
        let server = Server {
            machine,
            machines: machines.clone(),
            timing: plan.timing.clone(),
            history: plan.history,
            token_key_pem: token_key_pem.clone(),
            record: record.clone(),
        };
        sim.host(name(machine), move || server::run(server.clone()));
    }
    let mut world = World {
        plan: &plan,
        sim,
        machines: machines.clone(),
        record: record.clone(),
        faults: Faults::new(random.random(), &plan, machines.clone(), record.clone()),
        upgrades: Upgrades::new(random.random(), plan.upgrade_ms, machines.clone()),
        is_fault_phase: false,
        stop_operator: Rc::default(),
        clients: Rc::new(Clients {
            servers: plan.servers,
            think_ms: plan.think_ms,
            history: plan.history,
            record: record.clone(),
            stop: Cell::new(false),
            last_revision: Cell::new(None),
        }),
    };
    world.faults.only = reduction.only_faults.clone();

    world.start(&mut random);
    world.is_fault_phase = true;
    world.run_for(plan.fault_ms);
    world.is_fault_phase = false;
    world.recover();
    if plan.full_disks {
        world.fill_disks(random.random_range(4 << 20..60 << 20));
    }
    let failover_ms = world.kill_leader();
    world.finish();

    let disk = machines.disk(1).context("machine 1 has no disk")?;
    verdict::check(&record, &verdict::stored(&disk)?);
    let recorded = std::mem::take(&mut *record.recorded());
    let counts = vec![
        ("servers", plan.servers),
        ("faults", recorded.faults),
        ("snapshots installed", machines.snapshots_installed()),
        ("servers replaced", recorded.replaced),
        ("leader transfers", recorded.transfers),
        ("release changes", recorded.release_changes),
        ("commands of the next release", recorded.future_commands),
        ("writes acknowledged", recorded.writes),
        ("unknown", recorded.unknown),
        ("reads", recorded.reads),
        ("events watched", recorded.watched),
        ("lists", recorded.listings.len() as u64),
        ("expired watches and lists", recorded.expired),
        ("rejected by full disks", recorded.disk_full),
        ("ms without a leader", failover_ms),
    ];
    Ok(Outcome::new(recorded, counts))
}
