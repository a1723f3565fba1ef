//! Backoff for container restarts, image pulls and other retries, with the kubelet's rules and values.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

/// Initial backoff in seconds for container restarts and image pulls.
pub const INITIAL_S: u32 = 10;
/// Maximum backoff in seconds: the kubelet's `MaxContainerBackOff`.
pub const MAX_S: u32 = 300;
/// The backoff resets after a container has run for this many seconds, twice the maximum backoff.
pub const RESET_S: i64 = 600;
/// How long the status shows `ErrImagePull` before the reason becomes `ImagePullBackOff`. This is about as long as one
/// kubelet sync takes, and long enough for the error to appear in `kubectl get pods -w`.
pub const PULL_ERROR_SHOWN_S: i64 = 2;
/// Initial backoff for retrying volume setup, sandbox creation or an invalid container configuration. The backoff
/// doubles after each failure.
pub const RETRY_INITIAL_MS: i64 = 500;
/// Maximum backoff for retrying volume setup, sandbox creation or an invalid container configuration. If the failure is
/// fixed by a change that the agent watches, such as a change to a ConfigMap or Secret, the agent retries immediately.
/// The backoff matters only for other causes of failure.
pub const RETRY_MAX_MS: i64 = 20_000;

/// Adds seconds to a timestamp, saturating on overflow.
pub fn after_s(at: Timestamp, seconds: i64) -> Timestamp {
    at.checked_add(SignedDuration::from_secs(seconds))
        .unwrap_or(Timestamp::MAX)
}

/// Adds milliseconds to a timestamp, saturating on overflow.
pub fn after_ms(at: Timestamp, milliseconds: i64) -> Timestamp {
    at.checked_add(SignedDuration::from_millis(milliseconds))
        .unwrap_or(Timestamp::MAX)
}

/// A container's restart backoff state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackOff {
    /// Minimum number of seconds between the last exit and the next start.
    pub delay_s: u32,
    /// Time of the exit that preceded the last restart.
    pub updated: Timestamp,
}

impl BackOff {
    /// Returns the time at which a container that exited at `finished` may restart, or `None` if it may restart
    /// immediately.
    pub fn until(state: Option<&BackOff>, finished: Timestamp) -> Option<Timestamp> {
        let state = state?;
        if finished.duration_since(state.updated).as_secs() > RESET_S {
            return None;
        }
        Some(after_s(finished, i64::from(state.delay_s)))
    }

    /// Returns the backoff state to store after restarting a container that exited at `finished`. The delay doubles up
    /// to `MAX_S`, or starts again at `INITIAL_S` if the previous exit was more than `RESET_S` earlier.
    pub fn next(state: Option<&BackOff>, finished: Timestamp) -> BackOff {
        let delay_s = match state {
            Some(state) if finished.duration_since(state.updated).as_secs() <= RESET_S => {
                state.delay_s.saturating_mul(2).min(MAX_S)
            }
            _ => INITIAL_S,
        };
        BackOff {
            delay_s,
            updated: finished,
        }
    }
}

/// Returns the backoff in seconds after `failures` consecutive failed pulls.
pub fn pull_delay_s(failures: u32) -> i64 {
    let doublings = failures.saturating_sub(1).min(5);
    i64::from(INITIAL_S.saturating_mul(1 << doublings).min(MAX_S))
}

/// Returns the backoff in milliseconds after `failures` consecutive failures of volume setup, sandbox creation or
/// container configuration.
pub fn retry_delay_ms(failures: u32) -> i64 {
    let doublings = failures.saturating_sub(1).min(10);
    (RETRY_INITIAL_MS << doublings).min(RETRY_MAX_MS)
}

/// Formats seconds like Go's `time.Duration`: `10s`, `1m20s`, `5m0s`.
pub fn go_duration(seconds: u32) -> String {
    match (seconds / 60, seconds % 60) {
        (0, s) => format!("{s}s"),
        (m, s) if m < 60 => format!("{m}m{s}s"),
        (m, s) => format!("{}h{}m{s}s", m / 60, m % 60),
    }
}
