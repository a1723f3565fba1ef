//! Driver of a server simulation: startup, fault phase, healing, liveness checks and the final verdict.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use trireme_raft::{Release, Timing};

use crate::client::{self, Client};
use crate::collection;
use crate::determinism;
use crate::disk::Disk;
use crate::fault::Faults;
use crate::machine::{Machines, name};
use crate::operator::{self, Operator};
use crate::outcome::Outcome;
use crate::plan::{Plan, Reduction};
use crate::pod_writer::{self, PodWriter};
use crate::record::Record;
use crate::server::{self, Server};
use crate::sim;
use crate::sim::{Exit, Sim};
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

struct World<'a> {
    sim: Sim<'a>,
    faults: Faults,
    upgrades: Upgrades,
    record: Record,
}

impl World<'_> {
    fn now_ms(&self) -> u64 {
        self.sim.elapsed().as_millis() as u64
    }

    /// Runs the simulation until `done` returns true. Returns false on timeout.
    fn run_until(&mut self, limit_ms: u64, faulty: bool, mut done: impl FnMut() -> bool) -> bool {
        let end_ms = self.now_ms() + limit_ms;
        while self.now_ms() < end_ms {
            if let Err(error) = self.sim.step() {
                self.record
                    .violation(format_args!("a host failed: {error}"));
                return false;
            }
            let now_ms = self.now_ms();
            if faulty {
                self.faults.step(now_ms, &mut self.sim);
                self.upgrades.step(now_ms);
            }
            self.faults.supervise(now_ms, &mut self.sim);
            if now_ms.is_multiple_of(POLL_MS) && done() {
                return true;
            }
        }
        false
    }

    /// Fills all disks while no other fault is active. Writes must be rejected with a disk-full error, reads must
    /// continue, and writes must resume when space is freed.
    fn fill_disks(&mut self, machines: &Machines, free_bytes: u64) {
        self.record.fault(
            "full",
            format_args!("fill all disks, leaving {free_bytes} bytes"),
        );
        for (_, disk) in machines.disks() {
            disk.fill(u64::MAX, free_bytes);
        }

        self.run_until(FULL_SETTLE_MS, false, || false);
        let counts = |record: &Record| {
            let recorded = record.lock();
            (recorded.writes, recorded.reads, recorded.disk_full)
        };
        let record = self.record.clone();
        let (writes, reads, rejections) = counts(&record);
        self.run_until(FULL_OBSERVE_MS, false, || false);

        let (writes_after, reads_after, rejections_after) = counts(&record);
        if writes_after > writes {
            record.violation(format_args!(
                "{} writes were acknowledged while all disks were full",
                writes_after - writes
            ));
        }

        if reads_after == reads {
            record.violation("no read succeeded while the disks were full");
        }
        if rejections_after == rejections {
            record.violation("no write was rejected with a disk-full error");
        }

        self.record.note("fault", "free space on all disks");
        for (_, disk) in machines.disks() {
            disk.heal();
        }
        if !self.run_until(DISK_RECOVERY_MS, false, || {
            record.lock().writes > writes_after
        }) {
            record.violation(format_args!(
                "no write was acknowledged within {DISK_RECOVERY_MS} ms of freeing disk space"
            ));
        }
    }

    /// Performs a rolling upgrade of all servers to one release.
    fn upgrade_all(&mut self, machines: &Machines, release: Release) {
        for machine in 1..=machines.count() {
            if machines.release(machine) != release {
                machines.change_release(machine, release);
                self.run_until(UPGRADE_MS, false, || {
                    machines.release(machine) == release
                        && machines
                            .running()
                            .iter()
                            .any(|(running, _)| *running == machine)
                        && machines.leader().is_some()
                });
            }
        }
    }

    /// Kills the leader while no other fault is active, and returns the time until the next write is acknowledged.
    fn kill_leader(&mut self, machines: &Machines, timing: &Timing) -> u64 {
        if !self.run_until(HEAL_MS, false, || is_caught_up(machines)) {
            self.record.violation(format_args!(
                "the cluster had no leader with caught-up followers within {HEAL_MS} ms"
            ));
        }

        let Some(leader) = machines.leader() else {
            return 0;
        };
        // Allow enough time for the leader lease to expire and for four elections. About one election in 25 ends in a
        // split vote and must be repeated, so this limit is exceeded about once in 100,000 runs.
        let limit_ms = 5 * timing.election_max_ms;
        let killed_ms = self.now_ms();
        let World { sim, faults, .. } = self;
        faults.crash(killed_ms, "kill the leader", leader, limit_ms, sim);

        let record = self.record.clone();
        let elected = || machines.leader().is_some_and(|now| now != leader);
        let is_elected = self.run_until(limit_ms, false, elected);
        let writes = record.lock().writes;
        let left_ms = (killed_ms + limit_ms).saturating_sub(self.now_ms());
        if !is_elected || !self.run_until(left_ms, false, || record.lock().writes > writes) {
            for (machine, replica) in machines.running() {
                record.note(&name(machine), format_args!("{:?}", replica.status()));
            }
            record.violation(format_args!(
                "no write was acknowledged within {limit_ms} ms of the leader's crash"
            ));
        }

        let took_ms = self.now_ms() - killed_ms;
        let World { sim, faults, .. } = self;
        faults.heal(sim);
        took_ms
    }
}

/// Number of simulated hosts across which the clients are distributed.
const CLIENT_HOSTS: u64 = 2;
/// The watcher that watches the pods of one node. The others watch the ConfigMaps.
const NODE_WATCHER: u64 = 3;
const OPERATOR_HOST: &str = "operator";
/// Number of polls between two convergence checks. Convergence is not checked at every poll, because the check hashes
/// the whole state of each server.
const POLLS_PER_DIGEST: u64 = 4;

/// Returns true if all servers are running and are caught up with the same leader.
fn is_caught_up(machines: &Machines) -> bool {
    let replicas = machines.running();
    let statuses: Vec<_> = replicas
        .iter()
        .map(|(_, replica)| replica.status())
        .collect();
    let newest = statuses.iter().map(|status| status.last_log_index).max();
    let close = |index| newest.is_some_and(|newest| index + MAX_LAG_ENTRIES >= newest);
    statuses.len() as u64 == machines.count()
        && statuses[0].leader.is_some()
        && statuses.iter().all(|status| {
            (status.leader, status.term) == (statuses[0].leader, statuses[0].term)
                && status.voters.len() == statuses.len()
                && !status.in_joint_consensus
                && close(status.applied_index)
        })
}

/// Returns true if all servers follow the same leader, the Raft membership consists of exactly the installed servers,
/// every member is a voter, and all servers have the same state at the same log index.
fn converged(machines: &Machines) -> bool {
    let replicas = machines.running();
    if replicas.len() as u64 != machines.count() {
        return false;
    }
    let statuses: Vec<_> = replicas
        .iter()
        .map(|(_, replica)| replica.status())
        .collect();
    let first = &statuses[0];
    let installed: Vec<u64> = {
        let mut ids: Vec<u64> = machines.installed_ids().into_values().collect();
        ids.sort_unstable();
        ids
    };
    if first.leader.is_none()
        || statuses.iter().any(|status| {
            (status.leader, status.term, status.applied_index)
                != (first.leader, first.term, first.applied_index)
                || status.last_log_index != status.applied_index
                || status.voters != installed
                || status.in_joint_consensus
                || status.members.len() != installed.len()
        })
    {
        return false;
    }

    let digests: Vec<_> = replicas
        .iter()
        .map(|(_, replica)| replica.digest())
        .collect();
    digests
        .iter()
        .all(|digest| digest.is_ok() && *digest == digests[0])
}

/// Runs the clients and watchers of one host.
pub async fn run_clients(
    clients: Vec<Client>,
    watchers: Vec<WatchClient>,
    pod_writer: Option<PodWriter>,
) -> Exit {
    let mut tasks = tokio::task::JoinSet::new();
    if let Some(writer) = pod_writer {
        tasks.spawn_local(pod_writer::run(writer));
    }
    for client in clients {
        tasks.spawn_local(client::run(client));
    }
    for watcher in watchers {
        tasks.spawn_local(watcher::run(watcher));
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}

/// Runs the simulation for one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(seed: u64, bug: Option<&str>, reduction: &Reduction) -> anyhow::Result<Outcome> {
    determinism::begin(seed);
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let plan = Plan::choose(&mut random, bug, reduction);
    let record = Record::default();
    record.note("world", format_args!("seed {seed}: {plan:?}"));

    let latency = Duration::from_millis(plan.latency_ms);
    let mut sim = Sim::new(sim::NetworkConfig {
        seed: random.random(),
        latency,
    });
    let machines = Machines::default();
    let token_key_pem = rcgen::KeyPair::generate()?.serialize_pem();
    let mut hosts = Vec::new();
    for machine in 1..=plan.servers {
        machines.install(machine, machine, Disk::new(random.random(), plan.disk));
        if plan.upgrade_ms > 0 {
            machines.set_release(machine, Release::First);
        }
    }
    for machine in 1..=plan.servers {
        let server = Server {
            machine,
            machines: machines.clone(),
            timing: plan.timing.clone(),
            history: plan.history,
            token_key_pem: token_key_pem.clone(),
            record: record.clone(),
        };
        hosts.push(name(machine));
        sim.host(name(machine), move || server::run(server.clone()));
    }
    let faults = Faults::new(
        random.random(),
        plan.weights,
        plan.pause_ms,
        latency,
        plan.disk,
        machines.clone(),
        record.clone(),
        reduction.only_faults.clone().map(|only| only.0),
    );
    let mut world = World {
        sim,
        faults,
        upgrades: Upgrades::new(random.random(), plan.upgrade_ms, machines.clone()),
        record: record.clone(),
    };

    if !world.run_until(START_MS, false, || {
        machines.running().len() as u64 == plan.servers && machines.leader().is_some()
    }) {
        record.violation(format_args!("no leader within {START_MS} ms of the start"));
    }
    let stop = Arc::new(AtomicBool::new(false));
    let last_revision = Arc::new(AtomicU64::new(u64::MAX));
    let no_more_changes = Arc::new(AtomicBool::new(false));
    let settled = Arc::new(AtomicBool::new(true));
    if plan.change_ms > 0 {
        settled.store(false, Ordering::Relaxed);
        let operator = Operator {
            seed: random.random(),
            machines: machines.clone(),
            pause_ms: plan.change_ms,
            record: record.clone(),
            stop: no_more_changes.clone(),
            settled: settled.clone(),
        };
        world.sim.client(OPERATOR_HOST, operator::run(operator));
        hosts.push(OPERATOR_HOST.to_owned());
    }
    for site in 1..=CLIENT_HOSTS {
        let of_site = |id: &u64| id % CLIENT_HOSTS + 1 == site;
        let mut clients = Vec::new();
        for id in (1..=plan.clients).filter(of_site) {
            clients.push(Client {
                id,
                servers: plan.servers,
                seed: random.random(),
                think_ms: plan.think_ms,
                record: record.clone(),
                stop: stop.clone(),
            });
        }
        let mut watchers = Vec::new();
        let mut pod_writer = None;
        for id in (1..=plan.watchers).filter(of_site) {
            let mut collection = collection::CONFIG_MAPS;
            if id == NODE_WATCHER {
                collection = collection::NODE_PODS;
                pod_writer = Some(PodWriter {
                    servers: plan.servers,
                    seed: random.random(),
                    stop: stop.clone(),
                });
            }
            watchers.push(WatchClient {
                id,
                collection,
                servers: plan.servers,
                seed: random.random(),
                history: plan.history,
                record: record.clone(),
                last_revision: last_revision.clone(),
            });
        }
        let host = format!("clients-{site}");
        world
            .sim
            .client(host.as_str(), run_clients(clients, watchers, pod_writer));
        hosts.push(host);
    }
    world.faults.hosts = hosts;

    if !world.run_until(START_MS, false, || record.lock().writes > 20) {
        record.violation(format_args!("no writes within {START_MS} ms of the start"));
    }
    world.run_until(plan.fault_ms, true, || false);
    let World { sim, faults, .. } = &mut world;
    faults.heal(sim);

    let last = if plan.upgrade_ms > 0 {
        RELEASES[RELEASES.len() - 1]
    } else {
        Release::This
    };
    world.upgrade_all(&machines, last);
    no_more_changes.store(true, Ordering::Relaxed);
    if !world.run_until(CHANGE_MS, false, || settled.load(Ordering::Relaxed)) {
        record.violation(format_args!(
            "a membership change did not complete within {CHANGE_MS} ms of healing"
        ));
    }
    let finalize_timeout_ms = HEAL_MS + 2 * plan.timing.finalize_ms;
    if !world.run_until(finalize_timeout_ms, false, || {
        machines.cluster_version() == last.max_cluster_version()
    }) {
        record.violation(format_args!(
            "the servers did not finalize cluster version {} within {finalize_timeout_ms} ms",
            last.max_cluster_version()
        ));
    }
    let before = record.lock().writes;
    if !world.run_until(HEAL_MS, false, || {
        record.lock().writes > before + 10 * plan.clients
    }) {
        record.violation(format_args!(
            "writes were not acknowledged again within {HEAL_MS} ms of healing"
        ));
    }
    if plan.full_disks {
        let free_bytes = random.random_range(4 << 20..60 << 20);
        world.fill_disks(&machines, free_bytes);
    }
    let failover_ms = world.kill_leader(&machines, &plan.timing);
    stop.store(true, Ordering::Relaxed);
    // The clients have been told to stop. Wait for the servers to converge while each client's last operation is either
    // applied or abandoned.
    let mut steps = 0;
    let mut is_converged = || {
        steps += 1;
        steps % POLLS_PER_DIGEST == 0 && converged(&machines)
    };
    if !world.run_until(HEAL_MS, false, &mut is_converged) {
        record.violation(format_args!(
            "the servers did not converge within {HEAL_MS} ms of healing"
        ));
    }
    // The clients have stopped, but writes with an unknown outcome may still be in flight. Wait until these writes have
    // been applied or have timed out.
    let quiet_ms = plan.timing.propose_ms + 2_000;
    world.run_until(quiet_ms, false, || false);
    if !world.run_until(HEAL_MS, false, is_converged) {
        record.violation("the servers diverged again without load");
    }
    last_revision.store(verdict::newest_config_map(&record), Ordering::Relaxed);
    let clients = plan.watchers as usize;
    if !world.run_until(HEAL_MS, false, || record.lock().watchers.len() >= clients) {
        record.violation(format_args!(
            "the watches did not deliver all events within {HEAL_MS} ms"
        ));
    }

    let simulated_ms = world.now_ms();
    let disk = machines.disk(1).context("machine 1 has no disk")?;
    verdict::check(&record, &verdict::stored(&disk)?);
    let recorded = std::mem::take(&mut *record.lock());
    Ok(Outcome {
        trace: recorded.trace,
        simulated_ms,
        counts: vec![
            ("servers", plan.servers),
            ("faults", recorded.faults.values().sum()),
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
        ],
        violations: recorded.violations,
    })
}
