//! Fault injection for server simulations (the nemesis, in Jepsen terms). The seed determines the kind, frequency and
//! duration of the faults.
//!
//! Faults are numbered, and each fault has its own random number generator, so omitting one fault does not change the
//! others.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::determinism::elapsed_ms;
use crate::disk::Disk;
use crate::machine::{Machines, name};
use crate::plan::{FaultNumbers, Plan};
use crate::record::Record;
use crate::sim::Sim;

/// One injected fault crashes a server while it receives or installs a Raft snapshot. This is how long that fault waits
/// for the server to start doing so before it gives up.
const SNAPSHOT_CRASH_WINDOW_MS: u64 = 8_000;
/// Delay before a server that exited is restarted, as systemd would do.
const RESTART_MS: u64 = 700;
/// Downtime of a server while its binary is replaced with another release.
const UPGRADE_DOWNTIME_MS: u64 = 300;
/// The name of the power loss fault. A power loss differs from a process crash in that the kernel does not close the
/// server's connections.
const POWER_CUT: &str = "power cut";
/// The amounts of free space that an injected disk-full fault can leave, in descending order. Each exercises a
/// different behaviour. With 40 MiB free, the Raft replica rejects proposals. With 10 MiB free, it also rejects log
/// entries. With 64 KiB free, it can only store a few Raft votes. With no free space, every write fails.
const FREE_SPACE_CHOICES: [u64; 4] = [40 << 20, 10 << 20, 64 << 10, 0];

/// Relative probability of each kind of fault.
#[derive(Clone, Copy, Debug)]
pub struct Weights {
    pub crash: u32,
    /// The weight of the fault that stalls the leader's disk, then crashes the leader and restarts it immediately.
    pub stall_and_crash_leader: u32,
    pub isolate: u32,
    pub isolate_one_way: u32,
    pub cut_link: u32,
    pub delay: u32,
    pub stall: u32,
    /// The weight of the fault that temporarily multiplies a disk's sync latency.
    pub slow: u32,
    /// The weight of the disk-full fault. It fills either one disk, or so many disks that the servers with free space
    /// no longer form a quorum.
    pub full: u32,
    /// The weight of the fault that keeps a follower down until it needs a Raft snapshot, and then crashes it while it
    /// receives or installs that snapshot.
    pub crash_in_snapshot: u32,
}

impl Weights {
    pub fn choose(random: &mut ChaCha8Rng) -> Weights {
        let mut weight = || random.random_range(0..=4);
        Weights {
            crash: 1 + weight(),
            stall_and_crash_leader: weight(),
            isolate: weight(),
            isolate_one_way: weight(),
            cut_link: weight(),
            delay: weight(),
            stall: weight(),
            slow: weight(),
            full: weight(),
            crash_in_snapshot: weight(),
        }
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Crash,
    StallAndCrashLeader,
    Isolate,
    IsolateOneWay,
    CutLink,
    Delay,
    Stall,
    Slow,
    Full,
    CrashInSnapshot,
}

/// A follow-up action of a fault that is scheduled for later.
enum Scheduled {
    Crash {
        server: u64,
        down_ms: u64,
    },
    Restart(u64),
    /// From this time on, crash the server as soon as it receives or installs a Raft snapshot.
    ArmSnapshotCrash(SnapshotCrash),
    Repair(Links),
    RestoreLatency(Links),
}

/// Directed links, as pairs of source and destination host.
type Links = Vec<(String, String)>;

/// A pending crash that is triggered when a server receives or installs a snapshot.
#[derive(Clone, Copy)]
struct SnapshotCrash {
    server: u64,
    until_ms: u64,
    /// If true, crash during the snapshot install; otherwise during the transfer.
    installing: bool,
    down_ms: u64,
}

pub struct Faults<'a> {
    /// Base seed. Each fault's random number generator is seeded from this seed and the fault's number.
    seed: u64,
    /// The random number generator that chooses when each fault starts.
    timing_random: ChaCha8Rng,
    /// The random number generator that chooses the parameters of the fault that is being injected. It is seeded anew
    /// for each fault.
    random: ChaCha8Rng,
    plan: &'a Plan,
    /// Names of all hosts.
    pub hosts: Vec<String>,
    machines: Machines,
    record: Record,
    /// If set, only the faults with these sequence numbers are injected, and the others are skipped. Faults are
    /// numbered from 1 in the order in which they start.
    pub only: Option<FaultNumbers>,
    started: u64,
    next_ms: u64,
    /// The follow-up actions by due time, each time's in the order in which they were scheduled.
    scheduled: BTreeMap<u64, Vec<Scheduled>>,
    snapshot_crashes: BTreeMap<u64, SnapshotCrash>,
}

impl<'a> Faults<'a> {
    pub fn new(seed: u64, plan: &'a Plan, machines: Machines, record: Record) -> Faults<'a> {
        Faults {
            seed,
            timing_random: ChaCha8Rng::seed_from_u64(seed),
            random: ChaCha8Rng::seed_from_u64(seed),
            plan,
            hosts: (1..=plan.servers).map(name).collect(),
            machines,
            record,
            only: None,
            started: 0,
            next_ms: 0,
            scheduled: BTreeMap::new(),
            snapshot_crashes: BTreeMap::new(),
        }
    }

    fn schedule(&mut self, after_ms: u64, action: Scheduled) {
        let due_ms = elapsed_ms() + after_ms;
        self.scheduled.entry(due_ms).or_default().push(action);
    }

    /// Starts the next fault if its time has come. Call this once per simulation step, for as long as faults should be
    /// injected.
    pub fn step(&mut self, sim: &mut Sim) {
        self.fire_snapshot_crashes(sim);
        if elapsed_ms() < self.next_ms {
            return;
        }
        if self.next_ms > 0 {
            self.started += 1;
            let selected = self.only.as_ref();
            if selected.is_none_or(|only| only.0.contains(&self.started)) {
                let seed = self.seed ^ self.started.wrapping_mul(0x9E37_79B9_7F4A_7C15);
                self.random = ChaCha8Rng::seed_from_u64(seed);
                self.inject(sim);
            }
        }
        self.next_ms = elapsed_ms() + self.timing_random.random_range(1..=2 * self.plan.pause_ms);
    }

    /// Performs the simulation's housekeeping; call it once per step. It ends faults whose duration has passed, and
    /// restarts servers that have exited. It also wipes disks and switches servers to another release where that has
    /// been requested.
    pub fn supervise(&mut self, sim: &mut Sim) {
        while let Some(entry) = self.scheduled.first_entry()
            && *entry.key() <= elapsed_ms()
        {
            for action in entry.remove() {
                self.run_scheduled(action, sim);
            }
        }

        for (machine, id) in self.machines.take_wipes() {
            let host = name(machine);
            let message = format_args!("wipes {host}, which rejoins as server {id}");
            self.record.note("operator", message);
            self.record.recorded().replaced += 1;
            sim.crash(&host);
            self.machines.stopped(machine);
            let disk = Disk::new(self.seed ^ id, self.plan.disk);
            self.machines.install(machine, id, disk);
            sim.bounce(&host);
        }

        for (machine, release) in self.machines.take_release_changes() {
            let host = name(machine);
            let before = self.machines.release(machine);
            let message = format_args!("replaces release {before:?} on {host} with {release:?}");
            self.record.note("operator", message);
            self.record.recorded().release_changes += 1;
            self.machines.set_release(machine, release);
            self.crash("exchange", machine, UPGRADE_DOWNTIME_MS, sim);
        }

        for server in self.machines.exited() {
            sim.crash(name(server));
            self.machines.stopped(server);
            self.schedule(RESTART_MS, Scheduled::Restart(server));
        }
    }

    /// Crashes each server that has a pending snapshot crash and has started to receive or install a snapshot.
    fn fire_snapshot_crashes(&mut self, sim: &mut Sim) {
        for (server, pending) in std::mem::take(&mut self.snapshot_crashes) {
            let Some(disk) = self.machines.disk(server) else {
                continue;
            };
            if pending.installing && disk.is_installing() {
                self.crash("crash while installing", server, pending.down_ms, sim);
            } else if !pending.installing && disk.is_receiving() {
                self.crash("crash while receiving", server, pending.down_ms, sim);
            } else if elapsed_ms() < pending.until_ms {
                self.snapshot_crashes.insert(server, pending);
            }
        }
    }

    /// Heals all faults.
    pub fn heal(&mut self, sim: &mut Sim) {
        self.record.note("fault", "heal all faults");
        for action in std::mem::take(&mut self.scheduled).into_values().flatten() {
            if !matches!(action, Scheduled::Crash { .. }) {
                self.run_scheduled(action, sim);
            }
        }
        self.snapshot_crashes.clear();
        for (_, disk) in self.machines.disks() {
            disk.heal();
        }
    }

    fn run_scheduled(&mut self, action: Scheduled, sim: &mut Sim) {
        match action {
            Scheduled::Crash { server, down_ms } => self.crash("crash", server, down_ms, sim),
            Scheduled::ArmSnapshotCrash(pending) => {
                self.snapshot_crashes.insert(pending.server, pending);
            }
            Scheduled::Restart(server) => {
                let host = name(server);
                self.record.note("fault", format_args!("restart {host}"));
                sim.bounce(host);
            }
            Scheduled::Repair(links) => {
                self.record.note("fault", format_args!("repair {links:?}"));
                for (from, to) in links {
                    sim.repair_oneway(from, to);
                }
            }
            Scheduled::RestoreLatency(links) => {
                let message = format_args!("restore the latency of {links:?}");
                self.record.note("fault", message);
                let latency = Duration::from_millis(self.plan.latency_ms);
                for (one, other) in links {
                    sim.set_link_max_message_latency(one, other, latency);
                }
            }
        }
    }

    pub fn crash(&mut self, kind: &str, server: u64, down_ms: u64, sim: &mut Sim) {
        let host = name(server);
        if !sim.is_host_running(&host) {
            return;
        }

        let loss = self.machines.crash(sim, server, kind == POWER_CUT);
        self.record.fault(format_args!(
            "{kind} {host}: {} unsynced batches kept, {} lost, restart in {down_ms} ms",
            loss.surviving, loss.lost
        ));
        self.schedule(down_ms, Scheduled::Restart(server));
    }

    fn kind(&mut self) -> Kind {
        let weights = self.plan.weights;
        let all = [
            (Kind::Crash, weights.crash),
            (Kind::StallAndCrashLeader, weights.stall_and_crash_leader),
            (Kind::Isolate, weights.isolate),
            (Kind::IsolateOneWay, weights.isolate_one_way),
            (Kind::CutLink, weights.cut_link),
            (Kind::Delay, weights.delay),
            (Kind::Stall, weights.stall),
            (Kind::Slow, weights.slow),
            (Kind::Full, weights.full),
            (Kind::CrashInSnapshot, weights.crash_in_snapshot),
        ];
        let chosen = all.choose_weighted(&mut self.random, |(_, weight)| *weight);
        chosen.map_or(Kind::Crash, |(kind, _)| *kind)
    }

    /// Returns the network links between `server` and the other hosts. `out` includes the links from the server, and
    /// `back` includes the links to it.
    fn links_of(&mut self, server: u64, out: bool, back: bool) -> Links {
        // In half of the cases only the links to other servers are affected, so clients can still reach the server.
        let servers_only = self.random.random_bool(0.5);
        let server_host = name(server);
        let mut links = Vec::new();
        for host in &self.hosts {
            if *host == server_host || (servers_only && !host.starts_with("server")) {
                continue;
            }
            if out {
                links.push((server_host.clone(), host.clone()));
            }
            if back {
                links.push((host.clone(), server_host.clone()));
            }
        }
        links
    }

    fn cut(&mut self, kind: &str, links: Links, sim: &mut Sim) {
        let for_ms = self.random.random_range(100..=5_000);
        self.record
            .fault(format_args!("{kind} for {for_ms} ms: {links:?}"));
        for (from, to) in &links {
            sim.partition_oneway(from, to);
        }
        self.schedule(for_ms, Scheduled::Repair(links));
    }

    fn inject(&mut self, sim: &mut Sim) {
        let victim = self.machines.victim(&mut self.random);
        let kind = self.kind();
        let leader = self.machines.leader();
        let server = match kind {
            Kind::StallAndCrashLeader => leader.unwrap_or(victim),
            Kind::CrashInSnapshot if leader == Some(victim) => 1 + victim % self.plan.servers,
            _ => victim,
        };
        let host = name(server);
        self.record
            .note("fault", format_args!("number {}", self.started));
        let Some(disk) = self.machines.disk(server) else {
            return;
        };

        match kind {
            Kind::Crash => {
                let down_ms = match self.random.random_bool(0.5) {
                    true => self.random.random_range(15..=80),
                    false => self.random.random_range(100..=4_000),
                };
                let kind = match self.random.random_bool(0.3) {
                    true => POWER_CUT,
                    false => "crash",
                };
                self.crash(kind, server, down_ms, sim);
            }
            Kind::StallAndCrashLeader => {
                let after_ms = self.random.random_range(5..=150);
                let down_ms = self.random.random_range(5..=60);
                self.record
                    .fault(format_args!("stall the disk of {host} and crash it"));
                disk.stall(deadline_ns(after_ms + 100));
                self.schedule(after_ms, Scheduled::Crash { server, down_ms });
            }
            Kind::Isolate => {
                let links = self.links_of(server, true, true);
                self.cut("isolate", links, sim);
            }
            Kind::IsolateOneWay => {
                let out = self.random.random_bool(0.5);
                let links = self.links_of(server, out, !out);
                self.cut("isolate one way", links, sim);
            }
            Kind::CutLink => {
                let other = name(1 + server % self.plan.servers);
                let mut links = vec![(host.clone(), other.clone())];
                if self.random.random_bool(0.5) {
                    links.push((other, host));
                }
                self.cut("cut link", links, sim);
            }
            Kind::Delay => {
                let links = self.links_of(server, true, false);
                let latency_ms = self.random.random_range(20..=300);
                let for_ms = self.random.random_range(200..=4_000);
                let message = format_args!("delay {host} by up to {latency_ms} ms for {for_ms} ms");
                self.record.fault(message);
                for (one, other) in &links {
                    sim.set_link_max_message_latency(one, other, Duration::from_millis(latency_ms));
                }
                self.schedule(for_ms, Scheduled::RestoreLatency(links));
            }
            Kind::Stall => {
                let for_ms = self.random.random_range(50..=1_500);
                self.record
                    .fault(format_args!("stall the disk of {host} for {for_ms} ms"));
                disk.stall(deadline_ns(for_ms));
            }
            Kind::Slow => {
                let for_ms = self.random.random_range(500..=4_000);
                let factor = self.random.random_range(5..=40);
                self.record.fault(format_args!(
                    "slow the syncs of {host} by a factor of {factor} for {for_ms} ms"
                ));
                disk.slow(deadline_ns(for_ms), factor);
            }
            Kind::Full => self.fill(server),
            Kind::CrashInSnapshot => {
                let downtime_ms = self.random.random_range(1_000..=4_000);
                let pending = SnapshotCrash {
                    server,
                    until_ms: elapsed_ms() + downtime_ms + SNAPSHOT_CRASH_WINDOW_MS,
                    installing: self.random.random_bool(0.5),
                    down_ms: self.random.random_range(15..=500),
                };
                self.crash("crash", server, downtime_ms, sim);
                self.schedule(downtime_ms, Scheduled::ArmSnapshotCrash(pending));
            }
        }
    }

    /// Fills either one disk, or so many disks that the servers with free space no longer form a quorum. The same
    /// amount of free space is left on each filled disk.
    fn fill(&mut self, server: u64) {
        let count = match self.random.random_range(0..3) {
            0 => self.plan.servers / 2 + 1,
            _ => 1,
        };
        let free_bytes = FREE_SPACE_CHOICES[self.random.random_range(0..FREE_SPACE_CHOICES.len())];
        let for_ms = self.random.random_range(500..=4_000);
        for offset in 0..count {
            let server = 1 + (server - 1 + offset) % self.plan.servers;
            self.record.fault(format_args!(
                "fill the disk of {} for {for_ms} ms, leaving {free_bytes} bytes",
                name(server)
            ));
            if let Some(disk) = self.machines.disk(server) {
                disk.fill(deadline_ns(for_ms), free_bytes);
            }
        }
    }
}

/// Returns the simulated time, in nanoseconds, at which a disk fault of this duration ends.
fn deadline_ns(duration_ms: u64) -> u64 {
    (elapsed_ms() + duration_ms) * 1_000_000
}
