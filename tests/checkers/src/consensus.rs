//! Checkers for Raft's safety properties: at most one leader per term, equal state at equal indexes, and a cluster
//! version that never decreases.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// An observation that a server was the leader in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leadership {
    pub term: u64,
    pub leader: u64,
}

/// An observation of a server's state machine at a log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub server: u64,
    pub index: u64,
    /// Digest of the whole state, computed the same way on every server.
    pub digest: String,
}

/// An observation of the finalized cluster version in a server's state machine at a log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionObservation {
    pub server: u64,
    pub index: u64,
    pub level: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error(
        "at index {index} server {server} reported cluster version {level}, which is lower than the earlier {before}"
    )]
    VersionDecreased {
        index: u64,
        server: u64,
        level: u32,
        before: u32,
    },
    #[error("term {term} had two leaders, {first} and {second}")]
    TwoLeaders { term: u64, first: u64, second: u64 },
    #[error("at index {index} servers {first} and {second} have different states")]
    Diverged { index: u64, first: u64, second: u64 },
}

/// Checks election safety: at most one leader in each term.
pub fn check_leaders(observations: &[Leadership]) -> Result<(), Violation> {
    let mut leaders: BTreeMap<u64, u64> = BTreeMap::new();
    for Leadership { term, leader } in observations.iter().copied() {
        let first = *leaders.entry(term).or_insert(leader);
        if first != leader {
            return Err(Violation::TwoLeaders {
                term,
                first,
                second: leader,
            });
        }
    }
    Ok(())
}

/// Checks state machine safety: all servers that have applied up to an index have the same state, including after a
/// restart or a snapshot install.
pub fn check_states(observations: &[Applied]) -> Result<(), Violation> {
    let mut states: BTreeMap<u64, &Applied> = BTreeMap::new();
    for applied in observations {
        let first = *states.entry(applied.index).or_insert(applied);
        if first.digest != applied.digest {
            return Err(Violation::Diverged {
                index: applied.index,
                first: first.server,
                second: applied.server,
            });
        }
    }
    Ok(())
}

/// Checks that all servers have the same cluster version at the same log index, and that the version never decreases.
/// It must not decrease because the log may already contain commands that require the higher version.
pub fn check_cluster_versions(observations: &[VersionObservation]) -> Result<(), Violation> {
    let mut in_order = observations.to_vec();
    // Among the observations at the same log index, sort the highest version first. A lower version at that index is
    // then detected as a decrease.
    in_order.sort_by_key(|observed| (observed.index, std::cmp::Reverse(observed.level)));
    let mut before = 0;
    for VersionObservation {
        server,
        index,
        level,
    } in in_order
    {
        if level < before {
            return Err(Violation::VersionDecreased {
                index,
                server,
                level,
                before,
            });
        }
        before = level;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decreasing_cluster_version_is_found() {
        let observed = |server, index, level| VersionObservation {
            server,
            index,
            level,
        };
        let increasing = [
            observed(1, 9, 2),
            observed(2, 5, 1),
            observed(2, 9, 2),
            observed(1, 7, 1),
        ];
        assert_eq!(check_cluster_versions(&increasing), Ok(()));
        for wrong in [observed(3, 9, 1), observed(3, 10, 1)] {
            let observations = [&increasing[..], &[wrong]].concat();
            let decreased = Violation::VersionDecreased {
                index: wrong.index,
                server: 3,
                level: 1,
                before: 2,
            };
            assert_eq!(check_cluster_versions(&observations), Err(decreased));
        }
    }

    #[test]
    fn two_leaders_of_a_term_are_found() {
        let observations = |pairs: &[(u64, u64)]| -> Vec<Leadership> {
            let leadership = |&(term, leader): &(u64, u64)| Leadership { term, leader };
            pairs.iter().map(leadership).collect()
        };
        assert_eq!(
            check_leaders(&observations(&[(1, 1), (2, 3), (1, 1), (3, 3)])),
            Ok(())
        );
        let term = 2;
        assert_eq!(
            check_leaders(&observations(&[(1, 1), (2, 3), (2, 1)])),
            Err(Violation::TwoLeaders {
                term,
                first: 3,
                second: 1
            })
        );
    }

    #[test]
    fn diverged_states_are_found() {
        let applied = |server, index, digest: &str| Applied {
            server,
            index,
            digest: digest.to_string(),
        };
        let same = [
            applied(1, 5, "a"),
            applied(2, 6, "b"),
            applied(3, 5, "a"),
            applied(1, 5, "a"),
        ];
        assert_eq!(check_states(&same), Ok(()));
        let diverged = [applied(1, 5, "a"), applied(2, 5, "b")];
        assert_eq!(
            check_states(&diverged),
            Err(Violation::Diverged {
                index: 5,
                first: 1,
                second: 2
            })
        );
    }
}
