//! Evaluates expectations on a timeline.

use serde::Serialize;

use crate::expectation::Measure;
use crate::timeline::{requests_to, total_requests};
use crate::{Expectation, Millis, Percent, Requests, Second};

/// A guard's success rate or latency must hold in every window of this many seconds.
const GUARD_WINDOW_S: usize = 10;
/// An outage ends after this many consecutive seconds that reach the threshold.
const RECOVERED_AFTER_S: usize = 5;

/// The result of one expectation in one run.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    /// True if the expectation held.
    pub passed: bool,
    /// The measured percentage, time in milliseconds or number of pods or findings. `None` if there was no data.
    pub value: Option<f64>,
    /// The measurement as the report prints it.
    pub observed: String,
}

impl Verdict {
    pub(crate) fn no_data() -> Verdict {
        Verdict {
            passed: false,
            value: None,
            observed: "no data".into(),
        }
    }
}

/// The outages of a Service in one run.
pub(crate) struct Outages {
    /// The length of the longest outage, or zero if there was none.
    pub(crate) longest: Millis,
    /// True if the last second is part of an outage.
    pub(crate) is_ongoing: bool,
}

impl Outages {
    pub(crate) fn of(seconds: &[Second], service: &str) -> Outages {
        let is_failing = |second: &Second| {
            let requests = second.requests.get(service);
            requests.is_some_and(Requests::is_outage)
        };
        let failing: Vec<usize> = (0..seconds.len())
            .filter(|&index| is_failing(&seconds[index]))
            .collect();

        let longest_s = failing
            .chunk_by(|previous, next| next - previous <= RECOVERED_AFTER_S)
            .map(|outage| outage[outage.len() - 1] - outage[0] + 1)
            .max()
            .unwrap_or(0);
        Outages {
            longest: Millis::from_secs(longest_s as u64),
            is_ongoing: seconds.last().is_some_and(is_failing),
        }
    }
}

/// Formats a percentage with at most two decimals. Rounds down, so that a run with failures never shows 100%.
pub(crate) fn format_percent(percent: f64) -> String {
    format!("{}%", (percent * 100.0 + 1e-9).floor() / 100.0)
}

impl Expectation {
    /// Returns true if the expectation is a guard, and has failed in the latest `seconds` of an unfinished run.
    pub fn trips(&self, seconds: &[Second]) -> bool {
        let seconds = self.applicable_seconds(seconds);
        let fails_in_last = |window_s: usize| {
            let window = seconds.rchunks_exact(window_s).next();
            window.is_some_and(|window| !self.evaluate(window).passed)
        };
        match self.measure() {
            _ if !self.guard => false,
            Measure::SuccessRate { .. } | Measure::LatencyP99 { .. } => {
                fails_in_last(GUARD_WINDOW_S)
            }
            Measure::ReadyReplicas { .. } => fails_in_last(1),
            // An ongoing outage can still end in time.
            Measure::Recovery { max } => Outages::of(seconds, self.subject()).longest > max,
        }
    }

    /// Returns true if `verdict` is a worse result than `other`.
    pub(crate) fn is_worse(&self, verdict: &Verdict, other: &Verdict) -> bool {
        let score = |verdict: &Verdict| match self.measure() {
            _ if self.check.is_some() => verdict.value.map(|findings| -findings),
            Measure::SuccessRate { .. } | Measure::ReadyReplicas { .. } => verdict.value,
            Measure::LatencyP99 { .. } | Measure::Recovery { .. } => {
                verdict.value.map(|time| -time)
            }
        };
        (verdict.passed, score(verdict)) < (other.passed, score(other))
    }

    /// Returns the verdict of a measure on a finished run.
    pub(crate) fn verdict(&self, seconds: &[Second]) -> Verdict {
        self.evaluate(self.applicable_seconds(seconds))
    }

    /// Skips the seconds before `from`.
    fn applicable_seconds<'a>(&self, seconds: &'a [Second]) -> &'a [Second] {
        let first = self.from.duration().as_secs() as usize;
        seconds.get(first..).unwrap_or_default()
    }

    fn evaluate(&self, seconds: &[Second]) -> Verdict {
        let verdict = match self.measure() {
            Measure::SuccessRate { min } => self.evaluate_success_rate(seconds, min),
            Measure::LatencyP99 { max } => self.evaluate_latency(seconds, max),
            Measure::Recovery { max } => self.evaluate_recovery(seconds, max),
            Measure::ReadyReplicas { min } => self.evaluate_ready_replicas(seconds, min),
        };
        verdict.unwrap_or_else(Verdict::no_data)
    }

    /// Returns the requests of each window in which the expectation must hold. Only a guard has more than one.
    fn windows(&self, seconds: &[Second]) -> impl Iterator<Item = Requests> {
        let window_s = if self.guard {
            GUARD_WINDOW_S.min(seconds.len())
        } else {
            seconds.len()
        };
        seconds
            .windows(window_s.max(1))
            .map(|window| total_requests(window, self.subject()))
    }

    fn evaluate_success_rate(&self, seconds: &[Second], min: Percent) -> Option<Verdict> {
        let worst = self
            .windows(seconds)
            .filter_map(|requests| requests.success_percent())
            .reduce(f64::min)?;
        Some(Verdict {
            passed: worst >= min.0,
            value: Some(worst),
            observed: format_percent(worst),
        })
    }

    fn evaluate_latency(&self, seconds: &[Second], max: Millis) -> Option<Verdict> {
        let worst = self
            .windows(seconds)
            .filter_map(|requests| requests.latency_p99())
            .max()?;
        Some(Verdict {
            passed: worst <= max,
            value: Some(worst.0 as f64),
            observed: worst.to_string(),
        })
    }

    fn evaluate_recovery(&self, seconds: &[Second], max: Millis) -> Option<Verdict> {
        let service = self.subject();
        if requests_to(seconds, service).count() == 0 {
            return None;
        }

        let outages = Outages::of(seconds, service);
        let observed = if outages.is_ongoing {
            "did not recover".into()
        } else {
            outages.longest.to_string()
        };
        Some(Verdict {
            passed: !outages.is_ongoing && outages.longest <= max,
            value: Some(outages.longest.0 as f64),
            observed,
        })
    }

    fn evaluate_ready_replicas(&self, seconds: &[Second], min: u64) -> Option<Verdict> {
        let fewest = seconds
            .iter()
            .map(|second| second.ready.get(self.subject()).copied().unwrap_or(0))
            .min()?;
        Some(Verdict {
            passed: fewest >= min,
            value: Some(fewest as f64),
            observed: format!("{fewest} ready"),
        })
    }
}
