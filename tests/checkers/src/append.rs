//! Checker for a workload in which concurrent clients append values to one list and read the list. It checks three
//! conditions:
//!
//! - Every read returns a prefix of the same sequence of values.
//! - A value is in that sequence from the moment its append is acknowledged.
//! - Values appear in the real-time order of their appends.
//!
//! For a single list, these conditions are equivalent to linearizability. They can be checked in one pass over the
//! history, whereas checking linearizability in general requires a search.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::Outcome;

/// A client's append to, or read of, the shared list. `invoked` and `returned` are positions in the recorded sequence
/// of events (the history), and serve as timestamps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub invoked: usize,
    /// Position of the operation's response in the recorded sequence of events, or `usize::MAX` if there was no
    /// response.
    pub returned: usize,
    pub step: Step,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// An append of a unique value. The outcome is `Done`, `Failed` or `Unknown`.
    Append {
        value: u64,
        outcome: Outcome,
    },
    Read(Vec<u64>),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("malformed history: the clients appended {value} twice")]
    Malformed { value: u64 },
    #[error("a read returned {value}, which no client had started to append")]
    Invented { value: u64 },
    #[error("a read returned {value}, whose append had failed")]
    FailedAppendVisible { value: u64 },
    #[error("a read returned {value} twice")]
    Duplicate { value: u64 },
    #[error("{value} was acknowledged before a read that does not contain it")]
    Lost { value: u64 },
    #[error("two reads disagree about element {place}: {one:?} and {other:?}")]
    Forked {
        place: usize,
        one: Option<u64>,
        other: Option<u64>,
    },
    #[error("a read returned {found} elements, but an earlier read returned {before}")]
    NonMonotonicRead { found: usize, before: usize },
    #[error(
        "{later} precedes {earlier}, although {earlier} was acknowledged before {later} was invoked"
    )]
    Reordered { earlier: u64, later: u64 },
}

/// Checks the operations on one list. They may be given in any order.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let mut appends = BTreeMap::new();
    let mut reads = Vec::new();
    for operation in operations {
        match &operation.step {
            Step::Append { value, outcome } => {
                if appends.insert(*value, (operation, *outcome)).is_some() {
                    return Err(Violation::Malformed { value: *value });
                }
            }
            Step::Read(list) => reads.push((operation, list)),
        }
    }

    let longest: &[u64] = reads
        .iter()
        .map(|(_, list)| list.as_slice())
        .max_by_key(|list| list.len())
        .unwrap_or_default();

    // Maps each value to its index in the longest list that any read returned.
    let mut indexes = BTreeMap::new();
    // The latest invocation time among the appends of the values checked so far, and the value that this append added.
    let mut latest: Option<(usize, u64)> = None;
    for (place, value) in longest.iter().enumerate() {
        let value = *value;
        if indexes.insert(value, place).is_some() {
            return Err(Violation::Duplicate { value });
        }
        let (append, outcome) = appends.get(&value).ok_or(Violation::Invented { value })?;
        if *outcome == Outcome::Failed {
            return Err(Violation::FailedAppendVisible { value });
        }
        if let Some((_, later)) = latest.filter(|(invoked, _)| *invoked > append.returned) {
            return Err(Violation::Reordered {
                earlier: value,
                later,
            });
        }
        if latest.is_none_or(|(invoked, _)| invoked < append.invoked) {
            latest = Some((append.invoked, value));
        }
    }

    for (read, list) in &reads {
        let differs = (0..list.len()).find(|place| list.get(*place) != longest.get(*place));
        if let Some(place) = differs {
            return Err(Violation::Forked {
                place,
                one: list.get(place).copied(),
                other: longest.get(place).copied(),
            });
        }
        let early = list
            .iter()
            .find(|value| appends[*value].0.invoked > read.returned);
        if let Some(value) = early {
            return Err(Violation::Invented { value: *value });
        }
    }

    let acknowledged = appends.iter().filter_map(|(value, (append, outcome))| {
        (*outcome == Outcome::Done).then_some((append.returned, *value))
    });
    let mut acknowledged: Vec<(usize, u64)> = acknowledged.collect();
    acknowledged.sort_unstable();
    check_read_lengths(&reads, &acknowledged, &indexes)
}

/// Checks that no read misses a value. A read must contain every value whose append was acknowledged before the read
/// started. It must also contain every value that an already completed read had returned.
fn check_read_lengths(
    reads: &[(&Operation, &Vec<u64>)],
    acknowledged: &[(usize, u64)],
    indexes: &BTreeMap<u64, usize>,
) -> Result<(), Violation> {
    let mut ended: Vec<(usize, usize)> = reads
        .iter()
        .map(|(read, list)| (read.returned, list.len()))
        .collect();
    ended.sort_unstable();

    let mut started: Vec<(usize, usize)> = reads
        .iter()
        .map(|(read, list)| (read.invoked, list.len()))
        .collect();
    started.sort_unstable();

    let mut ended = ended.iter().peekable();
    let mut acknowledged = acknowledged.iter().peekable();
    let mut before = 0;
    // `required` is the list index and value of the last element that the current read must contain. An acknowledged
    // value that no read returned has no index, so it is treated as the last element.
    let mut required: Option<(usize, u64)> = None;
    for (invoked, found) in started {
        while let Some((_, length)) = ended.next_if(|(returned, _)| *returned < invoked) {
            before = before.max(*length);
        }
        while let Some((_, value)) = acknowledged.next_if(|(returned, _)| *returned < invoked) {
            let place = indexes.get(value).copied().unwrap_or(usize::MAX);
            required = required.max(Some((place, *value)));
        }
        if let Some((_, value)) = required.filter(|(place, _)| *place >= found) {
            return Err(Violation::Lost { value });
        }
        if found < before {
            return Err(Violation::NonMonotonicRead { found, before });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(value: u64, invoked: usize, returned: usize, outcome: Outcome) -> Operation {
        Operation {
            invoked,
            returned,
            step: Step::Append { value, outcome },
        }
    }

    fn read(list: &[u64], invoked: usize, returned: usize) -> Operation {
        Operation {
            invoked,
            returned,
            step: Step::Read(list.to_vec()),
        }
    }

    #[test]
    fn prefixes_of_one_list_are_valid() {
        let history = [
            append(1, 0, 3, Outcome::Done),
            append(2, 1, 2, Outcome::Done),
            read(&[2], 4, 9),
            append(3, 5, usize::MAX, Outcome::Unknown),
            append(4, 6, 7, Outcome::Failed),
            read(&[2, 1, 3], 10, 11),
        ];
        // The appends of the values 1 and 2 were concurrent, so either order is allowed. However, the append of 1 was
        // acknowledged before the first read started, so that read must contain 1.
        assert_eq!(check(&history), Err(Violation::Lost { value: 1 }));
        let mut valid = history.to_vec();
        valid[2] = read(&[2, 1], 4, 9);
        assert_eq!(check(&valid), Ok(()));
        assert_eq!(check(&[]), Ok(()));
    }

    #[test]
    fn every_anomaly_is_detected() {
        let two = [
            append(1, 0, 1, Outcome::Done),
            append(2, 2, 3, Outcome::Done),
        ];
        let verdict = |reads: &[Operation]| check(&[&two, reads].concat()).unwrap_err();
        assert_eq!(
            verdict(&[read(&[2, 1], 4, 5)]),
            Violation::Reordered {
                earlier: 1,
                later: 2
            }
        );
        assert_eq!(verdict(&[read(&[1], 4, 5)]), Violation::Lost { value: 2 });
        assert_eq!(
            verdict(&[read(&[1, 2, 9], 4, 5)]),
            Violation::Invented { value: 9 }
        );
        assert_eq!(
            verdict(&[read(&[1, 2, 1], 4, 5)]),
            Violation::Duplicate { value: 1 }
        );

        let unknown = [
            append(3, 4, usize::MAX, Outcome::Unknown),
            append(4, 5, usize::MAX, Outcome::Unknown),
            append(5, 6, 7, Outcome::Failed),
        ];
        let verdict = |reads: &[Operation]| {
            let history = [&two[..], &unknown[..], reads].concat();
            check(&history).unwrap_err()
        };
        assert_eq!(
            verdict(&[read(&[1, 2, 3], 8, 9), read(&[1, 2, 4], 10, 11)]),
            Violation::Forked {
                place: 2,
                one: Some(3),
                other: Some(4)
            }
        );
        assert_eq!(
            verdict(&[read(&[1, 2, 3], 8, 9), read(&[1, 2], 10, 11)]),
            Violation::NonMonotonicRead {
                found: 2,
                before: 3
            }
        );
        assert_eq!(
            verdict(&[read(&[1, 2, 5], 8, 9)]),
            Violation::FailedAppendVisible { value: 5 }
        );
    }
}
