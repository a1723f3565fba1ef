//! L2 announcer election: decides which load balancer IPs this node announces.
//!
//! Each address has a ranking of nodes. All nodes compute the same ranking once they have the same API state. The
//! highest-ranked node announces the address, and the other ranked nodes are standbys. A standby periodically asks the
//! nodes ranked above it whether they announce the address. When none of them confirms, the standby takes over the
//! address. A failed node is thus replaced long before the cluster marks it as not ready.
//!
//! A node also stops confirming while its agent restarts, but its kernel keeps forwarding the traffic. Moving the address
//! would reset the open connections, so a standby waits longer while that kernel answers ARP probes.
//!
//! Two nodes can announce the same address after a partition heals, or if their API state is stale. In that case the
//! lower-ranked node stops announcing. The higher-ranked node then repeats its announcement, so that the last
//! announcement that the network sees comes from the higher-ranked node.
//!
//! **Inputs:** the addresses with this node's rank for each, received messages, and a monotonic time in milliseconds.
//! **Output:** [`Effect`]s. This module does not know whether or how a node can announce an address.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Number of nodes that are candidates for announcing each load balancer IP: one announcer and two standbys. Three
/// nodes tolerate two simultaneous failures, and keep the polling between the nodes cheap.
pub const RANKS: u8 = 3;
/// Interval at which a standby node asks the higher-ranked nodes whether they announce a load balancer IP.
/// [`Election::tick`] is called at the same interval.
pub const POLL_INTERVAL_MS: u64 = 150;
/// A standby node takes over a load balancer IP if no higher-ranked node has confirmed, for this long, that it
/// announces the IP. The timeout tolerates three lost poll replies. Failover to the first standby takes at most one
/// poll interval longer, which is well under a second.
const FAILOVER_TIMEOUT_MS: u64 = 600;
/// How long a standby node waits for an announcer that does not reply to polls, but whose machine is reachable. A busy
/// machine can need seconds to replace the process. Meanwhile, clients without a cached ARP entry cannot connect.
const RESTART_TIMEOUT_MS: u64 = 5_000;
/// Extra time per rank that a standby node waits before it takes over a load balancer IP, so that only the
/// highest-ranked standby takes over. The value is two poll intervals, because the timers of the standbys can differ by
/// that much.
const RANK_DELAY_MS: u64 = 300;
/// How long a standby node waits before it takes over a load balancer IP if no higher-ranked node has ever replied to
/// its polls. This happens, for example, if a firewall drops the polls or the higher-ranked node has not started. If
/// that node has really failed, the cluster detects the failure and changes the ranking within ten seconds. This
/// timeout is longer, so the new ranking takes effect first.
const NO_REPLY_TIMEOUT_MS: u64 = 12_000;
/// How long a standby node waits before it takes over a load balancer IP if a higher-ranked node replies to polls but
/// does not announce the IP yet.
const DECLINED_TIMEOUT_MS: u64 = 3_000;
/// How long to probe whether an address is free. A host that uses the address replies within a millisecond. The
/// duration allows for three probes, in case a probe is lost.
const PROBE_DURATION_MS: u64 = 400;
/// Delay before probing an address again after a conflict with another host.
const CONFLICT_RETRY_MS: u64 = 10_000;
/// Intervals between gratuitous announcements. The first intervals are short in case an announcement is lost. The last
/// interval repeats indefinitely. It is shorter than five minutes, the time after which network switches forget a MAC
/// address.
const ANNOUNCE_INTERVALS_MS: [u64; 5] = [POLL_INTERVAL_MS, 1_000, 2_000, 4_000, 60_000];
/// Minimum interval between attempts to defend an address against another host, and between reports of the conflict.
/// This is `DEFEND_INTERVAL` in RFC 5227.
const DEFEND_INTERVAL_MS: u64 = 10_000;

/// An action for the announcer to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send an ARP probe to check whether another host uses the load balancer IP. If `foreign_only` is set, other
    /// cluster nodes do not reply to the probe, so only hosts outside the cluster do.
    Probe { address: IpAddr, foreign_only: bool },
    /// Send a gratuitous announcement for the address.
    Announce(IpAddr),
    /// This node started announcing the address.
    Started(IpAddr),
    /// This node stopped announcing the address.
    Stopped(IpAddr),
    /// A host outside the cluster uses the address.
    Conflict(IpAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// This node does not announce the address. Either a higher-ranked node announces it, or this node is waiting for a
    /// higher-ranked node to start announcing it.
    Waiting {
        /// The last sign that a higher-ranked node serves the address.
        confirmed_ms: Option<u64>,
        /// The time of the last confirming reply, or else the start of the wait.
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

/// This node's state in the elections that choose which node announces each load balancer IP on the L2 network.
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
    /// Sets this node's rank in the announcer election of each load balancer IP. Ranks go from 0 (the highest) up to
    /// [`RANKS`]. If this node's rank drops for an IP that it announces, it keeps announcing the IP until a
    /// higher-ranked node confirms that it has taken over.
    pub fn assign(&mut self, ranks: &BTreeMap<IpAddr, u8>, now_ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.addresses.retain(|address, entry| {
            let is_assigned = ranks.contains_key(address);
            if !is_assigned && matches!(entry.state, State::Holding { .. }) {
                effects.push(Effect::Stopped(*address));
            }
            is_assigned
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

    /// Continues to announce an assigned address that another process on this node has announced until now.
    pub fn resume(&mut self, address: IpAddr, now_ms: u64) {
        if let Some(entry) = self.addresses.get_mut(&address) {
            entry.begin(address, now_ms, &mut Vec::new());
        }
    }

    /// Returns true if this node announces the address.
    pub fn holds(&self, address: IpAddr) -> bool {
        let entry = self.addresses.get(&address);
        entry.is_some_and(|entry| matches!(entry.state, State::Holding { .. }))
    }

    /// Returns this node's rank for the address.
    pub fn rank(&self, address: IpAddr) -> Option<u8> {
        self.addresses.get(&address).map(|entry| entry.rank)
    }

    /// Handles a reply in which a higher-ranked node confirms that it announces the address.
    pub fn on_confirmed(&mut self, address: IpAddr, now_ms: u64) -> Option<Effect> {
        self.step_down(address, wait(now_ms, true))
    }

    /// Handles a reply from a higher-ranked node that does not announce the address.
    pub fn on_declined(&mut self, address: IpAddr) {
        if let Some(entry) = self.addresses.get_mut(&address)
            && let State::Waiting { declined, .. } = &mut entry.state
        {
            *declined = true;
        }
    }

    /// Returns true if the address's announcer has missed a poll, and may be restarting.
    pub fn is_announcer_silent(&self, address: IpAddr, now_ms: u64) -> bool {
        match self.addresses.get(&address).map(|entry| entry.state) {
            Some(State::Waiting {
                confirmed_ms: Some(_),
                since_ms,
                ..
            }) => (POLL_INTERVAL_MS * 3 / 2..RESTART_TIMEOUT_MS)
                .contains(&now_ms.saturating_sub(since_ms)),
            _ => false,
        }
    }

    /// Postpones the takeover of an address, because the machine of its silent announcer has answered an ARP probe.
    pub fn on_announcer_reachable(&mut self, address: IpAddr, now_ms: u64) {
        if self.is_announcer_silent(address, now_ms)
            && let Some(entry) = self.addresses.get_mut(&address)
            && let State::Waiting { confirmed_ms, .. } = &mut entry.state
        {
            *confirmed_ms = Some(now_ms);
        }
    }

    /// Handles the case that a lower-ranked node also announces the address. This node responds by announcing the
    /// address again.
    pub fn on_duplicate(&mut self, address: IpAddr, now_ms: u64) {
        if let Some(entry) = self.addresses.get_mut(&address)
            && let State::Holding {
                announced, next_ms, ..
            } = &mut entry.state
        {
            (*announced, *next_ms) = (0, now_ms);
        }
    }

    /// Handles another cluster node's announcement of the address. `comes_first` is true if that node outranks this
    /// one.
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
            // Gratuitous announcements are too infrequent to serve as heartbeats. If a higher-ranked node has already
            // confirmed the address in a poll reply, ignore the announcement and keep relying on poll replies to detect
            // that node's failure.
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
        let was_announcing = matches!(entry.state, State::Holding { .. });
        entry.state = state;
        was_announcing.then_some(Effect::Stopped(address))
    }

    /// Handles a probe reply or other packet for the address from a host that does not identify itself as a cluster
    /// node.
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
            // This node was probing the address as a standby. Other cluster nodes also answer a standby's probes, so
            // the reply may come from a higher-ranked node. Go back to waiting instead of reporting an address
            // conflict.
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

    /// Advances the timers and returns the effects that are due.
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
                // If another cluster node was announcing the address until now, no host outside the cluster uses the
                // address. In that case, skip probing, so that failover is fast.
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
