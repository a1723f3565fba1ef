//! Evaluates expectations on a timeline.

use std::fmt;

use serde::Serialize;

use crate::timeline::Requests;
use crate::{Expectation, Millis, Scenario, Second, Timeline};

/// A guard's success rate or latency must hold in every window of this many seconds.
const GUARD_WINDOW_S: usize = 10;
/// An outage consists of seconds with a lower success rate, and ends after `CALM_S` better seconds.
const OUTAGE_BELOW_PERCENT: f64 = 95.0;
const CALM_S: usize = 5;

#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    pub passed: bool,
    /// A percentage, a time in milliseconds or a number of pods. `None` if there were no requests.
    pub value: Option<f64>,
    pub observed: String,
}

/// Returns the length of a Service's longest outage, and whether an outage lasts until the end.
pub(crate) fn longest_outage(seconds: &[Second], service: &str) -> (Millis, bool) {
    let rate = |second: &Second| second.requests.get(service)?.success_percent();
    let bad: Vec<_> = (0..seconds.len())
        .filter(|it| rate(&seconds[*it]).is_some_and(|it| it < OUTAGE_BELOW_PERCENT))
        .collect();
    let lengths = bad
        .chunk_by(|one, next| next - one <= CALM_S)
        .map(|it| it[it.len() - 1] - it[0] + 1);
    (
        Millis(1000 * lengths.max().unwrap_or(0) as u64),
        bad.last().is_some_and(|it| it + 1 == seconds.len()),
    )
}

/// Rounds down, so that a failure never looks like 100%.
pub(crate) fn format_percent(percent: f64) -> String {
    format!("{}%", (percent * 100.0 + 1e-9).floor() / 100.0)
}

impl Expectation {
    /// Returns true if a guard has failed in a run that is still going on.
    pub fn trips(&self, seconds: &[Second]) -> bool {
        let needed_s = if self.success_rate.is_some() || self.latency_p99.is_some() {
            GUARD_WINDOW_S
        } else {
            1
        };
        let seconds = self.scope(seconds);
        let recent = if self.recovery.is_some() {
            seconds
        } else {
            &seconds[seconds.len().saturating_sub(needed_s)..]
        };
        self.guard && seconds.len() >= needed_s && !self.evaluate(recent, false).passed
    }

    fn scope<'a>(&self, seconds: &'a [Second]) -> &'a [Second] {
        seconds
            .get((self.from.0 / 1000) as usize..)
            .unwrap_or_default()
    }

    fn evaluate(&self, seconds: &[Second], is_final: bool) -> Verdict {
        let subject = self
            .service
            .as_ref()
            .or(self.workload.as_ref())
            .map_or("", String::as_str);
        let window_s = if self.guard {
            GUARD_WINDOW_S.min(seconds.len())
        } else {
            seconds.len()
        };

        let windows = || {
            seconds
                .windows(window_s.max(1))
                .map(|it| Requests::sum(it, subject))
        };
        let measured = if let Some(least) = self.success_rate {
            let worst = windows()
                .filter_map(|it| it.success_percent())
                .reduce(f64::min);
            worst.map(|it| (it, it >= least.0, format_percent(it)))
        } else if let Some(most) = self.latency_p99 {
            let worst = windows().filter_map(|it| it.p99_ms()).reduce(f64::max);
            worst.map(|it| (it, it <= most.0 as f64, Millis(it as u64).to_string()))
        } else if let Some(most) = self.recovery {
            let has_requests =
                !is_final || seconds.iter().any(|it| it.requests.contains_key(subject));
            has_requests.then(|| match longest_outage(seconds, subject) {
                (length, true) if is_final => (length.0 as f64, false, "did not recover".into()),
                (length, _) => (length.0 as f64, length <= most, length.to_string()),
            })
        } else {
            let fewest = seconds
                .iter()
                .map(|it| it.ready.get(subject).copied().unwrap_or(0))
                .min();
            fewest.map(|it| {
                (
                    it as f64,
                    Some(it) >= self.ready_replicas,
                    format!("{it} ready"),
                )
            })
        };
        match measured {
            Some((value, passed, observed)) => Verdict {
                passed,
                value: Some(value),
                observed,
            },
            None => Verdict {
                passed: false,
                value: None,
                observed: "no data".into(),
            },
        }
    }

    /// Returns true if `one` is a worse result than `other`.
    pub(crate) fn is_worse(&self, one: &Verdict, other: &Verdict) -> bool {
        let sign = if self.latency_p99.is_some() || self.recovery.is_some() {
            -1.0
        } else {
            1.0
        };
        (one.passed, one.value.map(|it| it * sign))
            < (other.passed, other.value.map(|it| it * sign))
    }
}

impl Scenario {
    pub fn verdicts(&self, timeline: &Timeline) -> Vec<Verdict> {
        self.expectations
            .iter()
            .map(|it| it.evaluate(it.scope(&timeline.seconds), true))
            .collect()
    }
}

impl fmt::Display for Expectation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}{} ",
            if self.guard { "guard: " } else { "" },
            self.service
                .as_ref()
                .or(self.workload.as_ref())
                .map_or("", String::as_str)
        )?;
        match (
            self.success_rate,
            self.latency_p99,
            self.recovery,
            self.ready_replicas.unwrap_or(0),
        ) {
            (Some(rate), ..) => write!(f, "succeeds for {rate} of requests"),
            (_, Some(latency), ..) => write!(f, "has a p99 latency of at most {latency}"),
            (.., Some(time), _) => write!(f, "recovers within {time}"),
            (.., count) => write!(
                f,
                "has at least {count} ready {}",
                if count == 1 { "replica" } else { "replicas" }
            ),
        }?;

        if self.from.0 > 0 {
            write!(f, " from {}", self.from)
        } else {
            Ok(())
        }
    }
}
