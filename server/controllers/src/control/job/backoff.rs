//! Exponential backoff for a Job's failed pods. The delay before a failed pod is replaced is 10 seconds at first, and
//! doubles with each failure.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use trireme_backoff::exponential;

use crate::pod::{Pod, finished_at, phase_of};
use crate::stored_time::remaining_wait;

const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// Pod annotation that records how many earlier failures of the pod's completion index count against
/// `backoffLimitPerIndex`. Failures that the pod failure policy ignored are recorded separately, in
/// `IGNORED_FAILURE_COUNT_ANNOTATION`.
pub(super) const FAILURE_COUNT_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";
pub(super) const IGNORED_FAILURE_COUNT_ANNOTATION: &str =
    "batch.kubernetes.io/job-index-ignored-failure-count";

fn number(pod: &Pod, annotation: &str) -> i32 {
    pod.annotation(annotation)
        .and_then(|count| count.parse().ok())
        .map_or(0, |count: i32| count.max(0))
}

pub(super) fn failures(pod: &Pod) -> i32 {
    number(pod, FAILURE_COUNT_ANNOTATION)
}

pub(super) fn ignored(pod: &Pod) -> i32 {
    number(pod, IGNORED_FAILURE_COUNT_ANNOTATION)
}

/// Returns a sort key for the failed pods of one completion index. The most recently failed pod has the greatest key.
pub(super) fn order(pod: &Pod) -> (i32, Option<Timestamp>) {
    (failures(pod) + ignored(pod), finished_at(pod))
}

/// Returns how much longer a Job must wait before it replaces a failed pod, or `None` if it need not wait. `count` is
/// the number of consecutive failures, and `last` is the time of the latest one.
pub(super) fn remaining(
    count: i32,
    last: Option<Timestamp>,
    now: Timestamp,
) -> Option<SignedDuration> {
    let last = last.filter(|_| count > 0)?;
    let doublings = u32::try_from(count - 1).unwrap_or(0);
    let backoff = exponential(INITIAL_BACKOFF, MAX_BACKOFF, doublings);
    remaining_wait(last, SignedDuration::try_from(backoff).ok()?, now)
}

/// Returns the remaining backoff for a Job as a whole. Only failures since the last success count.
pub(super) fn remaining_for_job(pods: &[&Arc<Pod>], now: Timestamp) -> Option<SignedDuration> {
    let of_phase = |phase: &'static str| {
        let pods = pods.iter().filter(move |pod| phase_of(pod) == phase);
        pods.filter_map(|pod| finished_at(pod))
    };
    let success = of_phase("Succeeded").max();
    let since: Vec<Timestamp> = of_phase("Failed")
        .filter(|at| Some(*at) > success)
        .collect();
    let count = i32::try_from(since.len()).unwrap_or(i32::MAX);
    remaining(count, since.into_iter().max(), now)
}
