//! The size of the symptom that a finding explains. A baseline accepts a finding only up to its recorded sizes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::FaultType;

/// A size may exceed the accepted one by this share, because unrelated changes move pods and requests.
const TOLERANCE_PERCENT: u64 = 25;
/// Short symptoms vary by more than that share. This covers one period of a default probe.
const TOLERANCE: u64 = 10;

/// One measurement of a failure.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Size {
    /// The ID of the Service or workload, the URL of the entry point, or a reference.
    pub subject: String,
    /// The type of the fault, if each fault had its own copy of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<FaultType>,
    /// The measured quantity.
    pub metric: Metric,
    /// The amount. A larger one is worse.
    pub value: u64,
}

/// The quantity of a [`Size`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Metric {
    /// The fields of one object that have the same wrong reference, if there are several.
    Occurrences,
    /// The ready pods that a workload lacked at the worst time.
    MissingPods,
    /// The seconds in which a workload lacked ready pods.
    UnreadySeconds,
    /// The 99th percentile of the latency, in milliseconds.
    LatencyMs,
    /// The number of failed requests.
    FailedRequests,
    /// The seconds in which a request failed.
    FailingSeconds,
    /// Present if an outage does not end by itself.
    PermanentOutage,
}

impl Size {
    fn measures_same(&self, other: &Size) -> bool {
        self.subject == other.subject && self.fault == other.fault && self.metric == other.metric
    }

    /// Returns true if this size, as an entry of a baseline, accepts the `measured` one.
    pub(crate) fn accepts(&self, measured: &Size) -> bool {
        let tolerance = match self.metric {
            Metric::Occurrences | Metric::MissingPods | Metric::PermanentOutage => 0,
            _ => self.value.saturating_mul(TOLERANCE_PERCENT) / 100 + TOLERANCE,
        };
        self.measures_same(measured) && measured.value <= self.value.saturating_add(tolerance)
    }

    /// Adds the size to `sizes`, which keeps the largest value of each measurement.
    pub(crate) fn merge_into(self, sizes: &mut Vec<Size>) {
        match sizes.iter_mut().find(|known| known.measures_same(&self)) {
            Some(known) => known.value = known.value.max(self.value),
            None => sizes.push(self),
        }
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size { subject, value, .. } = self;
        match self.metric {
            Metric::Occurrences => write!(f, "{value} fields refer to {subject}"),
            Metric::MissingPods => write!(f, "{subject} lacked {value} ready pod(s)"),
            Metric::UnreadySeconds => write!(f, "{subject} lacked ready pods for {value}s"),
            Metric::LatencyMs => write!(f, "{subject} had a p99 latency of {value}ms"),
            Metric::FailedRequests => write!(f, "{value} requests to {subject} failed"),
            Metric::FailingSeconds => write!(f, "requests to {subject} failed for {value}s"),
            Metric::PermanentOutage => write!(f, "{subject} did not recover by itself"),
        }
    }
}
