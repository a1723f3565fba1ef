//! Waiting for conditions.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Between looks; a condition is seen at most this late.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Looks until `look` answers a value; what it answers as an error meanwhile is the reason given when
/// `limit` has passed. Answers the value and how long it took.
pub fn eventually<T>(
    what: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<T>,
) -> Result<(T, Duration)> {
    let begin = Instant::now();
    loop {
        let reason = match check() {
            Ok(value) => return Ok((value, begin.elapsed())),
            Err(reason) => reason,
        };
        if begin.elapsed() > timeout {
            bail!(
                "{what}: timed out after {} s: {reason:#}",
                timeout.as_secs_f64()
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
