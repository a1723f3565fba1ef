//! Times in stored objects that a machine with a wrong clock has written.
//!
//! A wait that counts from such a time would last until that date. A controller therefore ignores the time, unless ending
//! the wait early would destroy data.

use jiff::{SignedDuration, Timestamp};

/// The largest supported difference between the clocks of two machines.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);

/// Returns true if an event that has already happened cannot have happened at `time`.
pub(crate) fn is_from_wrong_clock(time: Timestamp, now: Timestamp) -> bool {
    time.duration_since(now) > MAX_CLOCK_SKEW
}

/// Returns how much is left of a wait that began at `since`, or `None` if it is over.
pub(crate) fn remaining_wait(
    since: Timestamp,
    wait: SignedDuration,
    now: Timestamp,
) -> Option<SignedDuration> {
    let remaining = wait - now.duration_since(since);
    (remaining.is_positive() && !is_from_wrong_clock(since, now)).then_some(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_allows_for_clock_skew_but_not_for_a_wrong_date() {
        let now = Timestamp::UNIX_EPOCH;
        let minutes = SignedDuration::from_mins;
        let remaining = |since| remaining_wait(now + minutes(since), minutes(10), now);
        assert_eq!(remaining(-10), None);
        assert_eq!(remaining(-4), Some(minutes(6)));
        assert_eq!(remaining(60), Some(minutes(70)));
        assert_eq!(remaining(61), None);
    }
}
