//! The repair decision: whether a server whose store cannot be used waits, opens it again, refills it or stops.
//!
//! A store is replaced only after a quorum of the other servers has confirmed that it has a copy.

use std::time::Duration;

/// How long a member with an empty store waits for its disk to be mounted, before it asks the other servers.
pub const MOUNT_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// How long a server whose store may be intact waits for a quorum, before it opens that store again.
const REOPEN_DELAY: Duration = Duration::from_secs(15);

/// The reason why the store cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The store has no data, although this server has been a member.
    Empty,
    /// The store is corrupt, outdated, or belongs to another ID of this server.
    Damaged,
    /// A read has failed. An outage of shared storage can hit several servers at once, and leave their stores intact.
    IoError,
    /// `repair.json` is damaged, so it is unknown whether the store is.
    UnreadableRecord,
}

/// The state of a store that cannot be used.
#[derive(Clone, Copy, Debug)]
pub struct Store {
    pub problem: Problem,
    /// False while the server joins or refills. Its store then has nothing that the cluster depends on.
    pub is_voter: bool,
    /// True if a disk has been mounted or unmounted since the problem was found.
    pub is_remounted: bool,
    /// The time since the problem was found.
    pub waited: Duration,
}

/// The response of the other servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    NoResponse,
    HaveQuorum,
    /// They are unknown or all damaged, or they have removed this server.
    CannotHelp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Wait, and do not ask the other servers yet.
    WaitForMount,
    WaitForPeers,
    /// Open the store again.
    Reopen {
        /// True if the record of the damage is deleted first, so that only the checks at startup judge the store.
        clears_record: bool,
    },
    /// Set the store aside, and join under a new ID.
    Refill,
    /// Exit, and leave the store as it is.
    Refuse {
        clears_record: bool,
    },
}

impl Decision {
    pub fn is_waiting(self) -> bool {
        matches!(self, Decision::WaitForMount | Decision::WaitForPeers)
    }
}

pub fn decide(store: Store, peers: Peers) -> Decision {
    if store.is_remounted {
        return Decision::Reopen {
            clears_record: false,
        };
    }
    if store.problem == Problem::Empty && store.waited < MOUNT_GRACE_PERIOD {
        return Decision::WaitForMount;
    }

    let is_uncertain = matches!(store.problem, Problem::IoError | Problem::UnreadableRecord);
    let may_be_intact = is_uncertain && store.is_voter;
    let trust_store = Decision::Reopen {
        clears_record: true,
    };
    match peers {
        Peers::HaveQuorum => Decision::Refill,
        Peers::NoResponse if may_be_intact && store.waited >= REOPEN_DELAY => trust_store,
        Peers::NoResponse => Decision::WaitForPeers,
        Peers::CannotHelp if may_be_intact && store.problem == Problem::UnreadableRecord => {
            trust_store
        }
        // Opening a store with an I/O error again at once would spin. The supervisor's restart provides the pause.
        Peers::CannotHelp => Decision::Refuse {
            clears_record: may_be_intact,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROBLEMS: [Problem; 4] = [
        Problem::Empty,
        Problem::Damaged,
        Problem::IoError,
        Problem::UnreadableRecord,
    ];
    const RESPONSES: [Peers; 3] = [Peers::NoResponse, Peers::HaveQuorum, Peers::CannotHelp];
    const LONG: Duration = Duration::from_secs(3600);

    fn all_stores() -> Vec<Store> {
        let mut all = Vec::new();
        for problem in PROBLEMS {
            for is_voter in [false, true] {
                for is_remounted in [false, true] {
                    all.extend([0, 14, 15, LONG.as_secs()].map(|seconds| Store {
                        problem,
                        is_voter,
                        is_remounted,
                        waited: Duration::from_secs(seconds),
                    }));
                }
            }
        }
        all
    }

    /// Asserts that `holds` is true for every input and its decision.
    fn assert_always(holds: impl Fn(Store, Peers, Decision) -> bool) {
        for store in all_stores() {
            for peers in RESPONSES {
                let decision = decide(store, peers);
                assert!(
                    holds(store, peers, decision),
                    "{store:?}, {peers:?}: {decision:?}"
                );
            }
        }
    }

    #[test]
    fn a_store_is_replaced_only_with_a_quorum_and_on_the_disk_that_was_examined() {
        assert_always(|store, peers, decision| {
            decision != Decision::Refill || (peers == Peers::HaveQuorum && !store.is_remounted)
        });
    }

    #[test]
    fn a_quorum_repairs_every_problem_in_the_end() {
        assert_always(|store, peers, decision| {
            let can_repair = peers == Peers::HaveQuorum && !store.is_remounted;
            !can_repair || store.waited < LONG || decision == Decision::Refill
        });
    }

    #[test]
    fn a_mount_is_awaited_and_then_used() {
        assert_always(|store, _, decision| {
            let is_early = store.problem == Problem::Empty && store.waited < MOUNT_GRACE_PERIOD;
            match store.is_remounted {
                true => matches!(decision, Decision::Reopen { .. }),
                false => is_early == (decision == Decision::WaitForMount),
            }
        });
    }

    #[test]
    fn certain_damage_is_never_forgotten() {
        assert_always(|store, _, decision| match decision {
            Decision::Reopen { clears_record } | Decision::Refuse { clears_record } => {
                !clears_record || !matches!(store.problem, Problem::Damaged | Problem::Empty)
            }
            _ => true,
        });
    }

    #[test]
    fn a_voter_whose_store_may_be_intact_does_not_wait_for_ever() {
        assert_always(|store, _, decision| {
            let is_uncertain = !matches!(store.problem, Problem::Damaged | Problem::Empty);
            !(is_uncertain && store.is_voter && store.waited == LONG && decision.is_waiting())
        });
    }

    #[test]
    fn no_server_waits_for_a_response_that_it_has() {
        assert_always(|_, peers, decision| {
            decision != Decision::WaitForPeers || peers == Peers::NoResponse
        });
    }
}
