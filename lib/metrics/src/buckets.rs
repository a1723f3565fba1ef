//! The bucket counts of one Prometheus histogram series.

/// The observations of one histogram series with at most `N` bucket bounds.
///
/// The bounds are the same for every series of a family, so they are not stored. The caller passes them to each method,
/// as inclusive upper bounds in ascending order.
#[derive(Clone, Debug)]
pub struct Buckets<const N: usize> {
    /// Observations per bound, not cumulative. A value above all bounds is counted only in `count`.
    counts: [u64; N],
    sum: f64,
    count: u64,
}

impl<const N: usize> Default for Buckets<N> {
    fn default() -> Self {
        Buckets {
            counts: [0; N],
            sum: 0.0,
            count: 0,
        }
    }
}

impl<const N: usize> Buckets<N> {
    /// Records one observation.
    pub fn observe(&mut self, bounds: &[f64], value: f64) {
        let bucket = bounds.partition_point(|bound| *bound < value);
        if bucket < bounds.len() {
            self.counts[bucket] += 1;
        }
        self.sum += value;
        self.count += 1;
    }

    /// Adds the observations of another series with the same bounds.
    pub fn merge(&mut self, other: &Buckets<N>) {
        for (count, other_count) in self.counts.iter_mut().zip(other.counts) {
            *count += other_count;
        }
        self.sum += other.sum;
        self.count += other.count;
    }

    /// Returns each bound with the number of observations in its bucket. The numbers are not cumulative.
    pub fn by_bound<'a>(&'a self, bounds: &'a [f64]) -> impl Iterator<Item = (f64, u64)> + 'a {
        bounds.iter().copied().zip(self.counts.iter().copied())
    }

    /// Returns the sum of all observed values.
    pub fn sum(&self) -> f64 {
        self.sum
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.count
    }
}
