//! An encoder for the Prometheus text exposition format, version 0.0.4.
//!
//! The API server, the node agent and the proxy each keep their own counters, and use this crate to respond to a
//! scrape.
//!
//! Inputs: the name, type and help text of each metric family, then its samples. Output: text appended to a `String`.
//!
//! Invariants: label values and help texts are escaped, so no value can add a label or a line. Histogram buckets are
//! written cumulatively and end with `+Inf`. Families, samples and labels appear in the order in which the caller
//! supplies them.
//!
//! [`Metric`] and [`Histogram`] store the values of one family, for callers that have no counters of their own.
//!
//! Non-goals: a registry; validating metric and label names; OpenMetrics and protobuf.

#![forbid(unsafe_code)]

// Writing to a `String` cannot fail, so this file ignores the results of `write!`.
mod buckets;
mod instrument;
pub mod process;

use std::fmt::{Display, Write as _};

pub use buckets::Buckets;
pub use instrument::{Histogram, LATENCY_BOUNDS, MAX_SERIES, Metric};

/// The type of a metric family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricType {
    Counter,
    Gauge,
    Histogram,
}

impl MetricType {
    fn name(self) -> &'static str {
        match self {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
        }
    }
}

/// The encoded labels of one series. Label sets compare and sort by their encoded text.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels(String);

impl Labels {
    /// Returns an empty label set.
    pub fn new() -> Labels {
        Labels::default()
    }

    /// Returns a label set with one label.
    pub fn of(name: &str, value: &str) -> Labels {
        Labels::new().with(name, value)
    }

    /// Appends a label.
    pub fn push(&mut self, name: &str, value: &str) {
        if !self.0.is_empty() {
            self.0.push(',');
        }
        self.0.push_str(name);
        self.0.push_str("=\"");
        for character in value.chars() {
            match character {
                '\\' => self.0.push_str("\\\\"),
                '"' => self.0.push_str("\\\""),
                '\n' => self.0.push_str("\\n"),
                other => self.0.push(other),
            }
        }
        self.0.push('"');
    }

    /// Returns this label set with one more label appended.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> Labels {
        self.push(name, value);
        self
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Labels {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> Labels {
        pairs
            .into_iter()
            .fold(Labels::new(), |labels, (name, value)| {
                labels.with(name, value)
            })
    }
}

/// Appends metric families to a string.
pub struct Encoder<'a> {
    out: &'a mut String,
    timestamp_ms: Option<i64>,
    empty_braces: bool,
}

impl<'a> Encoder<'a> {
    /// Returns an encoder that appends to `out`.
    pub fn new(out: &'a mut String) -> Encoder<'a> {
        Encoder {
            out,
            timestamp_ms: None,
            empty_braces: false,
        }
    }

    /// Adds a timestamp, in milliseconds since the Unix epoch, to every sample, as the kubelet does.
    #[must_use]
    pub fn with_timestamp(mut self, unix_ms: i64) -> Encoder<'a> {
        self.timestamp_ms = Some(unix_ms);
        self
    }

    /// Makes the encoder write a series that has no labels as `name{}`, which is Envoy's format. By default it is
    /// written as `name`.
    #[must_use]
    pub fn with_empty_braces(mut self) -> Encoder<'a> {
        self.empty_braces = true;
        self
    }

    /// Starts a metric family. An empty `help` omits the `HELP` line.
    pub fn family<'f>(
        &'f mut self,
        name: &'f str,
        metric_type: MetricType,
        help: &str,
    ) -> Family<'f> {
        if !help.is_empty() {
            let help = help.replace('\\', "\\\\").replace('\n', "\\n");
            let _ = writeln!(self.out, "# HELP {name} {help}");
        }
        let _ = writeln!(self.out, "# TYPE {name} {}", metric_type.name());
        Family {
            name,
            out: self.out,
            timestamp_ms: self.timestamp_ms,
            empty_braces: self.empty_braces,
        }
    }
}

/// Writes the series of one metric family. A `Family` mutably borrows the [`Encoder`], so the lines of different
/// families cannot be interleaved.
pub struct Family<'a> {
    name: &'a str,
    out: &'a mut String,
    timestamp_ms: Option<i64>,
    empty_braces: bool,
}

impl Family<'_> {
    /// Writes one series of a counter or gauge. `value` is an integer or a finite floating-point number.
    pub fn sample(&mut self, labels: &Labels, value: impl Display) {
        self.line("", labels, None, &value);
    }

    /// Writes one series of a histogram.
    ///
    /// `buckets` yields one `(bound, observations)` pair for each finite upper bound, in ascending order.
    /// `observations` is not cumulative: it counts only the values above the previous bound, up to and including
    /// `bound`. `count` is the total number of observations, including those above the last bound.
    pub fn histogram(
        &mut self,
        labels: &Labels,
        buckets: impl IntoIterator<Item = (f64, u64)>,
        sum: f64,
        count: u64,
    ) {
        let mut cumulative = 0;
        for (bound, observations) in buckets {
            cumulative += observations;
            self.line("_bucket", labels, Some(&bound), &cumulative);
        }
        self.line("_bucket", labels, Some(&"+Inf"), &count);
        self.line("_sum", labels, None, &sum);
        self.line("_count", labels, None, &count);
    }

    fn line(
        &mut self,
        suffix: &str,
        labels: &Labels,
        bound: Option<&dyn Display>,
        value: &dyn Display,
    ) {
        let name = self.name;
        let Labels(labels) = labels;
        let comma = if labels.is_empty() { "" } else { "," };
        let _ = match bound {
            Some(bound) => write!(self.out, "{name}{suffix}{{{labels}{comma}le=\"{bound}\"}}"),
            None if labels.is_empty() && !self.empty_braces => write!(self.out, "{name}{suffix}"),
            None => write!(self.out, "{name}{suffix}{{{labels}}}"),
        };
        let _ = match self.timestamp_ms {
            Some(timestamp) => writeln!(self.out, " {value} {timestamp}"),
            None => writeln!(self.out, " {value}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::MetricType::{Counter, Gauge, Histogram};
    use super::*;

    fn assert_lines(out: &str, expected: &[&str]) {
        assert_eq!(out, expected.join("\n") + "\n");
    }

    #[test]
    fn writes_families_and_labels_in_the_given_order() {
        let mut out = String::new();
        let mut encoder = Encoder::new(&mut out);
        let labels = Labels::from_iter([("verb", "get"), ("code", "200")]);
        encoder
            .family("requests_total", Counter, "Requests.")
            .sample(&labels, u64::MAX);
        encoder
            .family("load", Gauge, "")
            .sample(&Labels::new(), 1.5);
        assert_lines(
            &out,
            &[
                "# HELP requests_total Requests.",
                "# TYPE requests_total counter",
                r#"requests_total{verb="get",code="200"} 18446744073709551615"#,
                "# TYPE load gauge",
                "load 1.5",
            ],
        );
    }

    #[test]
    fn escapes_label_values_and_help() {
        let mut out = String::new();
        let raw = "a\\b\"c\né";
        Encoder::new(&mut out)
            .family("m", Gauge, raw)
            .sample(&Labels::new().with("l", raw), 1);
        assert_lines(
            &out,
            &[
                r#"# HELP m a\\b"c\né"#,
                "# TYPE m gauge",
                r#"m{l="a\\b\"c\né"} 1"#,
            ],
        );
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let mut out = String::new();
        let mut encoder = Encoder::new(&mut out);
        let mut family = encoder.family("h", Histogram, "");
        family.histogram(&Labels::new().with("l", "v"), [(0.5, 1), (1e3, 2)], 7.25, 4);
        family.histogram(&Labels::new(), [], 0.0, 0);
        assert_lines(
            &out,
            &[
                "# TYPE h histogram",
                r#"h_bucket{l="v",le="0.5"} 1"#,
                r#"h_bucket{l="v",le="1000"} 3"#,
                r#"h_bucket{l="v",le="+Inf"} 4"#,
                r#"h_sum{l="v"} 7.25"#,
                r#"h_count{l="v"} 4"#,
                r#"h_bucket{le="+Inf"} 0"#,
                "h_sum 0",
                "h_count 0",
            ],
        );
    }

    #[test]
    fn writes_timestamps_and_empty_braces_on_request() {
        let mut out = String::new();
        let mut encoder = Encoder::new(&mut out)
            .with_timestamp(1000)
            .with_empty_braces();
        encoder.family("m", Gauge, "").sample(&Labels::new(), 2);
        assert_lines(&out, &["# TYPE m gauge", "m{} 2 1000"]);
    }
}
