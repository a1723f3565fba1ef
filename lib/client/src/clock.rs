//! Monotonic wall clock for the timers of agents and controllers.

use std::sync::Mutex;
use std::time::Instant;

use jiff::{SignedDuration, Timestamp};
use trireme_sync::lock;

/// Returns the system time, except that the result never goes backwards. If the system clock is set back, this clock
/// keeps advancing from its last value until the system clock catches up.
///
/// Timers that used the system clock directly would break if the time were set back by an hour. A probe that is due in
/// ten seconds would be delayed by an hour, and an unresponsive node could appear to have just sent a heartbeat.
pub fn now() -> Timestamp {
    static LAST: Mutex<Option<(Instant, Timestamp)>> = Mutex::new(None);
    let mut last = lock(&LAST);
    let at = Instant::now();
    let time = Timestamp::now();
    let time = match *last {
        Some((before, previous)) => advance(previous, SignedDuration::try_from(at - before), time),
        None => time,
    };
    *last = Some((at, time));
    time
}

fn advance<E>(
    previous: Timestamp,
    elapsed: Result<SignedDuration, E>,
    time: Timestamp,
) -> Timestamp {
    let elapsed = elapsed.unwrap_or(SignedDuration::ZERO);
    previous
        .checked_add(elapsed)
        .map_or(time, |earliest| earliest.max(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_keeps_advancing_when_system_time_is_set_back() {
        let second = SignedDuration::from_secs(1);
        let previous = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(5);
        let elapsed = || Ok::<_, ()>(second);
        let back = previous - SignedDuration::from_hours(1);
        assert_eq!(advance(previous, elapsed(), back), previous + second);
        let forward = previous + SignedDuration::from_hours(1);
        assert_eq!(advance(previous, elapsed(), forward), forward);
        assert!(now() <= now());
    }
}
