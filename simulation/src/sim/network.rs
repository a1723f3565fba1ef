//! The network between the machines: links that are slow, lossy or cut, and what is on its way on them.
//!
//! Connections behave as TCP's: in order, and what is lost is sent again. So a cut link is one on which things take until
//! its repair.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{IpAddr, Ipv4Addr};
use std::task::Waker;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::NetworkConfig;
use super::tcp::{Connection, Port};
use crate::determinism;

/// No message is faster.
const LATENCY_NS: u64 = 200_000;
/// What arrives in the same so many nanoseconds is there at once: a machine then wakes up once for it.
const ARRIVAL_GRANULARITY_NS: u64 = 500_000;
/// After this a lost segment is sent again: Linux' shortest.
pub const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::new(Network::default());
}

/// Whoever is woken by it is woken after it.
pub fn with<R>(act: impl FnOnce(&mut Network) -> R) -> R {
    let (result, woken) = NETWORK.with_borrow_mut(|network| {
        let result = act(network);
        (result, std::mem::take(&mut network.woken))
    });
    woken.into_iter().for_each(Waker::wake);
    result
}

/// Something about a connection that is on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    pub connection: u64,
    /// Who sent it: 0 who called, 1 who was called.
    pub side: usize,
    pub packet: Packet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Packet {
    /// The oldest segment that has not arrived.
    Segment,
    /// There is room again for who waits with more.
    WindowUpdate,
    /// Nobody reads what was sent.
    Reset,
    Syn,
    SynAck {
        accepted: bool,
    },
}

pub struct Machine {
    name: String,
    powered: bool,
    due_ns: u64,
    /// Of those that are due at once, the lowest goes first.
    tie_breaker: u16,
    pub ports: BTreeMap<u16, Port>,
}

pub struct Link {
    pub latency_ns: u64,
    pub cut: bool,
    pub loss: f64,
}

#[derive(Default)]
pub struct Network {
    /// The machine that runs now.
    pub current: usize,
    pub machines: Vec<Machine>,
    pub connections: BTreeMap<u64, Connection>,
    /// Connections since ever.
    pub connections_opened: u64,
    random: Option<ChaCha8Rng>,
    latency_ns: u64,
    /// Those with which something is the matter, or was.
    links: BTreeMap<(usize, usize), Link>,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    number: u64,
    /// What a cut link or a machine without power holds up.
    waiting: Vec<Event>,
    woken: Vec<Waker>,
}

/// The address of a machine.
pub fn lookup(name: &str) -> IpAddr {
    address(with(|network| network.machine(name)))
}

pub fn address(machine: usize) -> IpAddr {
    let [.., high, low] = (machine as u32 + 1).to_be_bytes();
    Ipv4Addr::new(192, 168, high, low).into()
}

/// The machine that has an address.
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
    pub fn reset(&mut self, config: NetworkConfig) {
        *self = Network {
            random: Some(ChaCha8Rng::seed_from_u64(config.seed)),
            latency_ns: config.latency.as_nanos() as u64,
            ..Network::default()
        };
    }

    fn random(&mut self) -> &mut ChaCha8Rng {
        let default_random = || ChaCha8Rng::seed_from_u64(0);
        self.random.get_or_insert_with(default_random)
    }

    /// The machine of that name, which has its address from when it is first named.
    pub fn machine(&mut self, name: &str) -> usize {
        let known = self.machines.iter().position(|it| it.name == name);
        known.unwrap_or_else(|| {
            self.machines.push(Machine {
                name: name.to_owned(),
                powered: true,
                due_ns: u64::MAX,
                tie_breaker: 0,
                ports: BTreeMap::new(),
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
        })
    }

    /// The next moment at which something happens, and the machine that runs then, if it is one.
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

    /// The machine has something to do now.
    pub fn schedule_now(&mut self, machine: usize) {
        self.schedule_host(machine, determinism::elapsed_ns());
    }

    /// The machine has nothing to do until then.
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

    pub fn is_powered(&self, machine: usize) -> bool {
        self.machines[machine].powered
    }

    pub fn power(&mut self, machine: usize, on: bool) {
        self.machines[machine].powered = on;
        if on {
            self.resume();
        }
    }

    /// What was held up is on its way again.
    pub fn resume(&mut self) {
        for event in std::mem::take(&mut self.waiting) {
            self.schedule(determinism::elapsed_ns(), event);
        }
    }

    fn schedule(&mut self, at_ns: u64, event: Event) {
        self.number += 1;
        self.events.push(Reverse((at_ns, self.number, event)));
    }

    /// From whom to whom an event goes.
    fn path(&self, event: &Event) -> Option<(usize, usize)> {
        let machines = self.connections.get(&event.connection)?.machines;
        Some((machines[event.side], machines[1 - event.side]))
    }

    /// When it will be there: most messages are quick, and few take as long as the link lets them.
    pub fn send(&mut self, not_before_ns: u64, event: Event) -> u64 {
        let link = self.path(&event).and_then(|path| self.links.get(&path));
        let slowest_ns = link.map_or(self.latency_ns, |link| link.latency_ns);
        let share: f64 = self.random().random();
        let more_ns = slowest_ns.saturating_sub(LATENCY_NS) as f64 * share.powi(4);
        let at_ns = determinism::elapsed_ns() + LATENCY_NS + more_ns as u64;
        let at_ns = at_ns
            .max(not_before_ns)
            .next_multiple_of(ARRIVAL_GRANULARITY_NS);
        self.schedule(at_ns, event);
        at_ns
    }

    /// The next event arrives, if it can.
    pub fn deliver_next(&mut self) {
        let Some(Reverse((now_ns, _, event))) = self.events.pop() else {
            return;
        };
        let Some((from, to)) = self.path(&event) else {
            return;
        };
        let link = self.links.get(&(from, to));
        let (cut, loss) = link.map_or((false, 0.0), |link| (link.cut, link.loss));
        if cut || !self.machines[to].powered {
            self.waiting.push(event);
            return;
        }
        let lost = loss > 0.0 && self.random().random_bool(loss);
        // What follows a lost segment waits for it.
        match self.delay(
            &event,
            if lost {
                now_ns + RETRANSMIT_TIMEOUT.as_nanos() as u64
            } else {
                0
            },
        ) {
            until_ns if until_ns > now_ns => self.schedule(until_ns, event),
            _ => self.arrive(event),
        }
    }
}
