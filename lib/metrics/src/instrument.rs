//! Metric families that store their own values. They can be declared as statics.

use std::collections::BTreeMap;
use std::sync::Mutex;

use trireme_sync::lock;

use crate::{Buckets, Encoder, Labels, MetricType};

/// Maximum number of label sets in one family. Further values are recorded in the series without labels, so sums stay
/// correct. The largest family, API requests by verb, resource and code, normally has fewer than 1,000.
pub const MAX_SERIES: usize = 4096;

/// Bucket bounds in seconds. They include the thresholds of Kubernetes' latency SLOs: 1, 5 and 30 s.
pub const LATENCY_BOUNDS: &[f64] = &[
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
];

struct Series<T>(Mutex<BTreeMap<Labels, T>>);

impl<T: Default> Series<T> {
    const fn new() -> Self {
        Series(Mutex::new(BTreeMap::new()))
    }

    fn update(&self, labels: &Labels, change: impl FnOnce(&mut T)) {
        let mut all = lock(&self.0);
        if let Some(value) = all.get_mut(labels) {
            return change(value);
        }
        let labels = if all.len() < MAX_SERIES {
            labels.clone()
        } else {
            Labels::new()
        };
        change(all.entry(labels).or_default());
    }
}

/// A family of counters or gauges.
pub struct Metric {
    name: &'static str,
    help: &'static str,
    metric_type: MetricType,
    series: Series<i64>,
}

impl Metric {
    pub const fn counter(name: &'static str, help: &'static str) -> Metric {
        Metric {
            name,
            help,
            metric_type: MetricType::Counter,
            series: Series::new(),
        }
    }

    pub const fn gauge(name: &'static str, help: &'static str) -> Metric {
        Metric {
            name,
            help,
            metric_type: MetricType::Gauge,
            series: Series::new(),
        }
    }

    /// Adds to a series. Adding 0 creates the series, so that a query sees its first increase.
    pub fn add(&self, labels: &Labels, amount: i64) {
        self.series
            .update(labels, |value| *value = value.saturating_add(amount));
    }

    /// Removes all series.
    pub fn clear(&self) {
        lock(&self.series.0).clear();
    }

    pub fn encode(&self, encoder: &mut Encoder<'_>) {
        let series = lock(&self.series.0).clone();
        let mut family = encoder.family(self.name, self.metric_type, self.help);
        series
            .iter()
            .for_each(|(labels, value)| family.sample(labels, value));
    }
}

/// Maximum number of bucket bounds in a [`Histogram`]. Every series has space for this many, so it is no larger than
/// the longest list in use.
const MAX_BOUNDS: usize = 16;

/// A family of histograms.
pub struct Histogram {
    name: &'static str,
    help: &'static str,
    bounds: &'static [f64],
    series: Series<Buckets<MAX_BOUNDS>>,
}

impl Histogram {
    /// `bounds` are the buckets' inclusive upper bounds, in ascending order.
    pub const fn new(name: &'static str, help: &'static str, bounds: &'static [f64]) -> Histogram {
        assert!(bounds.len() <= MAX_BOUNDS, "too many bucket bounds");
        Histogram {
            name,
            help,
            bounds,
            series: Series::new(),
        }
    }

    /// Returns a family with [`LATENCY_BOUNDS`].
    pub const fn latency(name: &'static str, help: &'static str) -> Histogram {
        Histogram::new(name, help, LATENCY_BOUNDS)
    }

    pub fn observe(&self, labels: &Labels, value: f64) {
        self.series
            .update(labels, |buckets| buckets.observe(self.bounds, value));
    }

    pub fn encode(&self, encoder: &mut Encoder<'_>) {
        // Formatting is much slower than copying, and must not block the threads that record values.
        let series = lock(&self.series.0).clone();
        let mut family = encoder.family(self.name, MetricType::Histogram, self.help);
        for (labels, buckets) in series {
            family.histogram(
                &labels,
                buckets.by_bound(self.bounds),
                buckets.sum(),
                buckets.count(),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        let histogram = Histogram::new("h", "", &[1.0]);
        let mut text = String::new();
        for value in [1.0, 2.0] {
            histogram.observe(&Labels::new(), value);
        }
        histogram.encode(&mut Encoder::new(&mut text));
        assert!(
            text.ends_with("h_bucket{le=\"1\"} 1\nh_bucket{le=\"+Inf\"} 2\nh_sum 3\nh_count 2\n"),
            "{text}"
        );
    }

    #[test]
    fn series_beyond_the_limit_are_merged() {
        let counter = Metric::counter("c", "");
        let mut text = String::new();
        for index in 0..MAX_SERIES + 3 {
            counter.add(&Labels::of("index", &index.to_string()), 1);
        }
        counter.encode(&mut Encoder::new(&mut text));
        assert!(text.contains("\nc 3\n"));
        assert_eq!(text.lines().count(), MAX_SERIES + 2);
    }
}
