//! Benchmark results and their limits, printed as a table or JSON.

use std::time::Duration;

use serde_json::{Value, json};

/// A measured value with an optional limit.
pub struct Metric {
    label: String,
    value: f64,
    unit: &'static str,
    digits: usize,
    /// Upper limit for the value.
    limit: Option<f64>,
}

impl Metric {
    fn new(label: impl Into<String>, value: f64, unit: &'static str, digits: usize) -> Metric {
        Metric {
            label: label.into(),
            value,
            unit,
            digits,
            limit: None,
        }
    }

    pub fn time(label: impl Into<String>, time: Duration) -> Metric {
        Metric::new(label, time.as_secs_f64() * 1e3, "ms", 1)
    }

    /// Creates a time metric with microsecond precision.
    pub fn precise_time(label: impl Into<String>, time: Duration) -> Metric {
        Metric {
            digits: 3,
            ..Metric::time(label, time)
        }
    }

    #[allow(clippy::cast_precision_loss)]
    pub fn memory(label: impl Into<String>, bytes: u64) -> Metric {
        Metric::new(label, bytes as f64 / 1e6, "MB", 1)
    }

    pub fn count(label: impl Into<String>, count: u32) -> Metric {
        Metric::new(label, f64::from(count), "", 0)
    }

    /// Creates a metric for the ratio of `first` to `second`.
    pub fn ratio(label: impl Into<String>, first: Duration, second: Duration) -> Metric {
        Metric::new(label, first.as_secs_f64() / second.as_secs_f64(), "", 2)
    }

    /// Sets the upper limit, in the metric's unit.
    pub fn at_most(mut self, limit: f64) -> Metric {
        self.limit = Some(limit);
        self
    }

    fn is_within_limit(&self) -> Option<bool> {
        self.limit.map(|limit| self.value <= limit)
    }
}

pub fn print(metrics: &[Metric], as_json: bool) {
    if as_json {
        println!("{:#}", values(metrics));
        return;
    }
    for metric in metrics {
        let verdict = match (metric.limit, metric.is_within_limit()) {
            (Some(limit), Some(true)) => format!("limit {limit}: ok"),
            (Some(limit), _) => format!("limit {limit}: EXCEEDED"),
            _ => String::new(),
        };
        let line = format!(
            "{:<62} {:>9.*} {:<2}  {verdict}",
            metric.label, metric.digits, metric.value, metric.unit
        );
        println!("{}", line.trim_end());
    }
}

fn values(metrics: &[Metric]) -> Value {
    let value = |metric: &Metric| {
        json!({
            "what": metric.label,
            "value": metric.value,
            "unit": metric.unit,
            "limit": metric.limit,
            "holds": metric.is_within_limit(),
        })
    };
    metrics.iter().map(value).collect()
}
