//! Election tests with several nodes and one address, on a simulated network that can be partitioned.

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));
/// The simulation's time step in milliseconds.
const STEP: u64 = 10;

struct Network {
    now_ms: u64,
    /// The nodes in rank order. `None` is a failed node.
    nodes: Vec<Option<Election>>,
    /// Pairs of nodes that are partitioned from each other.
    partitions: Vec<(usize, usize)>,
    /// True if a firewall drops election queries. ARP still passes.
    firewalled: bool,
    conflicts: usize,
}

impl Network {
    fn new(count: usize) -> Network {
        let mut network = Network {
            now_ms: 0,
            nodes: (0..count).map(|_| None).collect(),
            partitions: Vec::new(),
            firewalled: false,
            conflicts: 0,
        };
        for index in 0..count {
            network.start(index);
        }
        network
    }

    fn start(&mut self, index: usize) {
        let mut election = Election::default();
        let ranks = BTreeMap::from([(ADDRESS, index as u8)]);
        assert!(election.assign(&ranks, self.now_ms).is_empty());
        self.nodes[index] = Some(election);
    }

    fn is_connected(&self, one: usize, other: usize) -> bool {
        one != other && !self.partitions.contains(&(one.min(other), one.max(other)))
    }

    fn holds(&self, index: usize) -> bool {
        let node = self.nodes[index].as_ref();
        node.is_some_and(|node| node.holds(ADDRESS))
    }

    fn holders(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|index| self.holds(*index)).collect()
    }

    fn poll(&mut self, index: usize) {
        for before in 0..index {
            if self.firewalled || !self.is_connected(index, before) {
                continue;
            }
            let predecessor_holds = self.holds(before);
            let also_holds = self.holds(index);
            let now_ms = self.now_ms;
            let Some(node) = &mut self.nodes[before] else {
                continue;
            };
            if also_holds {
                node.on_duplicate(ADDRESS, now_ms);
            }
            if let Some(node) = &mut self.nodes[index] {
                if predecessor_holds {
                    node.on_confirmed(ADDRESS, now_ms);
                } else {
                    node.on_declined(ADDRESS);
                }
            }
        }
    }

    fn execute(&mut self, index: usize, effect: Effect) {
        let now_ms = self.now_ms;
        let others: Vec<usize> = (0..self.nodes.len())
            .filter(|other| self.is_connected(index, *other))
            .collect();
        match effect {
            Effect::Announce(address) => {
                for other in others {
                    if let Some(node) = &mut self.nodes[other] {
                        node.on_announcement(address, index < other, now_ms);
                    }
                }
            }
            Effect::Probe {
                address,
                foreign_only: false,
            } if others.iter().any(|other| self.holds(*other)) => {
                if let Some(node) = &mut self.nodes[index] {
                    node.on_foreign_claim(address, now_ms);
                }
            }
            Effect::Conflict(_) => self.conflicts += 1,
            _ => {}
        }
    }

    /// Advances the simulated time. The nodes poll at different offsets within the poll interval. Stops early when
    /// `done` returns true. Returns the elapsed time.
    fn run_until(&mut self, duration_ms: u64, done: impl Fn(&Network) -> bool) -> u64 {
        let started = self.now_ms;
        while self.now_ms < started + duration_ms && !done(self) {
            self.now_ms += STEP;
            for index in 0..self.nodes.len() {
                let phase = 50 * index as u64;
                if (self.now_ms + phase) % POLL_INTERVAL_MS >= STEP {
                    continue;
                }
                self.poll(index);
                let now_ms = self.now_ms;
                let node = self.nodes[index].as_mut();
                let effects = node.map_or_else(Vec::new, |node| node.tick(now_ms));
                for effect in effects {
                    self.execute(index, effect);
                }
            }
        }
        self.now_ms - started
    }

    fn advance(&mut self, duration_ms: u64) {
        self.run_until(duration_ms, |_| false);
    }
}

#[test]
fn first_node_announces_and_fails_over_within_a_second() {
    for moment in 0..40 {
        let mut network = Network::new(3);
        network.advance(2_000 + moment * STEP);
        assert_eq!(network.holders(), [0]);
        network.nodes[0] = None;
        let elapsed_ms = network.run_until(5_000, |network| network.holds(1));
        assert!(elapsed_ms < 1_000, "{elapsed_ms} ms");
        // If the second node fails as well, the third node takes over the address within 1.2 seconds.
        network.nodes[1] = None;
        let elapsed_ms = network.run_until(5_000, |network| network.holds(2));
        assert!(elapsed_ms < 1_200, "{elapsed_ms} ms");
        // A failed node that comes back takes over the address again, and the standby soon releases the address.
        network.start(0);
        let elapsed_ms = network.run_until(5_000, |network| network.holds(0));
        assert!(elapsed_ms < 1_000, "{elapsed_ms} ms");
        network.advance(2 * POLL_INTERVAL_MS);
        assert_eq!(network.holders(), [0]);
    }
}

#[test]
fn one_owner_remains_after_partition_heals() {
    let pairs = [(0, 1), (0, 2), (1, 2)];
    for cuts in 1_u8..8 {
        let cut = pairs.iter().enumerate();
        let cut = cut.filter(|(bit, _)| cuts & (1 << bit) != 0);
        let cut: Vec<(usize, usize)> = cut.map(|(_, pair)| *pair).collect();
        for firewalled in [false, true] {
            let mut network = Network::new(3);
            network.firewalled = firewalled;
            network.advance(3_000);
            assert_eq!(network.holders(), [0]);
            network.partitions = cut.clone();
            network.advance(30_000);
            assert!(network.holds(0), "{cut:?}");
            network.partitions.clear();
            // After the partition heals, wait until only one node announces the address. If a firewall drops the
            // election's polls, the nodes can detect each other only through gratuitous announcements, which are sent
            // once a minute.
            network.advance(if firewalled {
                61_000
            } else {
                2 * POLL_INTERVAL_MS
            });
            assert_eq!(network.holders(), [0], "{cut:?}");
        }
    }
}

#[test]
fn firewall_does_not_cause_two_owners() {
    let mut network = Network::new(3);
    network.firewalled = true;
    let has_two_owners = |network: &Network| network.holders().len() > 1;
    assert_eq!(network.run_until(100_000, has_two_owners), 100_000);
    assert_eq!(network.holders(), [0]);
    network.nodes[0] = None;
    let elapsed_ms = network.run_until(60_000, |network| network.holds(1));
    assert!(elapsed_ms < 20_000, "{elapsed_ms} ms");
}

#[test]
fn node_that_cannot_announce_is_skipped() {
    let mut network = Network::new(2);
    // The first node is running but has no network interface on which to announce the address.
    network.nodes[0] = Some(Election::default());
    let elapsed_ms = network.run_until(20_000, |network| network.holds(1));
    assert!(elapsed_ms < 5_000, "{elapsed_ms} ms");
}

#[test]
fn yields_address_used_by_foreign_host() {
    let mut election = Election::default();
    election.assign(&BTreeMap::from([(ADDRESS, 0)]), 0);
    let probe = Effect::Probe {
        address: ADDRESS,
        foreign_only: true,
    };
    assert_eq!(election.tick(0), [probe]);
    assert_eq!(
        election.on_foreign_claim(ADDRESS, 1),
        [Effect::Conflict(ADDRESS)]
    );
    assert!(election.tick(CONFLICT_RETRY_MS).is_empty() && !election.holds(ADDRESS));

    // The host outside the cluster has stopped using the address. After the conflict retry delay, the node probes the
    // address again and starts announcing it.
    let again = 1 + CONFLICT_RETRY_MS;
    assert_eq!(election.tick(again), [probe]);
    let start_effects = [Effect::Started(ADDRESS), Effect::Announce(ADDRESS)];
    assert_eq!(election.tick(again + PROBE_DURATION_MS), start_effects);

    // If a host outside the cluster later claims the address, the node announces the address again and reports a
    // conflict. It does so at most once per `DEFEND_INTERVAL_MS`.
    let later = again + 2 * PROBE_DURATION_MS;
    let defence = [Effect::Announce(ADDRESS), Effect::Conflict(ADDRESS)];
    assert_eq!(election.on_foreign_claim(ADDRESS, later), defence);
    assert!(election.on_foreign_claim(ADDRESS, later + 1).is_empty());
    assert_eq!(
        election.on_foreign_claim(ADDRESS, later + DEFEND_INTERVAL_MS),
        defence
    );
    let stop_effects = election.assign(&BTreeMap::new(), later);
    assert_eq!(stop_effects, [Effect::Stopped(ADDRESS)]);
}
