//! Conversions of timestamps to whole seconds.

use jiff::{RoundMode, Timestamp, TimestampRound, Unit};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// Truncates a timestamp to whole seconds, the precision of the API.
pub(crate) fn api_time(at: Timestamp) -> Time {
    let truncated = at.round(
        TimestampRound::new()
            .smallest(Unit::Second)
            .mode(RoundMode::Floor),
    );
    Time(truncated.unwrap_or(at))
}

/// Returns the whole seconds from one time to a later one.
pub(crate) fn seconds_between(from: Timestamp, to: Timestamp) -> u64 {
    u64::try_from(to.duration_since(from).as_secs()).unwrap_or(0)
}
