//! Fault injection (the nemesis) for proxy simulations.
//!
//! - Upstreams misbehave or crash, and endpoints are added and removed.
//! - The configuration changes, arrives in bursts, or is invalid.
//! - Control plane servers crash and lose unsynced writes, their disks stall, and they are partitioned from each other
//!   or from their clients.
//! - Proxies crash.
//! - Links delay messages, or drop some or all of them in one or both directions.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::objects::{Invalid, Objects};
use super::plan::{MAX_HOLD_MS, Plan, SERVERS};
use super::proxy::Running;
use super::record::Record;
use super::topology::{proxy_name, upstream_name};
use super::upstream::{Behavior, Upstream};
use super::writer;
use crate::machine::{self, Machines};
use crate::sim::Sim;

/// Number of configuration versions that the burst fault writes in quick succession.
const BURST_VERSIONS: u64 = 20;
/// Maximum downtime of a proxy. While the proxy is down, the connection attempts of its clients remain pending.
const MAX_DOWN_MS: u64 = 1_500;
/// Probability per message that a lossy link starts dropping messages.
const LOSS_RATE: f64 = 0.05;

/// A simulated network link, identified by the proxy number and the index of the upstream host.
type Link = (u64, usize);

/// An action that runs some time after a fault is injected, usually to undo the fault.
enum Scheduled {
    HealUpstream { upstream: usize },
    ReleaseLink(Link),
    RepairLink(Link),
    Remove { host: usize },
    Add { host: usize },
    StartServer(u64),
    StartProxy(u64),
    StartUpstream(usize),
    RepairServerLink { host: String, server: u64 },
    Rejoin(u64),
}

pub struct Faults {
    pub random: ChaCha8Rng,
    pub plan: Plan,
    pub upstreams: Vec<Upstream>,
    pub objects: Objects,
    pub machines: Machines,
    pub running: Running,
    pub record: Record,
    /// Name of the simulated host that runs the observers (xDS clients that only store the resources they receive).
    pub observers: &'static str,
    next_ms: u64,
    scheduled: BTreeMap<(u64, u64), Scheduled>,
    number: u64,
    /// The links that currently have a fault.
    links: BTreeSet<Link>,
    servers_down: BTreeSet<u64>,
    proxies_down: BTreeSet<u64>,
    upstreams_down: BTreeSet<usize>,
}

fn random_behavior(random: &mut ChaCha8Rng) -> Behavior {
    match random.random_range(0..8) {
        0 => Behavior::Failing(503),
        1 => Behavior::Failing(500),
        2 => Behavior::Stalling,
        3 => Behavior::Slow {
            milliseconds: random.random_range(20..=250),
        },
        4 => Behavior::Flapping {
            period_ms: random.random_range(50..=400),
        },
        5 => Behavior::Closing,
        6 => Behavior::Truncating,
        _ => Behavior::StallingMidBody,
    }
}

fn link_hosts((proxy, upstream): Link) -> (String, String) {
    (proxy_name(proxy), upstream_name(upstream))
}

impl Faults {
    pub fn new(
        random: ChaCha8Rng,
        upstreams: Vec<Upstream>,
        objects: Objects,
        machines: Machines,
        running: Running,
        observers: &'static str,
        (plan, record): (Plan, Record),
    ) -> Faults {
        Faults {
            random,
            plan,
            upstreams,
            objects,
            machines,
            running,
            record,
            observers,
            next_ms: 0,
            scheduled: BTreeMap::new(),
            number: 0,
            links: BTreeSet::new(),
            servers_down: BTreeSet::new(),
            proxies_down: BTreeSet::new(),
            upstreams_down: BTreeSet::new(),
        }
    }

    fn schedule(&mut self, at_ms: u64, action: Scheduled) {
        self.number += 1;
        self.scheduled.insert((at_ms, self.number), action);
    }

    /// Runs the scheduled actions and injects the faults that are due. Call it once per simulation step.
    pub fn step(&mut self, now_ms: u64, sim: &mut Sim<'_>) {
        while let Some(entry) = self.scheduled.first_entry()
            && entry.key().0 <= now_ms
        {
            let action = entry.remove();
            self.run_scheduled(action, sim);
        }
        if now_ms >= self.next_ms {
            if self.next_ms > 0 {
                self.inject(now_ms, sim);
            }
            let pause = self.plan.pause_ms;
            self.next_ms = now_ms + self.random.random_range(1..=2 * pause);
        }
    }

    fn inject(&mut self, now_ms: u64, sim: &mut Sim<'_>) {
        let duration_ms = self.random.random_range(300..=4_000);
        match self.random.random_range(0..26) {
            0..=5 => self.degrade_upstreams(now_ms + duration_ms),
            6 | 7 => self.churn(now_ms, duration_ms),
            8 | 9 => {
                let color = self.objects.switch();
                self.record.fault(format_args!("switch to {color}"));
            }
            10 => {
                self.record.fault("a burst of configuration changes");
                for _ in 0..BURST_VERSIONS {
                    self.objects.touch();
                    if self.random.random_bool(0.3) {
                        self.objects.switch();
                    }
                }
            }
            11 => self.write_invalid_config(),
            12 | 13 => {
                let server = self.server();
                self.crash_server(server, now_ms + duration_ms, sim);
            }
            14 => {
                // Crash all servers. This fault can last longer than any other temporary fault.
                for server in 1..=SERVERS {
                    let more_ms = self.random.random_range(0..=2_000);
                    self.crash_server(server, now_ms + duration_ms + more_ms, sim);
                }
            }
            15 | 16 => self.partition_server(now_ms + duration_ms, sim),
            17 => self.stall(now_ms + duration_ms / 2),
            18 | 19 => self.partition_client(now_ms + duration_ms, sim),
            20 => {
                let proxy = self.random.random_range(1..=self.plan.proxies());
                let down_ms = duration_ms.min(MAX_DOWN_MS);
                self.crash_proxy(proxy, now_ms + down_ms, sim);
            }
            21 => {
                let upstream = self.random.random_range(0..self.upstreams.len());
                self.crash_upstream(upstream, now_ms + duration_ms, sim);
            }
            22 | 23 => self.hold(now_ms, duration_ms, sim),
            _ => self.cut(now_ms + duration_ms, sim),
        }
    }

    fn degrade_upstreams(&mut self, until_ms: u64) {
        let count = self.upstreams.len();
        // Usually a few upstreams are affected, and occasionally all of them.
        let affected = match self.random.random_bool(0.15) {
            true => count,
            false => self.random.random_range(1..=3),
        };
        let behavior = random_behavior(&mut self.random);
        let mut all: Vec<usize> = (0..count).collect();
        all.shuffle(&mut self.random);
        all.truncate(affected);
        self.record
            .fault(format_args!("{behavior:?} at {all:?} until {until_ms} ms"));
        for upstream in all {
            self.upstreams[upstream].set(behavior);
            self.schedule(until_ms, Scheduled::HealUpstream { upstream });
        }
    }

    /// Drains an endpoint, removes it, and later adds it again.
    fn churn(&mut self, now_ms: u64, duration_ms: u64) {
        let host = self.random.random_range(0..self.upstreams.len());
        if self.objects.drain(host) {
            let name = upstream_name(host);
            self.record.fault(format_args!("{name} drains"));
            let remove_at_ms = now_ms + self.random.random_range(0..=500);
            self.schedule(remove_at_ms, Scheduled::Remove { host });
            self.schedule(remove_at_ms + duration_ms, Scheduled::Add { host });
        }
    }

    fn write_invalid_config(&mut self) {
        let invalid = match self.random.random_bool(0.5) {
            true => Invalid::Route,
            false => Invalid::Cluster,
        };
        self.record
            .fault(format_args!("writes an invalid {invalid:?}"));
        self.objects.write_invalid(invalid);
    }

    /// Picks the server to inject a fault into: the Raft leader with probability 0.5, and otherwise a random server.
    fn server(&mut self) -> u64 {
        let target_leader = self.random.random_bool(0.5);
        let any = self.random.random_range(1..=SERVERS);
        let leader = self.machines.leader().filter(|_| target_leader);
        leader.unwrap_or(any)
    }

    /// Crashes a server, which loses some of its unsynced writes.
    fn stop_server(&mut self, server: u64, detail: &str, sim: &mut Sim<'_>) {
        let name = machine::name(server);
        sim.crash(name.as_str());
        self.machines.stopped(server);
        if let Some(disk) = self.machines.disk(server) {
            let lost = disk.crash().lost;
            self.record.fault(format_args!(
                "{name} is down {detail}, {lost} unsynced batches are lost"
            ));
        }
    }

    fn crash_server(&mut self, server: u64, until_ms: u64, sim: &mut Sim<'_>) {
        if self.servers_down.insert(server) {
            self.stop_server(server, &format!("until {until_ms} ms"), sim);
            self.schedule(until_ms, Scheduled::StartServer(server));
        }
    }

    /// Partitions a server from the other servers, in one or both directions. Proxies stay connected to the partitioned
    /// server, so their configuration becomes stale if that server falls behind.
    fn partition_server(&mut self, until_ms: u64, sim: &mut Sim<'_>) {
        let server = self.server();
        let (out, back) =
            [(true, true), (true, false), (false, true)][self.random.random_range(0..3)];
        let name = machine::name(server);
        self.record.fault(format_args!(
            "{name} is partitioned from the other servers until {until_ms} ms (outbound {out}, inbound {back})"
        ));
        for other in (1..=SERVERS).filter(|other| *other != server) {
            if out {
                sim.partition_oneway(name.as_str(), machine::name(other));
            }
            if back {
                sim.partition_oneway(machine::name(other), name.as_str());
            }
        }
        self.schedule(until_ms, Scheduled::Rejoin(server));
    }

    fn stall(&mut self, until_ms: u64) {
        let server = self.server();
        if let Some(disk) = self.machines.disk(server) {
            let name = machine::name(server);
            self.record.fault(format_args!(
                "the disk of {name} stalls until {until_ms} ms"
            ));
            disk.stall(until_ms * 1_000_000);
        }
    }

    /// Partitions a server from one of its clients, in one or both directions. The client is a proxy, the host of the
    /// xDS observers, or the host that writes API objects.
    fn partition_client(&mut self, until_ms: u64, sim: &mut Sim<'_>) {
        let server = self.server();
        let host = match self.random.random_range(0..=self.plan.proxies() + 1) {
            0 => self.observers.to_owned(),
            proxy if proxy <= self.plan.proxies() => proxy_name(proxy),
            _ => writer::HOST.to_owned(),
        };
        let name = machine::name(server);
        self.cut_link(host.clone(), name, until_ms, sim);
        self.schedule(until_ms, Scheduled::RepairServerLink { host, server });
    }

    fn cut_link(&mut self, one: String, other: String, until_ms: u64, sim: &mut Sim<'_>) {
        let describe = |effect: &str| format!("{one} and {other}: {effect} until {until_ms} ms");
        match self.random.random_range(0..4) {
            0 => {
                self.record.fault(describe("partitioned"));
                sim.partition(one, other);
            }
            1 => {
                self.record
                    .fault(describe("partitioned towards the second host"));
                sim.partition_oneway(one, other);
            }
            2 => {
                self.record
                    .fault(describe("partitioned towards the first host"));
                sim.partition_oneway(other, one);
            }
            _ => {
                self.record.fault(describe("packet loss"));
                sim.set_link_fail_rate(one, other, LOSS_RATE);
            }
        }
    }

    fn crash_proxy(&mut self, proxy: u64, until_ms: u64, sim: &mut Sim<'_>) {
        if self.links.iter().any(|(of, _)| *of == proxy) || !self.proxies_down.insert(proxy) {
            return;
        }
        let name = proxy_name(proxy);
        self.record
            .fault(format_args!("{name} is down until {until_ms} ms"));
        self.record.outage(proxy);
        sim.crash(name);
        self.running.lock().remove(&proxy);
        self.schedule(until_ms, Scheduled::StartProxy(proxy));
    }

    fn crash_upstream(&mut self, upstream: usize, until_ms: u64, sim: &mut Sim<'_>) {
        let cut = self.links.iter().any(|(_, of)| *of == upstream);
        if cut || !self.upstreams_down.insert(upstream) {
            return;
        }
        let name = upstream_name(upstream);
        self.record
            .fault(format_args!("{name} is down until {until_ms} ms"));
        self.record.upstream_failed(upstream, None);
        sim.crash(name);
        self.schedule(until_ms, Scheduled::StartUpstream(upstream));
    }

    /// Picks a random link. If the link has no fault and both of its ends are up, marks the link as faulty and returns
    /// it.
    fn healthy_link(&mut self) -> Option<Link> {
        let proxy = self.random.random_range(1..=self.plan.proxies());
        let upstream = self.random.random_range(0..self.upstreams.len());
        let down = self.proxies_down.contains(&proxy) || self.upstreams_down.contains(&upstream);
        let fresh = !down && self.links.insert((proxy, upstream));
        fresh.then_some((proxy, upstream))
    }

    fn hold(&mut self, now_ms: u64, duration_ms: u64, sim: &mut Sim<'_>) {
        let Some(link) = self.healthy_link() else {
            return;
        };
        let duration_ms = (duration_ms / 4).min(MAX_HOLD_MS);
        let (one, other) = link_hosts(link);
        self.record
            .fault(format_args!("hold {one} and {other} for {duration_ms} ms"));
        self.record.upstream_failed(link.1, Some(link.0));
        self.record.delayed(link.0, link.1);
        sim.partition(one, other);
        self.schedule(now_ms + duration_ms, Scheduled::ReleaseLink(link));
    }

    fn cut(&mut self, until_ms: u64, sim: &mut Sim<'_>) {
        let Some(link) = self.healthy_link() else {
            return;
        };
        let (one, other) = link_hosts(link);
        self.record.upstream_failed(link.1, Some(link.0));
        self.record.delayed(link.0, link.1);
        self.cut_link(one, other, until_ms, sim);
        self.schedule(until_ms, Scheduled::RepairLink(link));
    }

    fn repair(one: String, other: String, sim: &mut Sim<'_>) {
        sim.set_link_fail_rate(one.clone(), other.clone(), 0.0);
        sim.repair(one, other);
    }

    fn run_scheduled(&mut self, action: Scheduled, sim: &mut Sim<'_>) {
        match action {
            Scheduled::HealUpstream { upstream } => {
                self.record.note(upstream_name(upstream), "is healthy");
                self.upstreams[upstream].set(Behavior::Healthy);
            }
            Scheduled::ReleaseLink(link) => {
                let (one, other) = link_hosts(link);
                self.record
                    .note("fault", format_args!("release {one} and {other}"));
                sim.repair(one, other);
                self.record.released(link.0, link.1);
                self.record.upstream_recovered(link.1, Some(link.0));
                self.links.remove(&link);
            }
            Scheduled::RepairLink(link) => {
                let (one, other) = link_hosts(link);
                self.record.note(
                    "fault",
                    format_args!("repair the link between {one} and {other}"),
                );
                Self::repair(one, other, sim);
                self.record.released(link.0, link.1);
                self.record.upstream_recovered(link.1, Some(link.0));
                self.links.remove(&link);
            }
            Scheduled::RepairServerLink { host, server } => {
                let name = machine::name(server);
                self.record.note(
                    "fault",
                    format_args!("repair the link between {host} and {name}"),
                );
                Self::repair(host, name, sim);
            }
            Scheduled::Rejoin(server) => {
                let name = machine::name(server);
                self.record.note(
                    "fault",
                    format_args!("{name} is reconnected to the other servers"),
                );
                for other in (1..=SERVERS).filter(|other| *other != server) {
                    sim.repair(name.as_str(), machine::name(other));
                }
            }
            Scheduled::Remove { host } => self.objects.remove(host),
            Scheduled::Add { host } => self.objects.add(host),
            Scheduled::StartServer(server) => {
                self.servers_down.remove(&server);
                sim.bounce(machine::name(server));
            }
            Scheduled::StartProxy(proxy) => {
                self.proxies_down.remove(&proxy);
                sim.bounce(proxy_name(proxy));
            }
            Scheduled::StartUpstream(upstream) => {
                self.record.note(upstream_name(upstream), "starts");
                self.upstreams_down.remove(&upstream);
                self.record.upstream_recovered(upstream, None);
                sim.bounce(upstream_name(upstream));
            }
        }
    }

    /// Heals all faults.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        self.record.note("fault", "heal all faults");
        for (_, action) in std::mem::take(&mut self.scheduled) {
            self.run_scheduled(action, sim);
        }
        for upstream in &self.upstreams {
            upstream.set(Behavior::Healthy);
        }
        for (_, disk) in self.machines.disks() {
            disk.heal();
        }
        self.objects.restore_all();
    }

    /// Stops the whole control plane.
    pub fn stop_control_plane(&mut self, sim: &mut Sim<'_>) {
        for server in 1..=SERVERS {
            self.stop_server(server, "as part of a complete control plane outage", sim);
        }
    }

    /// Restarts the control plane, and writes a configuration that no proxy has seen.
    pub fn restart_control_plane(&mut self, sim: &mut Sim<'_>) {
        self.record.note("fault", "the control plane is restarted");
        for server in 1..=SERVERS {
            sim.bounce(machine::name(server));
        }
        self.objects.switch();
    }
}
