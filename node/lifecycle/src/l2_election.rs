//! Which of the load balancers' addresses this node answers for.
//!
//! Each address has an order of nodes, in which all of them agree as soon as they have heard the same. The first one
//! answers. The next few stand by: they ask those before them again and again what they answer for, and take over what has
//! gone silent. So a node that is lost is replaced long before the cluster gives it up. Where two answer, after a healed
//! partition or from views of different age, the later one in the order lets go, and the earlier one announces the
//! address again, so that the last word on the network is its.
//!
//! **In:** the addresses with this node's rank for each, what was heard, and the time in milliseconds of any clock that
//! only goes forward. **Out:** [`Effect`]s. Whether a node can announce at all, and how, is not known here.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// How many nodes have to do with an address: two may be lost at once, and few enough ask each other that it costs nothing.
pub const RANKS: u8 = 3;
/// How often the nodes before are asked, and [`Election::tick`] is to be called.
pub const POLL_INTERVAL_MS: u64 = 150;
/// An address that the nodes before have not answered for in so long is taken over: three lost answers are forgiven, and
/// with one round more it is well within a second.
const FAILOVER_TIMEOUT_MS: u64 = 600;
/// What each further rank waits longer, so that one steps in and not all: two rounds, which is what their moments differ by.
const RANK_DELAY_MS: u64 = 300;
/// As long as nobody before was ever heard, because a firewall keeps questions away or somebody has not started yet, the
/// cluster's own word counts: it notices within ten seconds that a node is lost.
const NO_REPLY_TIMEOUT_MS: u64 = 12_000;
/// Who is there and does not answer for the address gets this long to begin with it.
const DECLINED_TIMEOUT_MS: u64 = 3_000;
/// How long is looked whether an address is free. Whoever has it answers within a millisecond; this is for three
/// questions, should one be lost.
const PROBE_DURATION_MS: u64 = 400;
/// When an address that another machine had is looked at again.
const CONFLICT_RETRY_MS: u64 = 10_000;
/// Announcements come quickly at first, should one be lost, then seldom: switches forget after five minutes where an
/// address was.
const ANNOUNCE_INTERVALS_MS: [u64; 5] = [POLL_INTERVAL_MS, 1_000, 2_000, 4_000, 60_000];
/// How often another machine's claim is answered, and told: RFC 5227's number.
const DEFEND_INTERVAL_MS: u64 = 10_000;

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask the network who has the address; other nodes' announcers keep silent where `strangers` is set.
    Probe { address: IpAddr, foreign_only: bool },
    /// Tell the network that the address is here.
    Announce(IpAddr),
    /// The node answers for the address from now on.
    Started(IpAddr),
    /// It does so no more.
    Stopped(IpAddr),
    /// A machine that is none of the cluster has the address.
    Conflict(IpAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// A node before this one answers, or is given time to.
    Waiting {
        confirmed_ms: Option<u64>,
        since_ms: u64,
        declined: bool,
    },
    Probing {
        until_ms: u64,
    },
    Holding {
        announced: usize,
        next_ms: u64,
        defended_ms: Option<u64>,
    },
    Conflict {
        until_ms: u64,
    },
}

#[derive(Clone, Copy, Debug)]
struct AddressState {
    rank: u8,
    state: State,
}

/// See the module's page.
#[derive(Debug, Default)]
pub struct Election {
    addresses: BTreeMap<IpAddr, AddressState>,
}

const fn wait(now_ms: u64, confirmed: bool) -> State {
    State::Waiting {
        confirmed_ms: if confirmed { Some(now_ms) } else { None },
        since_ms: now_ms,
        declined: false,
    }
}

impl Election {
    /// Takes over this node's ranks, from 0 to [`RANKS`]. What it answers for already it keeps until a node before it
    /// is heard to do so.
    pub fn assign(&mut self, ranks: &BTreeMap<IpAddr, u8>, now_ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.addresses.retain(|address, entry| {
            let stays = ranks.contains_key(address);
            if !stays && matches!(entry.state, State::Holding { .. }) {
                effects.push(Effect::Stopped(*address));
            }
            stays
        });
        for (address, rank) in ranks {
            let entry = self.addresses.entry(*address).or_insert(AddressState {
                rank: *rank,
                state: wait(now_ms, false),
            });
            entry.rank = *rank;
        }
        effects
    }

    /// Whether the node answers for the address.
    pub fn holds(&self, address: IpAddr) -> bool {
        let entry = self.addresses.get(&address);
        entry.is_some_and(|entry| matches!(entry.state, State::Holding { .. }))
    }

    /// This node's place in the address' order.
    pub fn rank(&self, address: IpAddr) -> Option<u8> {
        self.addresses.get(&address).map(|entry| entry.rank)
    }

    /// A node before this one says that it answers for the address.
    pub fn on_confirmed(&mut self, address: IpAddr, now_ms: u64) -> Option<Effect> {
        self.step_down(address, wait(now_ms, true))
    }

    /// A node before this one is there, and does not answer for the address.
    pub fn on_declined(&mut self, address: IpAddr) {
        if let Some(entry) = self.addresses.get_mut(&address)
            && let State::Waiting { declined, .. } = &mut entry.state
        {
            *declined = true;
        }
    }

    /// A node behind this one says that it answers for the address, too.
    pub fn on_duplicate(&mut self, address: IpAddr, now_ms: u64) {
        if let Some(entry) = self.addresses.get_mut(&address)
            && let State::Holding {
                announced, next_ms, ..
            } = &mut entry.state
        {
            (*announced, *next_ms) = (0, now_ms);
        }
    }

    /// Another node of the cluster has announced the address on the network. It `comes_first` if it is before this one.
    pub fn on_announcement(
        &mut self,
        address: IpAddr,
        comes_first: bool,
        now_ms: u64,
    ) -> Option<Effect> {
        if !comes_first {
            self.on_duplicate(address, now_ms);
            return None;
        }
        let confirmed = self.addresses.get(&address).is_some_and(|entry| {
            // Announcements are too far between to wait for the next one: who has heard answers goes by those.
            matches!(
                entry.state,
                State::Waiting {
                    confirmed_ms: Some(_),
                    ..
                }
            )
        });
        match confirmed {
            true => None,
            false => self.step_down(address, wait(now_ms, false)),
        }
    }

    fn step_down(&mut self, address: IpAddr, state: State) -> Option<Effect> {
        let entry = self.addresses.get_mut(&address)?;
        let held = matches!(entry.state, State::Holding { .. });
        entry.state = state;
        held.then_some(Effect::Stopped(address))
    }

    /// Somebody has answered a probe, or speaks in the name of the address, and does not say that he is one of the
    /// cluster's nodes.
    pub fn on_foreign_claim(&mut self, address: IpAddr, now_ms: u64) -> Vec<Effect> {
        let Some(entry) = self.addresses.get_mut(&address) else {
            return Vec::new();
        };
        match entry.state {
            State::Probing { .. } if entry.rank == 0 => {
                let until_ms = now_ms + CONFLICT_RETRY_MS;
                entry.state = State::Conflict { until_ms };
                vec![Effect::Conflict(address)]
            }
            // Its question was to all: a node before it may have answered.
            State::Probing { .. } => {
                entry.state = wait(now_ms, false);
                Vec::new()
            }
            State::Holding {
                announced,
                next_ms,
                defended_ms,
            } => {
                if defended_ms.is_some_and(|before| now_ms < before + DEFEND_INTERVAL_MS) {
                    return Vec::new();
                }
                entry.state = State::Holding {
                    announced,
                    next_ms,
                    defended_ms: Some(now_ms),
                };
                vec![Effect::Announce(address), Effect::Conflict(address)]
            }
            State::Waiting { .. } | State::Conflict { .. } => Vec::new(),
        }
    }

    /// What is due.
    pub fn tick(&mut self, now_ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (address, entry) in &mut self.addresses {
            entry.tick(*address, now_ms, &mut effects);
        }
        effects
    }
}

impl AddressState {
    fn begin(&mut self, address: IpAddr, now_ms: u64, effects: &mut Vec<Effect>) {
        self.state = State::Holding {
            announced: 0,
            next_ms: now_ms,
            defended_ms: None,
        };
        effects.push(Effect::Started(address));
    }

    fn tick(&mut self, address: IpAddr, now_ms: u64, effects: &mut Vec<Effect>) {
        let probe = State::Probing {
            until_ms: now_ms + PROBE_DURATION_MS,
        };
        match self.state {
            State::Waiting {
                confirmed_ms,
                since_ms,
                declined,
            } => {
                let (since, timeout) = match confirmed_ms {
                    Some(confirmed) => (confirmed, FAILOVER_TIMEOUT_MS),
                    None if declined => (since_ms, DECLINED_TIMEOUT_MS),
                    None => (since_ms, NO_REPLY_TIMEOUT_MS),
                };
                let rank_delay = RANK_DELAY_MS * u64::from(self.rank.saturating_sub(1));
                if self.rank > 0 && now_ms < since + timeout + rank_delay {
                    return;
                }
                // One of ours has had it: it is nobody else's, and there is no time to lose.
                match confirmed_ms {
                    Some(_) => self.begin(address, now_ms, effects),
                    None => self.state = probe,
                }
            }
            State::Probing { until_ms } if now_ms >= until_ms => {
                self.begin(address, now_ms, effects);
            }
            State::Conflict { until_ms } if now_ms >= until_ms => self.state = probe,
            _ => {}
        }
        match &mut self.state {
            State::Probing { .. } => effects.push(Effect::Probe {
                address,
                foreign_only: self.rank == 0,
            }),
            State::Holding {
                announced, next_ms, ..
            } if now_ms >= *next_ms => {
                effects.push(Effect::Announce(address));
                *next_ms = now_ms
                    + ANNOUNCE_INTERVALS_MS[(*announced).min(ANNOUNCE_INTERVALS_MS.len() - 1)];
                *announced += 1;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
