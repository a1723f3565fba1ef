//! Fault injection (the nemesis) for proxy simulations.
//!
//! - Upstreams misbehave or crash, and endpoints are added and removed.
//! - The configuration changes, arrives in bursts, or is invalid.
//! - Control plane servers crash and lose unsynced writes, their disks stall, and they are partitioned from each other
//!   or from their clients.
//! - Proxies crash.
//! - Links delay messages, or drop some or all of them in one or both directions.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::objects::{EndpointState, Objects};
use super::plan::{Plan, SERVERS};
use super::proxy::Running;
use super::record::Record;
use super::topology::{proxy_name, upstream_name};
use super::upstream::{Behavior, Upstream};
use super::{CLIENTS, writer};
use crate::machine::{self, Machines};
use crate::sim::Sim;

/// Number of configuration versions that the burst fault writes in quick succession.
const BURST_VERSIONS: u64 = 20;
/// Maximum downtime of a proxy. While the proxy is down, the connection attempts of its clients remain pending.
const MAX_DOWN_MS: u64 = 1_500;
/// Probability per message that a lossy link starts dropping messages.
const LOSS_RATE: f64 = 0.05;

/// The network link between a proxy and an upstream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    proxy: u64,
    upstream: usize,
}

impl Link {
    fn hosts(self) -> (String, String) {
        (proxy_name(self.proxy), upstream_name(self.upstream))
    }
}

/// An action that runs some time after a fault is injected, usually to undo the fault.
enum Scheduled {
    HealUpstream(usize),
    ReleaseLink(Link),
    RepairLink(Link),
    SetEndpoint(usize, EndpointState),
    StartHost(String),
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
    pub state: FaultState,
}

/// The faults that are active, and the time of the next one.
#[derive(Default)]
pub struct FaultState {
    next_ms: u64,
    /// The scheduled actions, by the time at which they are due.
    scheduled: BTreeMap<u64, Vec<Scheduled>>,
    /// The links that currently have a fault.
    links: BTreeSet<Link>,
    hosts_down: BTreeSet<String>,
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

impl Faults {
    fn schedule(&mut self, at_ms: u64, action: Scheduled) {
        self.state.scheduled.entry(at_ms).or_default().push(action);
    }

    /// Runs the scheduled actions and injects the faults that are due. Call it once per simulation step.
    pub fn step(&mut self, now_ms: u64, sim: &mut Sim) {
        self.run_due(now_ms, sim);
        if now_ms >= self.state.next_ms {
            if self.state.next_ms > 0 {
                self.inject(now_ms, sim);
            }
            self.state.next_ms = now_ms + self.random.random_range(1..=2 * self.plan.pause_ms);
        }
    }

    fn run_due(&mut self, now_ms: u64, sim: &mut Sim) {
        while let Some(entry) = self.state.scheduled.first_entry()
            && *entry.key() <= now_ms
        {
            for action in entry.remove() {
                self.run_scheduled(action, sim);
            }
        }
    }

    fn inject(&mut self, now_ms: u64, sim: &mut Sim) {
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
                let server = self.machines.victim(&mut self.random);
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
            20 => self.crash_proxy(now_ms + duration_ms.min(MAX_DOWN_MS), sim),
            21 => self.crash_upstream(now_ms + duration_ms, sim),
            22 | 23 => self.hold(now_ms, duration_ms / 4, sim),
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
            self.schedule(until_ms, Scheduled::HealUpstream(upstream));
        }
    }

    /// Drains an endpoint, removes it, and later adds it again.
    fn churn(&mut self, now_ms: u64, duration_ms: u64) {
        let host = self.random.random_range(0..self.upstreams.len());
        if self.objects.can_drain(host) {
            self.objects.set_endpoint(host, EndpointState::Draining);
            let name = upstream_name(host);
            self.record.fault(format_args!("{name} drains"));
            let remove_at_ms = now_ms + self.random.random_range(0..=500);
            let set = |state| Scheduled::SetEndpoint(host, state);
            self.schedule(remove_at_ms, set(EndpointState::Removed));
            self.schedule(remove_at_ms + duration_ms, set(EndpointState::Ready));
        }
    }

    fn write_invalid_config(&mut self) {
        if self.random.random_bool(0.5) {
            self.record.fault("writes an invalid Route");
            self.objects.write_invalid_route();
        } else {
            self.record.fault("writes an invalid Cluster");
            self.objects.write_invalid_cluster();
        }
    }

    /// Crashes a server, which loses some of its unsynced writes.
    fn stop_server(&mut self, server: u64, detail: &str, sim: &mut Sim) {
        let name = machine::name(server);
        let lost = self.machines.crash(sim, server, false).lost;
        let message = format!("{name} is down {detail}, {lost} unsynced batches are lost");
        self.record.fault(message);
    }

    fn crash_server(&mut self, server: u64, until_ms: u64, sim: &mut Sim) {
        if self.state.hosts_down.insert(machine::name(server)) {
            self.stop_server(server, &format!("until {until_ms} ms"), sim);
            self.schedule(until_ms, Scheduled::StartHost(machine::name(server)));
        }
    }

    /// Partitions a server from the other servers, in one or both directions. Proxies stay connected to the partitioned
    /// server, so their configuration becomes stale if that server falls behind.
    fn partition_server(&mut self, until_ms: u64, sim: &mut Sim) {
        let server = self.machines.victim(&mut self.random);
        let (out, back) =
            [(true, true), (true, false), (false, true)][self.random.random_range(0..3)];
        let name = machine::name(server);
        self.record.fault(format_args!(
            "{name} is partitioned from the other servers until {until_ms} ms (outbound {out}, inbound {back})"
        ));
        for other in (1..=SERVERS).filter(|other| *other != server) {
            if out {
                sim.partition_oneway(&name, machine::name(other));
            }
            if back {
                sim.partition_oneway(machine::name(other), &name);
            }
        }
        self.schedule(until_ms, Scheduled::Rejoin(server));
    }

    fn stall(&mut self, until_ms: u64) {
        let server = self.machines.victim(&mut self.random);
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
    fn partition_client(&mut self, until_ms: u64, sim: &mut Sim) {
        let server = self.machines.victim(&mut self.random);
        let host = match self.random.random_range(0..=self.plan.proxies() + 1) {
            0 => CLIENTS.to_owned(),
            proxy if proxy <= self.plan.proxies() => proxy_name(proxy),
            _ => writer::HOST.to_owned(),
        };
        self.cut_link(&host, &machine::name(server), until_ms, sim);
        self.schedule(until_ms, Scheduled::RepairServerLink { host, server });
    }

    fn cut_link(&mut self, one: &str, other: &str, until_ms: u64, sim: &mut Sim) {
        let effect = match self.random.random_range(0..4) {
            0 => {
                sim.partition(one, other);
                "partitioned"
            }
            1 => {
                sim.partition_oneway(one, other);
                "partitioned towards the second host"
            }
            2 => {
                sim.partition_oneway(other, one);
                "partitioned towards the first host"
            }
            _ => {
                sim.set_link_fail_rate(one, other, LOSS_RATE);
                "packet loss"
            }
        };
        let message = format!("{one} and {other}: {effect} until {until_ms} ms");
        self.record.fault(message);
    }

    /// Crashes a proxy or an upstream. Returns false if the host is already down.
    fn crash_host(&mut self, name: &str, until_ms: u64, sim: &mut Sim) -> bool {
        let was_up = self.state.hosts_down.insert(name.to_owned());
        if was_up {
            self.record
                .fault(format_args!("{name} is down until {until_ms} ms"));
            sim.crash(name);
        }
        was_up
    }

    fn crash_proxy(&mut self, until_ms: u64, sim: &mut Sim) {
        let proxy = self.random.random_range(1..=self.plan.proxies());
        let is_cut = self.state.links.iter().any(|link| link.proxy == proxy);
        if !is_cut && self.crash_host(&proxy_name(proxy), until_ms, sim) {
            self.record.outage(proxy);
            self.running.borrow_mut().remove(&proxy);
            self.schedule(until_ms, Scheduled::StartHost(proxy_name(proxy)));
        }
    }

    fn crash_upstream(&mut self, until_ms: u64, sim: &mut Sim) {
        let upstream = self.random.random_range(0..self.upstreams.len());
        let links = &self.state.links;
        let is_cut = links.iter().any(|link| link.upstream == upstream);
        if !is_cut && self.crash_host(&upstream_name(upstream), until_ms, sim) {
            self.record.upstream_failed(upstream, None);
            self.schedule(until_ms, Scheduled::StartUpstream(upstream));
        }
    }

    /// Picks a random link. If the link has no fault and both of its ends are up, records the link as faulty and
    /// returns it.
    fn fail_link(&mut self) -> Option<Link> {
        let proxy = self.random.random_range(1..=self.plan.proxies());
        let upstream = self.random.random_range(0..self.upstreams.len());
        let link = Link { proxy, upstream };
        let (one, other) = link.hosts();
        let down = &self.state.hosts_down;
        if down.contains(&one) || down.contains(&other) || !self.state.links.insert(link) {
            return None;
        }
        self.record.upstream_failed(upstream, Some(proxy));
        Some(link)
    }

    fn hold(&mut self, now_ms: u64, duration_ms: u64, sim: &mut Sim) {
        if let Some(link) = self.fail_link() {
            let (one, other) = link.hosts();
            self.record
                .fault(format_args!("hold {one} and {other} for {duration_ms} ms"));
            sim.partition(one, other);
            self.schedule(now_ms + duration_ms, Scheduled::ReleaseLink(link));
        }
    }

    fn cut(&mut self, until_ms: u64, sim: &mut Sim) {
        if let Some(link) = self.fail_link() {
            let (one, other) = link.hosts();
            self.cut_link(&one, &other, until_ms, sim);
            self.schedule(until_ms, Scheduled::RepairLink(link));
        }
    }

    fn repair(&self, one: &str, other: &str, sim: &mut Sim) {
        let message = format!("repair the link between {one} and {other}");
        self.record.note("fault", message);
        sim.set_link_fail_rate(one, other, 0.0);
        sim.repair(one, other);
    }

    fn link_recovered(&mut self, link: Link) {
        self.record
            .upstream_recovered(link.upstream, Some(link.proxy));
        self.state.links.remove(&link);
    }

    fn start_host(&mut self, name: &str, sim: &mut Sim) {
        self.state.hosts_down.remove(name);
        sim.bounce(name);
    }

    fn run_scheduled(&mut self, action: Scheduled, sim: &mut Sim) {
        match action {
            Scheduled::HealUpstream(upstream) => {
                self.record.note(upstream_name(upstream), "is healthy");
                self.upstreams[upstream].set(Behavior::Healthy);
            }
            Scheduled::ReleaseLink(link) => {
                let (one, other) = link.hosts();
                self.record
                    .note("fault", format_args!("release {one} and {other}"));
                sim.repair(one, other);
                self.link_recovered(link);
            }
            Scheduled::RepairLink(link) => {
                let (one, other) = link.hosts();
                self.repair(&one, &other, sim);
                self.link_recovered(link);
            }
            Scheduled::RepairServerLink { host, server } => {
                self.repair(&host, &machine::name(server), sim);
            }
            Scheduled::Rejoin(server) => {
                let name = machine::name(server);
                let message = format!("{name} is reconnected to the other servers");
                self.record.note("fault", message);
                for other in (1..=SERVERS).filter(|other| *other != server) {
                    sim.repair(&name, machine::name(other));
                }
            }
            Scheduled::SetEndpoint(host, state) => self.objects.set_endpoint(host, state),
            Scheduled::StartHost(name) => self.start_host(&name, sim),
            Scheduled::StartUpstream(upstream) => {
                self.record.note(upstream_name(upstream), "starts");
                self.record.upstream_recovered(upstream, None);
                self.start_host(&upstream_name(upstream), sim);
            }
        }
    }

    /// Heals all faults. Each fault except a disk stall has scheduled the action that ends it.
    pub fn heal(&mut self, sim: &mut Sim) {
        self.record.note("fault", "heal all faults");
        self.run_due(u64::MAX, sim);
        for (_, disk) in self.machines.disks() {
            disk.heal();
        }
    }

    /// Stops the whole control plane.
    pub fn stop_control_plane(&mut self, sim: &mut Sim) {
        for server in 1..=SERVERS {
            self.stop_server(server, "as part of a complete control plane outage", sim);
        }
    }

    /// Restarts the control plane, and writes a configuration that no proxy has seen.
    pub fn restart_control_plane(&mut self, sim: &mut Sim) {
        self.record.note("fault", "the control plane is restarted");
        for server in 1..=SERVERS {
            sim.bounce(machine::name(server));
        }
        self.objects.switch();
    }
}
