//! Checker for the etcd API. Transactions are atomic and linearizable, watches miss and repeat nothing, no lease expires
//! early, and a lock has one holder at a time.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{append, fencing};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Observation {
    List(append::Operation),
    /// The revisions of two keys that are always written together, from one read.
    Copies([i64; 2]),
    /// The revision of an acknowledged change of the watched key.
    Changed(i64),
    /// The revisions in one response of a watch that had reached revision `from`.
    Watched {
        from: i64,
        revisions: Vec<i64>,
    },
    /// A lease's key was found deleted.
    Expired {
        valid_until_ms: u64,
        seen_ms: u64,
    },
    Held(fencing::Tenure),
    Guarded(fencing::Guarded),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error(transparent)]
    List(#[from] append::Violation),
    #[error(transparent)]
    Lock(#[from] fencing::Violation),
    #[error("a read saw half a transaction: revisions {0} and {1}")]
    Torn(i64, i64),
    #[error("a watch from revision {from} delivered {delivered:?} instead of {expected:?}")]
    Watch {
        from: i64,
        delivered: Vec<i64>,
        expected: Vec<i64>,
    },
    #[error("a lease expired at least {0} ms early")]
    EarlyExpiry(u64),
}

impl Observation {
    /// Returns true if the observation shows that its workload makes progress.
    pub fn is_progress(&self) -> bool {
        match self {
            Observation::List(operation) => matches!(
                operation.step,
                append::Step::Append {
                    outcome: crate::history::Outcome::Done,
                    ..
                }
            ),
            other => matches!(
                other,
                Observation::Watched { .. } | Observation::Expired { .. } | Observation::Guarded(_)
            ),
        }
    }
}

pub fn check(observations: impl IntoIterator<Item = Observation>) -> Result<(), Violation> {
    let mut list = Vec::new();
    let mut tenures = Vec::new();
    let mut guarded = Vec::new();
    let mut watched = Vec::new();
    let mut changes = BTreeSet::new();
    for observation in observations {
        match observation {
            Observation::Copies([one, other]) if one != other => {
                return Err(Violation::Torn(one, other));
            }
            Observation::Expired {
                valid_until_ms,
                seen_ms,
            } if seen_ms < valid_until_ms => {
                return Err(Violation::EarlyExpiry(valid_until_ms - seen_ms));
            }
            Observation::Copies(_) | Observation::Expired { .. } => {}
            Observation::List(operation) => list.push(operation),
            Observation::Held(tenure) => tenures.push(tenure),
            Observation::Guarded(write) => guarded.push(write),
            Observation::Changed(revision) => changes.extend([revision]),
            Observation::Watched { from, revisions } => {
                changes.extend(&revisions);
                watched.push((from, revisions));
            }
        }
    }

    for (from, delivered) in watched {
        let expected: Vec<i64> = changes
            .range(from..)
            .take(delivered.len())
            .copied()
            .collect();
        if delivered != expected {
            return Err(Violation::Watch {
                from,
                delivered,
                expected,
            });
        }
    }
    append::check(&list)?;
    Ok(fencing::check(&tenures, &guarded)?)
}

#[cfg(test)]
mod tests {
    use super::Observation::*;
    use super::*;

    #[test]
    fn finds_each_anomaly() {
        let watched = |from, revisions: &[i64]| Watched {
            from,
            revisions: revisions.into(),
        };
        let held = |token, from_ms| {
            Held(fencing::Tenure {
                holder: format!("{token}"),
                token,
                from_ms,
                until_ms: from_ms + 10,
            })
        };

        let expired = |seen_ms| Expired {
            valid_until_ms: 9,
            seen_ms,
        };
        let valid = [
            Changed(3),
            watched(1, &[3, 5]),
            watched(5, &[5]),
            Copies([2, 2]),
            expired(9),
            held(1, 0),
            held(2, 10),
        ];
        assert_eq!(check(valid.clone()), Ok(()));
        for anomaly in [
            Changed(4),
            watched(3, &[5]),
            watched(4, &[3, 5]),
            watched(1, &[3, 3]),
            Copies([2, 3]),
            expired(8),
            held(3, 19),
        ] {
            assert!(
                check(valid.iter().chain([&anomaly]).cloned()).is_err(),
                "{anomaly:?}"
            );
        }
    }
}
