//! Detects steps of the system clock. The workload certificates that a server issued before its clock was corrected
//! have the wrong dates, so the proxies must request new ones.

use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;

/// Interval between readings of the clock, which bounds the delay after a correction.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Smaller steps are ignored. Certificates are backdated by an hour, so they tolerate such errors.
const MIN_STEP: Duration = Duration::from_secs(30 * 60);

/// Returns a receiver that is notified of each step. The clock is monitored until all receivers are dropped.
pub(crate) fn monitor() -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    tokio::spawn(async move {
        while !sender.is_closed() {
            let started = Instant::now();
            let before = SystemTime::now();
            tokio::time::sleep(CHECK_INTERVAL).await;
            if is_step(before + started.elapsed(), SystemTime::now()) {
                sender.send_replace(());
            }
        }
    });
    receiver
}

fn is_step(expected: SystemTime, actual: SystemTime) -> bool {
    let difference = actual.duration_since(expected);
    difference.unwrap_or_else(|behind| behind.duration()) >= MIN_STEP
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_steps_count_in_either_direction() {
        let now = SystemTime::now();
        assert!(is_step(now, now + MIN_STEP) && is_step(now, now - MIN_STEP));
        assert!(!is_step(now, now + MIN_STEP / 2) && !is_step(now, now - MIN_STEP / 2));
    }
}
