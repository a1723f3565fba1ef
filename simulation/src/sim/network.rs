//! The simulated network: slow, lossy or partitioned links, and the messages in flight on them.
//!
//! Connections behave like TCP: data arrives in order, and lost segments are retransmitted. A partitioned link
//! therefore delays messages until it is repaired.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{IpAddr, Ipv4Addr};
use std::task::Waker;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::tcp::{Connection, Port};
use crate::determinism;

/// Minimum latency of a message.
const LATENCY_NS: u64 = 200_000;
/// Arrival times are rounded up to this granularity, so that a host wakes once for several messages.
const ARRIVAL_GRANULARITY_NS: u64 = 500_000;
/// Retransmission timeout of a lost segment. It equals the minimum in Linux.
pub const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::new(Network::default());
}

/// Calls `act` with mutable access to the network. If `act` wakes any tasks, their wakers are called only after the
/// network is no longer borrowed.
pub fn with<R>(act: impl FnOnce(&mut Network) -> R) -> R {
    let (result, woken) = NETWORK.with_borrow_mut(|network| {
        let result = act(network);
        (result, std::mem::take(&mut network.woken))
    });
    woken.into_iter().for_each(Waker::wake);
    result
}

/// A packet in flight on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    pub connection: u64,
    /// The end of the connection that sent the packet: 0 for the client and 1 for the server.
    pub side: usize,
    pub packet: Packet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Packet {
    /// The arrival of the connection's oldest in-flight data segment. The data itself is stored in the connection.
    Segment,
    /// A window update, which unblocks a waiting writer.
    WindowUpdate,
    /// A TCP reset: the endpoint that the data was sent to has closed the connection, so the data will not be read.
    Reset,
    Syn,
    SynAck {
        accepted: bool,
    },
}

#[derive(Default)]
pub struct Machine {
    name: String,
    pub powered: bool,
    /// A fixed delay that is added to the latency of every packet from or to this host.
    pub distance_ns: u64,
    /// True if a firewall holds back the packets of all connections that other hosts open to this one.
    pub blocks_inbound: bool,
    due_ns: u64,
    /// Random tie-breaker among hosts that are due at the same time. The host with the lowest value runs first.
    tie_breaker: u16,
    pub ports: BTreeMap<u16, Port>,
}

pub struct Link {
    pub latency_ns: u64,
    pub cut: bool,
    pub loss: f64,
    /// The bandwidth of each connection on this link, if it is limited.
    pub bytes_per_s: Option<u64>,
}

#[derive(Default)]
pub struct Network {
    /// The host that is currently running.
    pub current: usize,
    pub machines: Vec<Machine>,
    pub connections: BTreeMap<u64, Connection>,
    /// Total number of connections ever opened.
    pub connections_opened: u64,
    /// A fixed delay that is added to the latency of every packet.
    pub propagation_ns: u64,
    random: Option<ChaCha8Rng>,
    latency_ns: u64,
    /// Settings of the links that have had a fault injected, by source and destination host. All other links use the
    /// default latency and lose no packets.
    links: BTreeMap<(usize, usize), Link>,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    number: u64,
    /// Packets that are held back by a partition or a powered-off host.
    waiting: Vec<Event>,
    woken: Vec<Waker>,
}

/// Returns the IP address of a host, even if it has not been added yet.
pub fn lookup(name: &str) -> IpAddr {
    address(with(|network| network.machine(name)))
}

pub fn address(machine: usize) -> IpAddr {
    let [.., high, low] = (machine as u32 + 1).to_be_bytes();
    Ipv4Addr::new(192, 168, high, low).into()
}

/// Returns the host that has an IP address.
pub fn machine_at(address: IpAddr) -> Option<usize> {
    let IpAddr::V4(address) = address else {
        return None;
    };
    let [192, 168, high, low] = address.octets() else {
        return None;
    };
    usize::from(u16::from_be_bytes([high, low])).checked_sub(1)
}

impl Network {
    pub fn reset(&mut self, seed: u64, latency: Duration) {
        *self = Network {
            random: Some(ChaCha8Rng::seed_from_u64(seed)),
            latency_ns: latency.as_nanos() as u64,
            ..Network::default()
        };
    }

    fn random(&mut self) -> &mut ChaCha8Rng {
        let default_random = || ChaCha8Rng::seed_from_u64(0);
        self.random.get_or_insert_with(default_random)
    }

    /// Returns the index of the host with this name, and allocates an address on first use.
    pub fn machine(&mut self, name: &str) -> usize {
        let mut machines = self.machines.iter();
        let known = machines.position(|machine| machine.name == name);
        known.unwrap_or_else(|| {
            self.machines.push(Machine {
                name: name.to_owned(),
                powered: true,
                due_ns: u64::MAX,
                ..Machine::default()
            });
            self.machines.len() - 1
        })
    }

    pub fn link(&mut self, from: &str, to: &str) -> &mut Link {
        let link = (self.machine(from), self.machine(to));
        self.links.entry(link).or_insert(Link {
            latency_ns: self.latency_ns,
            cut: false,
            loss: 0.0,
            bytes_per_s: None,
        })
    }

    /// Returns the time of the next event and the host that is due to run then. The host is `None` if the event is a
    /// packet arrival.
    pub fn next(&self) -> (u64, Option<usize>) {
        let event = self.events.peek();
        let event_ns = event.map_or(u64::MAX, |Reverse((at_ns, ..))| *at_ns);
        let machines = self.machines.iter().enumerate();
        let first = machines.min_by_key(|(_, machine)| (machine.due_ns, machine.tie_breaker));
        match first {
            Some((number, machine)) if machine.due_ns < event_ns => (machine.due_ns, Some(number)),
            _ => (event_ns, None),
        }
    }

    /// Schedules a host to run immediately.
    pub fn schedule_now(&mut self, machine: usize) {
        self.schedule_host(machine, determinism::elapsed_ns());
    }

    /// Schedules a host to run at `due_ns`.
    pub fn schedule_host(&mut self, machine: usize, due_ns: u64) {
        let tie_breaker = self.random().random();
        let machine = &mut self.machines[machine];
        machine.due_ns = due_ns;
        machine.tie_breaker = tie_breaker;
    }

    pub fn wake(&mut self, machine: usize, waker: Option<Waker>) {
        if let Some(waker) = waker {
            self.woken.push(waker);
            self.schedule_now(machine);
        }
    }

    pub fn power(&mut self, machine: usize, on: bool) {
        self.machines[machine].powered = on;
        if on {
            self.resume();
        }
    }

    /// Schedules another delivery attempt for the packets that were held back by a partition or a powered-off host.
    pub fn resume(&mut self) {
        for event in std::mem::take(&mut self.waiting) {
            self.schedule(determinism::elapsed_ns(), event);
        }
    }

    fn schedule(&mut self, at_ns: u64, event: Event) {
        self.number += 1;
        self.events.push(Reverse((at_ns, self.number, event)));
    }

    /// Returns the source and destination hosts of a packet.
    fn path(&self, event: &Event) -> Option<(usize, usize)> {
        let machines = self.connections.get(&event.connection)?.machines;
        Some((machines[event.side], machines[1 - event.side]))
    }

    /// Returns the time that it takes to transmit `bytes` of a segment, or `None` if the bandwidth is unlimited.
    pub fn transmission_ns(&self, event: &Event, bytes: usize) -> Option<u64> {
        let bytes_per_s = self.links.get(&self.path(event)?)?.bytes_per_s?;
        Some(bytes as u64 * 1_000_000_000 / bytes_per_s)
    }

    /// Sends a packet and returns its arrival time. Most packets are fast, and a few approach the link's maximum
    /// latency.
    pub fn send(&mut self, not_before_ns: u64, event: Event) -> u64 {
        let path = self.path(&event);
        let distance_ns = path.map_or(0, |(from, to)| {
            self.machines[from].distance_ns + self.machines[to].distance_ns
        });
        let link = path.and_then(|path| self.links.get(&path));
        let slowest_ns = link.map_or(self.latency_ns, |link| link.latency_ns);
        let share: f64 = self.random().random();
        let more_ns = slowest_ns.saturating_sub(LATENCY_NS) as f64 * share.powi(4);
        let fixed_ns = self.propagation_ns + distance_ns + LATENCY_NS;
        let at_ns = determinism::elapsed_ns() + fixed_ns + more_ns as u64;
        let at_ns = at_ns
            .max(not_before_ns)
            .next_multiple_of(ARRIVAL_GRANULARITY_NS);
        self.schedule(at_ns, event);
        at_ns
    }

    /// Delivers the next packet, unless it is held back or lost.
    pub fn deliver_next(&mut self) {
        let Some(Reverse((now_ns, _, event))) = self.events.pop() else {
            return;
        };
        let Some((from, to)) = self.path(&event) else {
            return;
        };
        let link = self.links.get(&(from, to));
        let (cut, loss) = link.map_or((false, 0.0), |link| (link.cut, link.loss));
        let is_blocked = event.side == 0 && self.machines[to].blocks_inbound;
        if cut || is_blocked || !self.machines[to].powered {
            self.waiting.push(event);
            return;
        }
        let lost = loss > 0.0 && self.random().random_bool(loss);
        let retransmitted_ns = now_ns + RETRANSMIT_TIMEOUT.as_nanos() as u64;
        // Packets that follow a lost segment wait for its retransmission.
        match self.delay(&event, if lost { retransmitted_ns } else { 0 }) {
            until_ns if until_ns > now_ns => self.schedule(until_ns, event),
            _ => self.arrive(event),
        }
    }
}
