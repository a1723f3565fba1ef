//! Request counts with a latency histogram.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Millis;

/// The key in [`Requests::statuses`] of the requests that got no response.
const NO_RESPONSE: u16 = 0;
/// A second with a lower success rate is part of an outage.
const OUTAGE_THRESHOLD_PERCENT: f64 = 95.0;
/// The number of significant digits of a latency bucket.
const LATENCY_DIGITS: u32 = 3;

/// The results of the requests to one Service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Requests {
    /// The number of requests with a 2xx or 3xx response.
    pub succeeded: u64,
    /// The number of all other requests.
    pub failed: u64,
    /// The number of failed requests by HTTP status. Status 0 counts those that got no response.
    pub statuses: BTreeMap<u16, u64>,
    /// The number of requests by latency, which is rounded up to three significant digits.
    pub latency_ms: BTreeMap<u64, u64>,
}

impl Requests {
    /// Records a request. `status` is `None` if there was no response.
    pub fn record(&mut self, status: Option<u16>, latency: Duration) {
        if matches!(status, Some(200..400)) {
            self.succeeded += 1;
        } else {
            self.failed += 1;
            *self
                .statuses
                .entry(status.unwrap_or(NO_RESPONSE))
                .or_default() += 1;
        }
        *self
            .latency_ms
            .entry(latency_bucket_ms(latency))
            .or_default() += 1;
    }

    /// Returns true if so many requests of one second failed that it is part of an outage.
    pub fn is_outage(&self) -> bool {
        self.success_percent()
            .is_some_and(|percent| percent < OUTAGE_THRESHOLD_PERCENT)
    }

    /// Adds the counts and latencies of other requests, but not their statuses.
    pub(crate) fn merge(&mut self, other: &Requests) {
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        for (bucket_ms, count) in &other.latency_ms {
            *self.latency_ms.entry(*bucket_ms).or_default() += count;
        }
    }

    /// Returns `None` if there were no requests.
    pub(crate) fn success_percent(&self) -> Option<f64> {
        let total = self.total();
        (total > 0).then(|| 100.0 * self.succeeded as f64 / total as f64)
    }

    /// Returns `None` if there were no requests.
    pub(crate) fn latency_p99(&self) -> Option<Millis> {
        let mut at_least_as_slow = 0;
        for (bucket_ms, count) in self.latency_ms.iter().rev() {
            at_least_as_slow += count;
            if at_least_as_slow * 100 > self.total() {
                return Some(Millis(*bucket_ms));
            }
        }
        None
    }

    fn total(&self) -> u64 {
        self.succeeded + self.failed
    }
}

fn latency_bucket_ms(latency: Duration) -> u64 {
    let millis = (latency.as_micros() as u64).div_ceil(1000).max(1);
    let digits = millis.ilog10() + 1;
    millis.next_multiple_of(10_u64.pow(digits.saturating_sub(LATENCY_DIGITS)))
}
