//! Minimal replacement for the `base2histogram` crate, limited to the API that openraft uses.
//!
//! openraft records its batch sizes in these histograms. On first use, the original crate fills lookup tables for
//! sixteen bucket widths. The tables take 26 MB in every server, although openraft uses only one table. This
//! replacement computes a value's bucket instead of looking it up. It has four buckets per power of two, like the table
//! that openraft uses. Percentiles are therefore accurate to within 25 %.
//!
//! Time windows, other bucket widths and ASCII charts are omitted. Only openraft's `runtime-stats` feature needs them,
//! and that feature is disabled.

#![forbid(unsafe_code)]

use std::fmt;
use std::marker::PhantomData;

/// Number of bits after a value's highest set bit that select its histogram bucket. Two bits give four buckets per
/// power of two.
const DETAIL_BITS: u32 = 2;
const DETAIL: u64 = 1 << DETAIL_BITS;
/// Number of histogram buckets: one for each of the values 0 to 3, and four for each power of two from 4 upwards.
const BUCKETS: usize = ((u64::BITS - DETAIL_BITS + 1) as usize) << DETAIL_BITS;

/// A histogram that counts values in logarithmic buckets. `T` is unused. It exists for compatibility with the original
/// `base2histogram` crate, where it is the type of a time window's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    samples: u64,
    of: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the index of a value's bucket.
fn bucket(value: u64) -> usize {
    let magnitude = value.checked_ilog2().unwrap_or(0);
    let index = match magnitude.checked_sub(DETAIL_BITS) {
        // Each of the values 0 to 3 has its own bucket.
        None => value,
        Some(shift) => (u64::from(shift) << DETAIL_BITS) + (value >> shift),
    };
    // The index is below `BUCKETS`, even for `u64::MAX`.
    index as usize
}

/// Returns the smallest value in a bucket.
fn lower_bound(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    match (bucket >> DETAIL_BITS).checked_sub(1) {
        None => bucket,
        Some(shift) => (DETAIL + bucket % DETAIL) << shift,
    }
}

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Self {
            counts: vec![0; BUCKETS],
            samples: 0,
            of: PhantomData,
        }
    }

    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `count` times.
    pub fn record_n(&mut self, value: u64, count: u64) {
        self.counts[bucket(value)] += count;
        self.samples += count;
    }

    /// Returns the number of recorded values.
    pub fn total(&self) -> u64 {
        self.samples
    }

    /// Returns the lower bound of the bucket that contains the quantile `share` (0 to 1), or 0 if the histogram is
    /// empty.
    pub fn percentile(&self, share: f64) -> u64 {
        let rank = ((self.samples as f64 * share).ceil() as u64).max(1);
        let mut seen = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            seen += count;
            if seen >= rank {
                return lower_bound(bucket);
            }
        }
        0
    }

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.samples,
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.1),
            p50: self.percentile(0.5),
            p90: self.percentile(0.9),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

/// Common percentiles of a histogram, each accurate to one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            samples,
            p0_1,
            p1,
            p5,
            p10,
            p50,
            p90,
            p99,
            p99_9,
        } = self;
        write!(
            f,
            "[samples: {samples}, P0.1: {p0_1}, P1: {p1}, P5: {p5}, P10: {p10}, P50: {p50}, P90: {p90}, P99: {p99}, P99.9: {p99_9}]"
        )
    }
}

/// Named histograms, displayed as one line of percentiles each.
#[derive(Clone, Debug)]
pub struct AsciiChart<T = ()> {
    series: Vec<(String, Histogram<T>)>,
}

impl<T> Default for AsciiChart<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> AsciiChart<T> {
    pub fn new() -> Self {
        Self { series: Vec::new() }
    }

    /// Adds a histogram to the chart.
    #[must_use]
    // The method must be named `add` to match the API of the original `base2histogram` crate.
    #[allow(clippy::should_implement_trait)]
    pub fn add(mut self, name: &str, histogram: Histogram<T>) -> Self {
        self.series.push((name.to_owned(), histogram));
        self
    }
}

impl<T> fmt::Display for AsciiChart<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, histogram) in &self.series {
            writeln!(f, "{name}: {}", histogram.percentile_stats())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_contain_their_values_within_25_percent() {
        let edges = (0..64).flat_map(|bit| {
            let power = 1_u64 << bit;
            [power - 1, power, power + power / 3]
        });
        for value in (0..5000).chain(edges).chain([u64::MAX]) {
            let bucket = bucket(value);
            assert!(bucket < BUCKETS, "{value}");
            assert!(lower_bound(bucket) <= value, "{value}");
            assert!(
                value - lower_bound(bucket) <= lower_bound(bucket) / 4,
                "{value}"
            );
            if bucket + 1 < BUCKETS {
                assert!(value < lower_bound(bucket + 1), "{value}");
            }
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_match_recorded_values() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats().p99_9, 0);
        for value in 1..=1000 {
            histogram.record(value);
        }
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, histogram.total()), (1000, 1000));
        for (reported, exact) in [(stats.p1, 10), (stats.p50, 500), (stats.p99, 990)] {
            assert!(
                reported <= exact && exact - reported <= reported / 4,
                "{reported} {exact}"
            );
        }
    }

    #[test]
    fn chart_displays_every_series() {
        let mut histogram = Histogram::<()>::new();
        histogram.record_n(7, 3);
        let text = AsciiChart::new().add("appended", histogram).to_string();
        assert!(text.starts_with("appended: [samples: 3,"), "{text}");
        assert!(text.contains("P50: 7"), "{text}");
    }
}
