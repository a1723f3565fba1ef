//! Fault injection for server simulations (the nemesis, in Jepsen terms). The seed determines the kind, frequency and
//! duration of the faults.
//!
//! Faults are numbered, and each fault has its own random number generator, so omitting one fault does not change the
//! others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::disk::{Disk, DiskProfile};
use crate::machine::{Machines, name};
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
    Restart {
        server: u64,
    },
    /// From this time on, crash the server as soon as it receives or installs a Raft snapshot.
    ArmSnapshotCrash {
        server: u64,
        snapshot_crash: SnapshotCrash,
    },
    Repair {
        links: Vec<(String, String)>,
    },
    RestoreLatency {
        links: Vec<(String, String)>,
    },
}

/// A pending crash that is triggered when a server receives or installs a snapshot.
#[derive(Clone, Copy)]
struct SnapshotCrash {
    until_ms: u64,
    /// If true, crash during the snapshot install; otherwise during the transfer.
    installing: bool,
    down_ms: u64,
}

pub struct Faults {
    /// Base seed. Each fault's random number generator is seeded from this seed and the fault's number.
    pub seed: u64,
    /// The random number generator that chooses when each fault starts.
    pub timing_random: ChaCha8Rng,
    /// The random number generator that chooses the parameters of the fault that is being injected. It is seeded anew
    /// for each fault.
    random: ChaCha8Rng,
    pub weights: Weights,
    /// Mean interval between faults.
    pub pause_ms: u64,
    /// Latency of a healthy link.
    pub latency: Duration,
    /// The sync latency of the empty disk that a server gets when its disk is wiped.
    pub disk_profile: DiskProfile,
    /// Names of all hosts.
    pub hosts: Vec<String>,
    pub machines: Machines,
    pub record: Record,
    /// If set, only the faults with these sequence numbers are injected, and the others are skipped. Faults are
    /// numbered from 1 in the order in which they start.
    pub only: Option<BTreeSet<u64>>,
    started: u64,
    next_ms: u64,
    scheduled: BTreeMap<(u64, u64), Scheduled>,
    number: u64,
    snapshot_crashes: BTreeMap<u64, SnapshotCrash>,
}

impl Faults {
    pub fn new(
        seed: u64,
        weights: Weights,
        pause_ms: u64,
        latency: Duration,
        disk_profile: DiskProfile,
        machines: Machines,
        record: Record,
        only: Option<BTreeSet<u64>>,
    ) -> Faults {
        Faults {
            seed,
            timing_random: ChaCha8Rng::seed_from_u64(seed),
            random: ChaCha8Rng::seed_from_u64(seed),
            weights,
            pause_ms,
            latency,
            disk_profile,
            hosts: Vec::new(),
            machines,
            record,
            only,
            started: 0,
            next_ms: 0,
            scheduled: BTreeMap::new(),
            number: 0,
            snapshot_crashes: BTreeMap::new(),
        }
    }

    fn schedule(&mut self, at_ms: u64, action: Scheduled) {
        self.number += 1;
        self.scheduled.insert((at_ms, self.number), action);
    }

    /// Starts the next fault if its time has come. Call this once per simulation step, for as long as faults should be
    /// injected.
    pub fn step(&mut self, now_ms: u64, sim: &mut Sim<'_>) {
        self.fire_snapshot_crashes(now_ms, sim);
        if now_ms >= self.next_ms {
            if self.next_ms > 0 {
                self.started += 1;
                let selected = self.only.as_ref();
                if selected.is_none_or(|only| only.contains(&self.started)) {
                    self.random = ChaCha8Rng::seed_from_u64(
                        self.seed ^ self.started.wrapping_mul(0x9E37_79B9_7F4A_7C15),
                    );
                    self.inject(now_ms, sim);
                }
            }
            self.next_ms = now_ms + self.timing_random.random_range(1..=2 * self.pause_ms);
        }
    }

    /// Performs the simulation's housekeeping; call it once per step. It ends faults whose duration has passed, and
    /// restarts servers that have exited. It also wipes disks and switches servers to another release where that has
    /// been requested.
    pub fn supervise(&mut self, now_ms: u64, sim: &mut Sim<'_>) {
        while let Some(entry) = self.scheduled.first_entry()
            && entry.key().0 <= now_ms
        {
            let action = entry.remove();
            self.run_scheduled(now_ms, action, sim);
        }

        for (machine, id) in self.machines.take_wipes() {
            let host = name(machine);
            self.record.note(
                "operator",
                format_args!("wipes {host}, which rejoins as server {id}"),
            );
            self.record.lock().replaced += 1;
            sim.crash(host.as_str());
            self.machines.stopped(machine);
            let disk = Disk::new(self.seed ^ id, self.disk_profile);
            self.machines.install(machine, id, disk);
            sim.bounce(host.as_str());
        }

        for (machine, release) in self.machines.take_release_changes() {
            let before = self.machines.release(machine);
            self.record.note(
                "operator",
                format_args!(
                    "replaces release {before:?} on {} with {release:?}",
                    name(machine)
                ),
            );
            self.record.lock().release_changes += 1;
            self.machines.set_release(machine, release);
            self.crash(now_ms, "exchange", machine, UPGRADE_DOWNTIME_MS, sim);
        }

        for server in self.machines.exited() {
            sim.crash(name(server));
            self.machines.stopped(server);
            self.schedule(now_ms + RESTART_MS, Scheduled::Restart { server });
        }
    }

    /// Crashes each server that has a pending snapshot crash and has started to receive or install a snapshot.
    fn fire_snapshot_crashes(&mut self, now_ms: u64, sim: &mut Sim<'_>) {
        for (server, snapshot_crash) in self.snapshot_crashes.clone() {
            let triggered = self.machines.disk(server).is_some_and(|disk| {
                if snapshot_crash.installing {
                    disk.is_installing()
                } else {
                    disk.is_receiving()
                }
            });
            if triggered {
                self.snapshot_crashes.remove(&server);
                let kind = if snapshot_crash.installing {
                    "crash while installing"
                } else {
                    "crash while receiving"
                };
                self.crash(now_ms, kind, server, snapshot_crash.down_ms, sim);
            } else if now_ms >= snapshot_crash.until_ms {
                self.snapshot_crashes.remove(&server);
            }
        }
    }

    /// Heals all faults.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        self.record.note("fault", "heal all faults");
        for (_, action) in std::mem::take(&mut self.scheduled) {
            match action {
                Scheduled::Crash { .. } | Scheduled::ArmSnapshotCrash { .. } => {}
                action => self.run_scheduled(u64::MAX, action, sim),
            }
        }
        self.snapshot_crashes.clear();
        for (_, disk) in self.machines.disks() {
            disk.heal();
        }
    }

    fn run_scheduled(&mut self, now_ms: u64, action: Scheduled, sim: &mut Sim<'_>) {
        match action {
            Scheduled::Crash { server, down_ms } => {
                self.crash(now_ms, "crash", server, down_ms, sim)
            }
            Scheduled::ArmSnapshotCrash {
                server,
                snapshot_crash,
            } => {
                self.snapshot_crashes.insert(server, snapshot_crash);
            }
            Scheduled::Restart { server } => {
                self.record
                    .note("fault", format_args!("restart {}", name(server)));
                sim.bounce(name(server));
            }
            Scheduled::Repair { links } => {
                self.record.note("fault", format_args!("repair {links:?}"));
                for (from, to) in links {
                    sim.repair_oneway(from, to);
                }
            }
            Scheduled::RestoreLatency { links } => {
                self.record
                    .note("fault", format_args!("restore the latency of {links:?}"));
                for (one, other) in links {
                    sim.set_link_max_message_latency(one, other, self.latency);
                }
            }
        }
    }

    pub fn crash(
        &mut self,
        now_ms: u64,
        kind: &'static str,
        server: u64,
        down_ms: u64,
        sim: &mut Sim<'_>,
    ) {
        let host = name(server);
        let Some(disk) = self.machines.disk(server) else {
            return;
        };
        if !sim.is_host_running(host.as_str()) {
            return;
        }
        match kind == POWER_CUT {
            true => sim.cut_power(host.as_str()),
            false => sim.crash(host.as_str()),
        }
        self.machines.stopped(server);
        let loss = disk.crash();
        self.record.fault(
            kind,
            format_args!(
                "{kind} {host}: {} unsynced batches kept, {} lost, restart in {down_ms} ms",
                loss.surviving, loss.lost
            ),
        );
        self.schedule(now_ms + down_ms, Scheduled::Restart { server });
    }

    fn kind(&mut self) -> Kind {
        let weights = self.weights;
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
        let total: u32 = all.iter().map(|(_, weight)| weight).sum();
        let mut at = self.random.random_range(0..total);
        for (kind, weight) in all {
            if at < weight {
                return kind;
            }
            at -= weight;
        }
        Kind::Crash
    }

    /// Picks a target server: the leader with probability 0.5, and otherwise any server.
    fn victim(&mut self) -> u64 {
        let target_leader = self.random.random_bool(0.5);
        let any = self.random.random_range(1..=self.machines.count());
        match self.machines.leader() {
            Some(leader) if target_leader => leader,
            _ => any,
        }
    }

    fn down_ms(&mut self) -> u64 {
        if self.random.random_bool(0.5) {
            self.random.random_range(15..=80)
        } else {
            self.random.random_range(100..=4_000)
        }
    }

    /// Returns the network links between `server` and the other hosts, as (from, to) pairs. `out` includes the links
    /// from the server, and `back` includes the links to it.
    fn links_of(&mut self, server: u64, out: bool, back: bool) -> Vec<(String, String)> {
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

    fn cut(
        &mut self,
        now_ms: u64,
        kind: &'static str,
        links: Vec<(String, String)>,
        sim: &mut Sim<'_>,
    ) {
        let for_ms = self.random.random_range(100..=5_000);
        self.record
            .fault(kind, format_args!("{kind} for {for_ms} ms: {links:?}"));
        for (from, to) in &links {
            sim.partition_oneway(from.as_str(), to.as_str());
        }
        self.schedule(now_ms + for_ms, Scheduled::Repair { links });
    }

    fn inject(&mut self, now_ms: u64, sim: &mut Sim<'_>) {
        let server = self.victim();
        let kind = self.kind();
        self.record
            .note("fault", format_args!("number {}", self.started));
        let Some(disk) = self.machines.disk(server) else {
            return;
        };
        match kind {
            Kind::Crash => {
                let down_ms = self.down_ms();
                let kind = match self.random.random_bool(0.3) {
                    true => POWER_CUT,
                    false => "crash",
                };
                self.crash(now_ms, kind, server, down_ms, sim);
            }
            Kind::StallAndCrashLeader => {
                let server = self.machines.leader().unwrap_or(server);
                let after_ms = self.random.random_range(5..=150);
                let down_ms = self.random.random_range(5..=60);
                self.record.fault(
                    "stall",
                    format_args!("stall the disk of {} and crash it", name(server)),
                );
                if let Some(disk) = self.machines.disk(server) {
                    disk.stall((now_ms + after_ms + 100) * 1_000_000);
                }
                self.schedule(now_ms + after_ms, Scheduled::Crash { server, down_ms });
            }
            Kind::Isolate => {
                let links = self.links_of(server, true, true);
                self.cut(now_ms, "isolate", links, sim);
            }
            Kind::IsolateOneWay => {
                let out = self.random.random_bool(0.5);
                let links = self.links_of(server, out, !out);
                self.cut(now_ms, "isolate one way", links, sim);
            }
            Kind::CutLink => {
                let other = 1 + server % self.machines.count();
                let mut links = vec![(name(server), name(other))];
                if self.random.random_bool(0.5) {
                    links.push((name(other), name(server)));
                }
                self.cut(now_ms, "cut link", links, sim);
            }
            Kind::Delay => {
                let links = self.links_of(server, true, false);
                let latency_ms = self.random.random_range(20..=300);
                let for_ms = self.random.random_range(200..=4_000);
                self.record.fault(
                    "delay",
                    format_args!(
                        "delay {} by up to {latency_ms} ms for {for_ms} ms",
                        name(server)
                    ),
                );
                for (one, other) in &links {
                    let latency = Duration::from_millis(latency_ms);
                    sim.set_link_max_message_latency(one.as_str(), other.as_str(), latency);
                }
                self.schedule(now_ms + for_ms, Scheduled::RestoreLatency { links });
            }
            Kind::Stall => {
                let for_ms = self.random.random_range(50..=1_500);
                self.record.fault(
                    "stall",
                    format_args!("stall the disk of {} for {for_ms} ms", name(server)),
                );
                disk.stall((now_ms + for_ms) * 1_000_000);
            }
            Kind::Slow => {
                let for_ms = self.random.random_range(500..=4_000);
                let factor = self.random.random_range(5..=40);
                self.record.fault(
                    "slow",
                    format_args!(
                        "slow the syncs of {} by a factor of {factor} for {for_ms} ms",
                        name(server)
                    ),
                );
                disk.slow((now_ms + for_ms) * 1_000_000, factor);
            }
            Kind::Full => self.fill(now_ms, server),
            Kind::CrashInSnapshot => {
                let leader = self.machines.leader();
                let server = if leader == Some(server) {
                    1 + server % self.machines.count()
                } else {
                    server
                };
                let downtime_ms = self.random.random_range(1_000..=4_000);
                let snapshot_crash = SnapshotCrash {
                    until_ms: now_ms + downtime_ms + SNAPSHOT_CRASH_WINDOW_MS,
                    installing: self.random.random_bool(0.5),
                    down_ms: self.random.random_range(15..=500),
                };
                self.crash(now_ms, "crash", server, downtime_ms, sim);
                self.schedule(
                    now_ms + downtime_ms,
                    Scheduled::ArmSnapshotCrash {
                        server,
                        snapshot_crash,
                    },
                );
            }
        }
    }

    /// Fills either one disk, or so many disks that the servers with free space no longer form a quorum. The same
    /// amount of free space is left on each filled disk.
    fn fill(&mut self, now_ms: u64, server: u64) {
        let machines = self.machines.count();
        let count = match self.random.random_range(0..3) {
            0 => machines / 2 + 1,
            _ => 1,
        };
        let free_bytes = FREE_SPACE_CHOICES[self.random.random_range(0..FREE_SPACE_CHOICES.len())];
        let for_ms = self.random.random_range(500..=4_000);
        for offset in 0..count {
            let server = 1 + (server - 1 + offset) % machines;
            self.record.fault(
                "full",
                format_args!(
                    "fill the disk of {} for {for_ms} ms, leaving {free_bytes} bytes",
                    name(server)
                ),
            );
            if let Some(disk) = self.machines.disk(server) {
                disk.fill((now_ms + for_ms) * 1_000_000, free_bytes);
            }
        }
    }
}
