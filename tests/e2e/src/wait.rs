//! Polls a condition until it holds or a timeout expires.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Interval between checks, which is also the longest delay before a condition is detected.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `check` until it succeeds, and returns its value and the elapsed time. After `timeout`, fails with the last
/// error.
pub fn eventually<T>(
    description: &str,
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
                "{description}: timed out after {} s: {reason:#}",
                timeout.as_secs_f64()
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
