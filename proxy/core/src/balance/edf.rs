//! Earliest deadline first (EDF) scheduler for weighted round robin. Each entry's next deadline is its previous
//! deadline plus 1/weight. For example, entries A and B with weights 3 and 1 give the repeating sequence A A B A.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// A scheduled entry and its deadline. Ties are broken by insertion order.
#[derive(Clone, Copy, Debug)]
struct EdfEntry {
    deadline: f64,
    order: u64,
    index: u32,
}

impl PartialEq for EdfEntry {
    fn eq(&self, other: &EdfEntry) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for EdfEntry {}

impl PartialOrd for EdfEntry {
    fn partial_cmp(&self, other: &EdfEntry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for EdfEntry {
    /// Orders earlier deadlines as greater, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &EdfEntry) -> Ordering {
        other
            .deadline
            .total_cmp(&self.deadline)
            .then_with(|| other.order.cmp(&self.order))
    }
}

/// An earliest deadline first (EDF) scheduler for weighted round robin. It returns indices into a list of hosts or
/// localities, each with a frequency proportional to its weight.
#[derive(Clone, Debug, Default)]
pub struct Edf {
    queue: BinaryHeap<EdfEntry>,
    now: f64,
    order: u64,
}

/// Lower bound for a host's weight in the weighted round-robin schedule. It ensures that a host is eventually selected
/// even if it is in slow start or has far more active requests than the other hosts.
const MIN_WEIGHT: f64 = 1e-9;

impl Edf {
    /// Creates a schedule of the indices `0..n` with the given weights.
    #[must_use]
    pub fn new(weights: impl Iterator<Item = f64>) -> Edf {
        let mut edf = Edf::default();
        for (index, weight) in weights.enumerate() {
            edf.add(u32::try_from(index).unwrap_or(u32::MAX), weight);
        }
        edf
    }

    /// Creates a schedule as if `picks` selections had already been made, without simulating each selection. Callers
    /// use this to start at a random position, so that proxies do not all select the host with the highest weight
    /// first.
    #[must_use]
    pub fn with_picks(weights: &[f64], picks: u64) -> Edf {
        let sum: f64 = weights.iter().map(|weight| weight.max(MIN_WEIGHT)).sum();
        #[allow(clippy::cast_precision_loss)]
        let share = |weight: f64| (weight * picks as f64 / sum).floor();
        let mut edf = Edf::default();
        let mut total_picks = 0.0;
        for (index, weight) in weights.iter().enumerate() {
            let weight = weight.max(MIN_WEIGHT);
            let entry_picks = share(weight);
            total_picks += entry_picks;
            edf.now = edf.now.max(entry_picks / weight);
            edf.queue.push(EdfEntry {
                deadline: (entry_picks + 1.0) / weight,
                order: edf.order,
                index: u32::try_from(index).unwrap_or(u32::MAX),
            });
            edf.order += 1;
        }
        // The loop above fast-forwarded each entry by its share of the `picks` selections, rounded down. Perform the
        // selections that the rounding left over one at a time. There are fewer of them than there are entries.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        for _ in total_picks as u64..picks {
            edf.next(|index| weights[index as usize]);
        }
        edf
    }

    fn add(&mut self, index: u32, weight: f64) {
        let entry = EdfEntry {
            deadline: self.now + 1.0 / weight.max(MIN_WEIGHT),
            order: self.order,
            index,
        };
        self.order += 1;
        self.queue.push(entry);
    }

    /// Returns the next index and reschedules it with its current weight, as returned by `weight`.
    pub fn next(&mut self, weight: impl FnOnce(u32) -> f64) -> Option<u32> {
        let entry = self.queue.pop()?;
        self.now = entry.deadline;
        self.add(entry.index, weight(entry.index));
        Some(entry.index)
    }

    /// Returns true if the schedule has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}
