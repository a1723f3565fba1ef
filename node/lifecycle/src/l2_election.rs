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
/// How often the nodes before are asked, and [`Turns::tick`] is to be called.
pub const ASK_MS: u64 = 150;
/// An address that the nodes before have not answered for in so long is taken over: three lost answers are forgiven, and
/// with one round more it is well within a second.
const SILENCE_MS: u64 = 600;
/// What each further rank waits longer, so that one steps in and not all: two rounds, which is what their moments differ by.
const STEP_MS: u64 = 300;
/// As long as nobody before was ever heard, because a firewall keeps questions away or somebody has not started yet, the
/// cluster's own word counts: it notices within ten seconds that a node is lost.
const UNHEARD_MS: u64 = 12_000;
/// Who is there and does not answer for the address gets this long to begin with it.
const DECLINED_MS: u64 = 3_000;
/// How long is looked whether an address is free. Whoever has it answers within a millisecond; this is for three
/// questions, should one be lost.
const PROBE_MS: u64 = 400;
/// When an address that another machine had is looked at again.
const CONTEST_MS: u64 = 10_000;
/// Announcements come quickly at first, should one be lost, then seldom: switches forget after five minutes where an
/// address was.
const ANNOUNCE_MS: [u64; 5] = [ASK_MS, 1_000, 2_000, 4_000, 60_000];
/// How often another machine's claim is answered, and told: RFC 5227's number.
const DEFEND_MS: u64 = 10_000;

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask the network who has the address; other nodes' announcers keep silent where `strangers` is set.
    Probe { address: IpAddr, strangers: bool },
    /// Tell the network that the address is here.
    Announce(IpAddr),
    /// The node answers for the address from now on.
    Began(IpAddr),
    /// It does so no more.
    Ended(IpAddr),
    /// A machine that is none of the cluster has the address.
    Contested(IpAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// A node before this one answers, or is given time to.
    Waiting {
        heard_ms: Option<u64>,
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
    Contested {
        until_ms: u64,
    },
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    rank: u8,
    state: State,
}

/// See the module's page.
#[derive(Debug, Default)]
pub struct Turns {
    turns: BTreeMap<IpAddr, Turn>,
}

const fn wait(now_ms: u64, heard: bool) -> State {
    State::Waiting {
        heard_ms: if heard { Some(now_ms) } else { None },
        since_ms: now_ms,
        declined: false,
    }
}

impl Turns {
    /// Takes over this node's ranks, from 0 to [`RANKS`]. What it answers for already it keeps until a node before it
    /// is heard to do so.
    pub fn assign(&mut self, ranks: &BTreeMap<IpAddr, u8>, now_ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.turns.retain(|address, turn| {
            let stays = ranks.contains_key(address);
            if !stays && matches!(turn.state, State::Holding { .. }) {
                effects.push(Effect::Ended(*address));
            }
            stays
        });
        for (address, rank) in ranks {
            let turn = self.turns.entry(*address).or_insert(Turn {
                rank: *rank,
                state: wait(now_ms, false),
            });
            turn.rank = *rank;
        }
        effects
    }

    /// Whether the node answers for the address.
    pub fn holds(&self, address: IpAddr) -> bool {
        let turn = self.turns.get(&address);
        turn.is_some_and(|turn| matches!(turn.state, State::Holding { .. }))
    }

    /// This node's place in the address' order.
    pub fn rank(&self, address: IpAddr) -> Option<u8> {
        self.turns.get(&address).map(|turn| turn.rank)
    }

    /// A node before this one says that it answers for the address.
    pub fn heard(&mut self, address: IpAddr, now_ms: u64) -> Option<Effect> {
        self.give_way(address, wait(now_ms, true))
    }

    /// A node before this one is there, and does not answer for the address.
    pub fn declined(&mut self, address: IpAddr) {
        if let Some(turn) = self.turns.get_mut(&address)
            && let State::Waiting { declined, .. } = &mut turn.state
        {
            *declined = true;
        }
    }

    /// A node behind this one says that it answers for the address, too.
    pub fn doubled(&mut self, address: IpAddr, now_ms: u64) {
        if let Some(turn) = self.turns.get_mut(&address)
            && let State::Holding {
                announced, next_ms, ..
            } = &mut turn.state
        {
            (*announced, *next_ms) = (0, now_ms);
        }
    }

    /// Another node of the cluster has announced the address on the network. It `comes_first` if it is before this one.
    pub fn announced(&mut self, address: IpAddr, comes_first: bool, now_ms: u64) -> Option<Effect> {
        if !comes_first {
            self.doubled(address, now_ms);
            return None;
        }
        let heard = self.turns.get(&address).is_some_and(|turn| {
            // Announcements are too far between to wait for the next one: who has heard answers goes by those.
            matches!(
                turn.state,
                State::Waiting {
                    heard_ms: Some(_),
                    ..
                }
            )
        });
        match heard {
            true => None,
            false => self.give_way(address, wait(now_ms, false)),
        }
    }

    fn give_way(&mut self, address: IpAddr, state: State) -> Option<Effect> {
        let turn = self.turns.get_mut(&address)?;
        let held = matches!(turn.state, State::Holding { .. });
        turn.state = state;
        held.then_some(Effect::Ended(address))
    }

    /// Somebody has answered a probe, or speaks in the name of the address, and does not say that he is one of the
    /// cluster's nodes.
    pub fn claimed(&mut self, address: IpAddr, now_ms: u64) -> Vec<Effect> {
        let Some(turn) = self.turns.get_mut(&address) else {
            return Vec::new();
        };
        match turn.state {
            State::Probing { .. } if turn.rank == 0 => {
                let until_ms = now_ms + CONTEST_MS;
                turn.state = State::Contested { until_ms };
                vec![Effect::Contested(address)]
            }
            // Its question was to all: a node before it may have answered.
            State::Probing { .. } => {
                turn.state = wait(now_ms, false);
                Vec::new()
            }
            State::Holding {
                announced,
                next_ms,
                defended_ms,
            } => {
                if defended_ms.is_some_and(|before| now_ms < before + DEFEND_MS) {
                    return Vec::new();
                }
                turn.state = State::Holding {
                    announced,
                    next_ms,
                    defended_ms: Some(now_ms),
                };
                vec![Effect::Announce(address), Effect::Contested(address)]
            }
            State::Waiting { .. } | State::Contested { .. } => Vec::new(),
        }
    }

    /// What is due.
    pub fn tick(&mut self, now_ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (address, turn) in &mut self.turns {
            turn.tick(*address, now_ms, &mut effects);
        }
        effects
    }
}

impl Turn {
    fn begin(&mut self, address: IpAddr, now_ms: u64, effects: &mut Vec<Effect>) {
        self.state = State::Holding {
            announced: 0,
            next_ms: now_ms,
            defended_ms: None,
        };
        effects.push(Effect::Began(address));
    }

    fn tick(&mut self, address: IpAddr, now_ms: u64, effects: &mut Vec<Effect>) {
        let probe = State::Probing {
            until_ms: now_ms + PROBE_MS,
        };
        match self.state {
            State::Waiting {
                heard_ms,
                since_ms,
                declined,
            } => {
                let (since, patience) = match heard_ms {
                    Some(heard) => (heard, SILENCE_MS),
                    None if declined => (since_ms, DECLINED_MS),
                    None => (since_ms, UNHEARD_MS),
                };
                let further = STEP_MS * u64::from(self.rank.saturating_sub(1));
                if self.rank > 0 && now_ms < since + patience + further {
                    return;
                }
                // One of ours has had it: it is nobody else's, and there is no time to lose.
                match heard_ms {
                    Some(_) => self.begin(address, now_ms, effects),
                    None => self.state = probe,
                }
            }
            State::Probing { until_ms } if now_ms >= until_ms => {
                self.begin(address, now_ms, effects);
            }
            State::Contested { until_ms } if now_ms >= until_ms => self.state = probe,
            _ => {}
        }
        match &mut self.state {
            State::Probing { .. } => effects.push(Effect::Probe {
                address,
                strangers: self.rank == 0,
            }),
            State::Holding {
                announced, next_ms, ..
            } if now_ms >= *next_ms => {
                effects.push(Effect::Announce(address));
                *next_ms = now_ms + ANNOUNCE_MS[(*announced).min(ANNOUNCE_MS.len() - 1)];
                *announced += 1;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
