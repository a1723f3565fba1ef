//! The time that agents and controllers wait by.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use jiff::{SignedDuration, Timestamp};

/// The machine's time, as long as that goes forward. Where it is set back, this one goes on from where it was until the
/// machine's has come there again: a probe that is due in ten seconds must not wait for an hour, nor must a silent node be
/// taken for one that was just heard.
pub fn now() -> Timestamp {
    static LAST: Mutex<Option<(Instant, Timestamp)>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    let (at, time) = (Instant::now(), Timestamp::now());
    let time = match *last {
        Some((before, told)) => after(told, SignedDuration::try_from(at - before), time),
        None => time,
    };
    *last = Some((at, time));
    time
}

fn after<E>(told: Timestamp, passed: Result<SignedDuration, E>, time: Timestamp) -> Timestamp {
    let passed = passed.unwrap_or(SignedDuration::ZERO);
    told.checked_add(passed)
        .map_or(time, |least| least.max(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_loses_no_time() {
        let second = SignedDuration::from_secs(1);
        let told = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(5);
        let passed = || Ok::<_, ()>(second);
        let back = told - SignedDuration::from_hours(1);
        assert_eq!(after(told, passed(), back), told + second);
        let forward = told + SignedDuration::from_hours(1);
        assert_eq!(after(told, passed(), forward), forward);
        assert!(now() <= now());
    }
}
