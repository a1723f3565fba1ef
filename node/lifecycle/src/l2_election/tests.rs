//! Several nodes and one address, on a network that can be cut.

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));
/// The network's smallest step of time.
const STEP: u64 = 10;

struct Network {
    now_ms: u64,
    /// In the address' order; `None` is a node that is lost.
    nodes: Vec<Option<Turns>>,
    /// Pairs that do not hear each other.
    cut: Vec<(usize, usize)>,
    /// Questions are dropped by a firewall; the link itself carries everything.
    deaf: bool,
    contested: usize,
}

impl Network {
    fn new(count: usize) -> Network {
        let mut network = Network {
            now_ms: 0,
            nodes: (0..count).map(|_| None).collect(),
            cut: Vec::new(),
            deaf: false,
            contested: 0,
        };
        for index in 0..count {
            network.start(index);
        }
        network
    }

    fn start(&mut self, index: usize) {
        let mut turns = Turns::default();
        let ranks = BTreeMap::from([(ADDRESS, index as u8)]);
        assert!(turns.assign(&ranks, self.now_ms).is_empty());
        self.nodes[index] = Some(turns);
    }

    fn joined(&self, one: usize, other: usize) -> bool {
        one != other && !self.cut.contains(&(one.min(other), one.max(other)))
    }

    fn holds(&self, index: usize) -> bool {
        let node = self.nodes[index].as_ref();
        node.is_some_and(|node| node.holds(ADDRESS))
    }

    fn holders(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|index| self.holds(*index)).collect()
    }

    fn ask(&mut self, index: usize) {
        for before in 0..index {
            if self.deaf || !self.joined(index, before) {
                continue;
            }
            let (held, doubles, now_ms) = (self.holds(before), self.holds(index), self.now_ms);
            let Some(node) = &mut self.nodes[before] else {
                continue;
            };
            if doubles {
                node.doubled(ADDRESS, now_ms);
            }
            if let Some(node) = &mut self.nodes[index] {
                if held {
                    node.heard(ADDRESS, now_ms);
                } else {
                    node.declined(ADDRESS);
                }
            }
        }
    }

    fn carry_out(&mut self, index: usize, effect: Effect) {
        let now_ms = self.now_ms;
        let others: Vec<usize> = (0..self.nodes.len())
            .filter(|other| self.joined(index, *other))
            .collect();
        match effect {
            Effect::Announce(address) => {
                for other in others {
                    if let Some(node) = &mut self.nodes[other] {
                        node.announced(address, index < other, now_ms);
                    }
                }
            }
            Effect::Probe {
                address,
                strangers: false,
            } if others.iter().any(|other| self.holds(*other)) => {
                if let Some(node) = &mut self.nodes[index] {
                    node.claimed(address, now_ms);
                }
            }
            Effect::Contested(_) => self.contested += 1,
            _ => {}
        }
    }

    /// Lets time pass; each node asks and acts at moments of its own. Stops early where `done` says so, and answers how
    /// long it took.
    fn pass(&mut self, duration_ms: u64, done: impl Fn(&Network) -> bool) -> u64 {
        let began = self.now_ms;
        while self.now_ms < began + duration_ms && !done(self) {
            self.now_ms += STEP;
            for index in 0..self.nodes.len() {
                let phase = 50 * index as u64;
                if (self.now_ms + phase) % ASK_MS >= STEP {
                    continue;
                }
                self.ask(index);
                let now_ms = self.now_ms;
                let node = self.nodes[index].as_mut();
                let effects = node.map_or_else(Vec::new, |node| node.tick(now_ms));
                for effect in effects {
                    self.carry_out(index, effect);
                }
            }
        }
        self.now_ms - began
    }

    fn rest(&mut self, duration_ms: u64) {
        self.pass(duration_ms, |_| false);
    }
}

#[test]
fn the_first_answers_and_is_replaced_within_a_second() {
    for moment in 0..40 {
        let mut network = Network::new(3);
        network.rest(2_000 + moment * STEP);
        assert_eq!(network.holders(), [0]);
        network.nodes[0] = None;
        let took = network.pass(5_000, |network| network.holds(1));
        assert!(took < 1_000, "{took} ms");
        // The next one is still in time when two go at once.
        network.nodes[1] = None;
        let took = network.pass(5_000, |network| network.holds(2));
        assert!(took < 1_200, "{took} ms");
        // Who comes back has its turn again, and soon nobody else has.
        network.start(0);
        let took = network.pass(5_000, |network| network.holds(0));
        assert!(took < 1_000, "{took} ms");
        network.rest(2 * ASK_MS);
        assert_eq!(network.holders(), [0]);
    }
}

#[test]
fn one_is_left_when_a_cut_heals() {
    let pairs = [(0, 1), (0, 2), (1, 2)];
    for cuts in 1_u8..8 {
        let cut = pairs.iter().enumerate();
        let cut = cut.filter(|(bit, _)| cuts & (1 << bit) != 0);
        let cut: Vec<(usize, usize)> = cut.map(|(_, pair)| *pair).collect();
        for deaf in [false, true] {
            let mut network = Network::new(3);
            network.deaf = deaf;
            network.rest(3_000);
            assert_eq!(network.holders(), [0]);
            network.cut = cut.clone();
            network.rest(30_000);
            assert!(network.holds(0), "{cut:?}");
            network.cut.clear();
            // Where questions do not pass, announcements tell, which come once a minute.
            network.rest(if deaf { 61_000 } else { 2 * ASK_MS });
            assert_eq!(network.holders(), [0], "{cut:?}");
        }
    }
}

#[test]
fn a_firewall_makes_no_second_owner() {
    let mut network = Network::new(3);
    network.deaf = true;
    let doubled = |network: &Network| network.holders().len() > 1;
    assert_eq!(network.pass(100_000, doubled), 100_000);
    assert_eq!(network.holders(), [0]);
    network.nodes[0] = None;
    let took = network.pass(60_000, |network| network.holds(1));
    assert!(took < 20_000, "{took} ms");
}

#[test]
fn whoever_cannot_begin_is_passed_over() {
    let mut network = Network::new(2);
    // It runs, and has no link to announce the address on.
    network.nodes[0] = Some(Turns::default());
    let took = network.pass(20_000, |network| network.holds(1));
    assert!(took < 5_000, "{took} ms");
}

#[test]
fn another_machines_address_is_left_to_it() {
    let mut turns = Turns::default();
    turns.assign(&BTreeMap::from([(ADDRESS, 0)]), 0);
    let probe = Effect::Probe {
        address: ADDRESS,
        strangers: true,
    };
    assert_eq!(turns.tick(0), [probe]);
    assert_eq!(turns.claimed(ADDRESS, 1), [Effect::Contested(ADDRESS)]);
    assert!(turns.tick(CONTEST_MS).is_empty() && !turns.holds(ADDRESS));
    // It has gone.
    let again = 1 + CONTEST_MS;
    assert_eq!(turns.tick(again), [probe]);
    let begun = [Effect::Began(ADDRESS), Effect::Announce(ADDRESS)];
    assert_eq!(turns.tick(again + PROBE_MS), begun);
    // Who comes later is told, once in a while, that the address is in use.
    let later = again + 2 * PROBE_MS;
    let defence = [Effect::Announce(ADDRESS), Effect::Contested(ADDRESS)];
    assert_eq!(turns.claimed(ADDRESS, later), defence);
    assert!(turns.claimed(ADDRESS, later + 1).is_empty());
    assert_eq!(turns.claimed(ADDRESS, later + DEFEND_MS), defence);
    let ended = turns.assign(&BTreeMap::new(), later);
    assert_eq!(ended, [Effect::Ended(ADDRESS)]);
}
