//! Linearizability checker for registers. It searches for a total order of the operations that explains every response,
//! and in which each operation takes effect between its invocation and its completion.
//!
//! The checker uses Wing and Gong's depth-first search with Lowe's memoization of visited configurations ("Testing for
//! linearizability", 2017). Each key is checked separately, because a history is linearizable exactly when the history
//! of each key is linearizable (Herlihy and Wing's locality property).
//!
//! An operation with an unknown outcome (an unknown operation) may take effect at any time after its invocation, or
//! never. The search lets an unknown operation take effect only immediately before a response that cannot be explained
//! otherwise. No other position needs to be tried. If the unknown operation took effect immediately before a write, the
//! write would overwrite the effect before anything observed it. If the current value already explains the next
//! response, the unknown operation can be postponed. Unknown operations therefore add no search cost until they are
//! needed.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, History, HistoryError, Operation, Outcome, Value};

/// Maximum number of search states (configurations) that the linearizability search memoizes for one key. At about 200
/// bytes per state, the limit corresponds to 200 MB. The histories of Trireme's workloads need only thousands of
/// states.
pub const MAX_CONFIGURATIONS: usize = 1_000_000;

/// Maximum number of comparisons between search states (configurations) while one key is checked for linearizability.
/// Reaching this limit takes a few seconds.
pub const MAX_COMPARISONS: usize = 10_000_000;

/// The reason why a history is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("the history is malformed: {0}")]
    Malformed(#[from] HistoryError),
    /// The key's history is not linearizable. Of its `total` completed operations, at most `explained` can be put in an
    /// order that is consistent with their responses.
    #[error(
        "key {key:?} is not linearizable: {explained} of {total} operations can be ordered, then the value is one of {values:?} and none of these can be next: {stuck:?}"
    )]
    NotLinearizable {
        key: String,
        explained: usize,
        total: usize,
        /// The values that the key can have at the furthest point that the search reached, that is, after `explained`
        /// operations.
        values: BTreeSet<Value>,
        /// The operations that could come next at the furthest point that the search reached. None of their responses
        /// is consistent with the key's value at that point.
        stuck: Vec<Operation>,
    },
    #[error(
        "key {key:?}: undecided after {MAX_CONFIGURATIONS} configurations or {MAX_COMPARISONS} comparisons"
    )]
    Undecided { key: String },
}

/// Checks every key of a history. Keys that are not in `initial` start out absent.
pub fn check(history: &History, initial: &BTreeMap<String, u64>) -> Result<(), Violation> {
    for (key, operations) in history.operations()? {
        check_key(&key, &operations, initial.get(&key).copied())?;
    }
    Ok(())
}

/// Checks the operations on one key, which must be in invocation order.
pub fn check_key(key: &str, operations: &[Operation], initial: Value) -> Result<(), Violation> {
    let mut search = Search::new(operations, initial);
    match search.run() {
        Verdict::Linearizable => Ok(()),
        Verdict::Exhausted => Err(Violation::Undecided {
            key: key.to_string(),
        }),
        Verdict::Stuck => Err(Violation::NotLinearizable {
            key: key.to_string(),
            explained: search.deepest,
            total: search.completed.len(),
            values: search.deepest_values,
            stuck: search.deepest_stuck,
        }),
    }
}

enum Verdict {
    Linearizable,
    Stuck,
    Exhausted,
}

/// Counts the operations with an unknown outcome that the search assumes have taken effect. Such operations are grouped
/// by action into a `Class`. Each entry is the index of a class and a nonzero count.
type Used = Vec<(u32, u32)>;

/// A search state: which operations have taken effect, and the resulting value.
#[derive(Clone)]
struct Configuration {
    frontier: Frontier,
    used: Used,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Frontier {
    /// An index into the list of completed operations. The search has already linearized every operation before this
    /// index.
    first: u32,
    /// Sorted indexes of the completed operations that the search has linearized out of invocation order, that is,
    /// those after index `first`.
    beyond: Vec<u32>,
    value: Value,
}

impl Frontier {
    fn depth(&self) -> usize {
        self.first as usize + self.beyond.len()
    }
}

/// A class of operations that have an unknown outcome and the same action. Once they have been invoked, the operations
/// of a class are interchangeable, so the search lets them take effect in invocation order.
struct Class {
    action: Action,
    invoked: Vec<usize>,
}

struct Search {
    /// The operations that took effect with a known outcome, in invocation order.
    completed: Vec<Operation>,
    classes: Vec<Class>,
    /// For each register value, the indexes of the entries in `classes` that write that value. Each entry is a group of
    /// identical operations with an unknown outcome.
    setters: BTreeMap<Value, Vec<u32>>,
    /// The states from which the search has already failed. The key is the set of linearized operations and the
    /// register value (`Frontier`). Each `Used` value lists the operations of unknown outcome that had been applied.
    ///
    /// If the search failed from a state, it would also fail with more of these operations already applied, because
    /// fewer choices would remain. Only the minimal `Used` sets are therefore kept for each key.
    failed: BTreeMap<Frontier, Vec<Used>>,
    memoized: usize,
    comparisons_left: usize,
    initial: Value,
    deepest: usize,
    deepest_values: BTreeSet<Value>,
    deepest_stuck: Vec<Operation>,
}

fn count(used: &Used, class: u32) -> u32 {
    used.binary_search_by_key(&class, |(class, _)| *class)
        .map_or(0, |position| used[position].1)
}

fn incremented(used: &Used, class: u32) -> Used {
    let mut used = used.clone();
    match used.binary_search_by_key(&class, |(class, _)| *class) {
        Ok(position) => used[position].1 += 1,
        Err(position) => used.insert(position, (class, 1)),
    }
    used
}

/// Returns true if every operation count in `less` is at most the corresponding count in `more`.
fn is_subset(less: &Used, more: &Used) -> bool {
    less.iter().all(|(class, n)| count(more, *class) >= *n)
}

impl Search {
    fn new(operations: &[Operation], initial: Value) -> Search {
        let mut completed = Vec::new();
        let mut classes: Vec<Class> = Vec::new();
        for operation in operations {
            match (operation.outcome, operation.action) {
                // Failed operations, and reads with an unknown outcome, reveal nothing about the value.
                (Outcome::Failed, _) | (Outcome::Unknown, Action::Read) => {}
                (Outcome::Unknown, action) => {
                    match classes.iter_mut().find(|class| class.action == action) {
                        Some(class) => class.invoked.push(operation.invoked),
                        None => classes.push(Class {
                            action,
                            invoked: vec![operation.invoked],
                        }),
                    }
                }
                _ => completed.push(*operation),
            }
        }

        let mut setters: BTreeMap<Value, Vec<u32>> = BTreeMap::new();
        for (index, class) in (0u32..).zip(&classes) {
            if let Action::Write(new) | Action::CompareAndSwap { new, .. } = class.action {
                setters.entry(new).or_default().push(index);
            }
        }

        Search {
            completed,
            classes,
            setters,
            failed: BTreeMap::new(),
            memoized: 0,
            comparisons_left: MAX_COMPARISONS,
            initial,
            deepest: 0,
            deepest_values: BTreeSet::new(),
            deepest_stuck: Vec::new(),
        }
    }

    fn run(&mut self) -> Verdict {
        let start = Configuration {
            frontier: Frontier {
                first: 0,
                beyond: Vec::new(),
                value: self.initial,
            },
            used: Used::new(),
        };

        // The stack of the depth-first search. Each level holds the search states that remain to be tried at that
        // depth.
        let mut stack = vec![vec![start]];
        while let Some(alternatives) = stack.last_mut() {
            let Some(configuration) = alternatives.pop() else {
                stack.pop();
                continue;
            };
            if configuration.frontier.first as usize == self.completed.len() {
                return Verdict::Linearizable;
            }
            if self.is_known_to_fail(&configuration) {
                continue;
            }
            if self.memoized >= MAX_CONFIGURATIONS || self.comparisons_left == 0 {
                return Verdict::Exhausted;
            }
            let mut next = self.successors(&configuration);
            // Record this search state as failed before its successors are tried. This is safe because every step
            // increases the depth, so the search can reach this state again only after all its successors have failed.
            self.memoize(configuration);
            // Try the operation that completed earliest first, because operations most often take effect in the order
            // in which they complete.
            next.reverse();
            stack.push(next);
        }
        Verdict::Stuck
    }

    fn is_known_to_fail(&self, configuration: &Configuration) -> bool {
        self.failed
            .get(&configuration.frontier)
            .is_some_and(|failed| {
                failed
                    .iter()
                    .any(|less| is_subset(less, &configuration.used))
            })
    }

    fn memoize(&mut self, configuration: Configuration) {
        let failed = self.failed.entry(configuration.frontier).or_default();
        let before = failed.len();
        self.comparisons_left = self.comparisons_left.saturating_sub(before);
        failed.retain(|more| !is_subset(&configuration.used, more));
        self.memoized -= before - failed.len();
        failed.push(configuration.used);
        self.memoized += 1;
    }

    /// Returns the search states that can be reached from `from` by linearizing one more completed operation.
    fn successors(&mut self, from: &Configuration) -> Vec<Configuration> {
        let frontier = &from.frontier;
        // Collect the operations that can be linearized next. The next operation must take effect before any of the
        // remaining operations completes, so it must have been invoked before the earliest remaining completion.
        let mut candidates = Vec::new();
        let mut earliest_return = usize::MAX;
        for (index, operation) in (frontier.first..).zip(&self.completed[frontier.first as usize..])
        {
            if operation.invoked > earliest_return {
                break;
            }
            if frontier.beyond.binary_search(&index).is_err() {
                candidates.push(index);
                earliest_return = earliest_return.min(operation.returned);
            }
        }

        let operation = |index: &u32| &self.completed[*index as usize];
        candidates.retain(|index| operation(index).invoked < earliest_return);
        candidates.sort_by_key(|index| operation(index).returned);
        let depth = frontier.depth();
        if depth > self.deepest || self.deepest_stuck.is_empty() {
            self.deepest = depth;
            self.deepest_values.clear();
            self.deepest_stuck = candidates.iter().map(|i| *operation(i)).collect();
        }

        if depth == self.deepest {
            self.deepest_values.insert(frontier.value);
        }
        let mut next = Vec::new();

        // If the current value already explains an operation's response and the operation does not change the value,
        // linearize that operation immediately. If the search fails after this choice, it would also fail after any
        // other choice.
        let explained = candidates.iter().find(|index| {
            let operation = operation(index);
            match (operation.action, operation.outcome) {
                (Action::Read, Outcome::Read(value)) => value == frontier.value,
                (Action::CompareAndSwap { expected, .. }, Outcome::Mismatch) => {
                    expected != frontier.value
                }
                _ => false,
            }
        });
        if let Some(index) = explained {
            self.linearize(from, *index, earliest_return, &mut next);
            return next;
        }

        for index in candidates {
            self.linearize(from, index, earliest_return, &mut next);
        }
        // Try first the successor states that have applied the fewest operations of unknown outcome. If such a state
        // fails, the search can skip equivalent states that have applied a superset of those operations.
        next.sort_by_key(|configuration| {
            let used = configuration.used.iter();
            used.map(|(_, count)| *count).sum::<u32>()
        });
        next
    }

    /// Linearizes a completed operation. If the operation's response can be explained only by first applying operations
    /// with an unknown outcome, applies as few of those operations as possible.
    fn linearize(
        &self,
        from: &Configuration,
        index: u32,
        before: usize,
        next: &mut Vec<Configuration>,
    ) {
        let operation = &self.completed[index as usize];
        let present = from.frontier.value;
        let mut reached = |used: Used, value: Value| {
            let mut frontier = from.frontier.clone();
            frontier.value = value;
            if let Err(position) = frontier.beyond.binary_search(&index) {
                frontier.beyond.insert(position, index);
            }
            let passed = (frontier.first..)
                .zip(&frontier.beyond)
                .take_while(|(first, index)| first == *index)
                .count();
            frontier.beyond.drain(..passed);
            // The cast is safe, because a history with more than `u32::MAX` operations would not fit in memory.
            frontier.first += passed as u32;
            next.push(Configuration { frontier, used });
        };
        match (operation.action, operation.outcome) {
            (Action::Write(new), _) => reached(from.used.clone(), new),
            (Action::Read, Outcome::Read(value)) => {
                for used in self.paths_to(value, present, &from.used, before) {
                    reached(used, value);
                }
            }
            (Action::CompareAndSwap { expected, .. }, Outcome::Mismatch) => {
                if present != expected {
                    reached(from.used.clone(), present);
                } else {
                    for value in self.setters.keys() {
                        if *value != expected {
                            for used in self.paths_to(*value, present, &from.used, before) {
                                reached(used, *value);
                            }
                        }
                    }
                }
            }
            (Action::CompareAndSwap { expected, new }, _) => {
                for used in self.paths_to(expected, present, &from.used, before) {
                    reached(used, new);
                }
            }
            // A read cannot have any other outcome here, because `History::operations` rejects such a history.
            (Action::Read, _) => {}
        }
    }

    /// Finds every sequence of operations of unknown outcome that can change the register's value from `from` to
    /// `target`. Only operations invoked before history position `before` are considered. For each sequence, returns
    /// `used` with the sequence's operations added.
    fn paths_to(&self, target: Value, from: Value, used: &Used, before: usize) -> Vec<Used> {
        if target == from {
            return vec![used.clone()];
        }
        let mut paths = Vec::new();

        // Search backwards from `target` along compare-and-swap operations. Each entry holds a value that the register
        // must have, the operations that lead from that value to `target`, and the values along that path. A path must
        // not visit a value twice.
        let mut needs = vec![(target, used.clone(), vec![target])];
        while let Some((needed, used, path)) = needs.pop() {
            for index in self.setters.get(&needed).into_iter().flatten() {
                let class = &self.classes[*index as usize];
                let invoked = class.invoked.get(count(&used, *index) as usize);
                if invoked.is_none_or(|invoked| *invoked >= before) {
                    continue;
                }
                let used = incremented(&used, *index);
                match class.action {
                    Action::CompareAndSwap { expected, .. } if expected != from => {
                        if !path.contains(&expected) {
                            let mut path = path.clone();
                            path.push(expected);
                            needs.push((expected, used, path));
                        }
                    }
                    _ => paths.push(used),
                }
            }
        }
        paths
    }
}

#[cfg(test)]
#[path = "linearizability_tests.rs"]
mod tests;
