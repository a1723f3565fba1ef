//! Checker for the counter workload. The value that a read returns has two bounds. The lower bound is the sum of the
//! increments that were acknowledged before the read was invoked. The upper bound is the sum of the increments that may
//! have taken effect before the read completed. Reads must also be monotonic.

use crate::history::Outcome;

/// A client's increment or read of the counter. `invoked` and `returned` are positions in the recorded sequence of
/// events, and serve as timestamps. `returned` is `usize::MAX` if there was no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub invoked: usize,
    pub returned: usize,
    pub step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// An increment. The outcome is `Done`, `Failed` or `Unknown`.
    Add {
        amount: u64,
        outcome: Outcome,
    },
    Read(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("a read returned {found}, but at least {least} had been acknowledged before it")]
    Lost { found: u64, least: u64 },
    #[error(
        "a read returned {found}, but at most {most} had been added, including indeterminate adds"
    )]
    Invented { found: u64, most: u64 },
    #[error("a read returned {found}, but an earlier read returned {before}")]
    NonMonotonicRead { found: u64, before: u64 },
}

/// Running totals of the counter's increments. Each entry is a position in the recorded sequence of events and the sum
/// of all increments up to that position.
struct Sums(Vec<(usize, u64)>);

impl Sums {
    fn new(amounts: impl Iterator<Item = (usize, u64)>) -> Sums {
        let mut amounts: Vec<(usize, u64)> = amounts.collect();
        amounts.sort_unstable();
        let mut sum = 0;
        for (_, amount) in &mut amounts {
            sum += *amount;
            *amount = sum;
        }
        Sums(amounts)
    }

    fn before(&self, position: usize) -> u64 {
        let count = self.0.partition_point(|(at, _)| *at < position);
        count.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}

/// Checks the operations on one counter that started at 0. They may be given in any order.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let adds = || {
        operations
            .iter()
            .filter_map(|operation| match operation.step {
                Step::Add { amount, outcome } => Some((operation, amount, outcome)),
                Step::Read(_) => None,
            })
    };
    let done = adds().filter(|(_, _, outcome)| *outcome == Outcome::Done);
    let certain = Sums::new(done.map(|(operation, amount, _)| (operation.returned, amount)));
    let carried_out = adds().filter(|(_, _, outcome)| *outcome != Outcome::Failed);
    let possible = Sums::new(carried_out.map(|(operation, amount, _)| (operation.invoked, amount)));
    let mut reads: Vec<(usize, usize, u64)> = Vec::new();
    for operation in operations {
        if let Step::Read(found) = operation.step {
            reads.push((operation.invoked, operation.returned, found));
        }
    }

    reads.sort_unstable();
    let mut ended: Vec<(usize, u64)> = reads
        .iter()
        .map(|(_, returned, found)| (*returned, *found))
        .collect();
    ended.sort_unstable();

    let mut ended = ended.iter().peekable();
    let mut before = 0;
    for (invoked, returned, found) in reads {
        let least = certain.before(invoked);
        let most = possible.before(returned);
        if found < least {
            return Err(Violation::Lost { found, least });
        }
        if found > most {
            return Err(Violation::Invented { found, most });
        }
        while let Some((_, earlier)) = ended.next_if(|(returned, _)| *returned < invoked) {
            before = before.max(*earlier);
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

    fn add(amount: u64, invoked: usize, returned: usize, outcome: Outcome) -> Operation {
        let step = Step::Add { amount, outcome };
        Operation {
            invoked,
            returned,
            step,
        }
    }

    fn read(found: u64, invoked: usize, returned: usize) -> Operation {
        let step = Step::Read(found);
        Operation {
            invoked,
            returned,
            step,
        }
    }

    #[test]
    fn a_read_is_between_the_acknowledged_and_the_possible_sum() {
        let adds = [
            add(1, 0, 1, Outcome::Done),
            add(2, 2, usize::MAX, Outcome::Unknown),
            add(4, 3, 4, Outcome::Failed),
            add(8, 5, 8, Outcome::Done),
        ];
        let verdict = |reads: &[Operation]| check(&[&adds, reads].concat());
        for found in [1, 3, 9, 11] {
            assert_eq!(verdict(&[read(found, 6, 7)]), Ok(()), "{found}");
        }

        assert_eq!(
            verdict(&[read(0, 6, 7)]),
            Err(Violation::Lost { found: 0, least: 1 })
        );
        assert_eq!(
            verdict(&[read(15, 6, 7)]),
            Err(Violation::Invented {
                found: 15,
                most: 11
            })
        );
        assert_eq!(
            verdict(&[read(3, 9, 10)]),
            Err(Violation::Lost { found: 3, least: 9 })
        );
        assert_eq!(
            verdict(&[read(11, 9, 10), read(9, 11, 12)]),
            Err(Violation::NonMonotonicRead {
                found: 9,
                before: 11
            })
        );
    }
}
