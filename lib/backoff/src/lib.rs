//! Exponential backoff: a delay that doubles after each failure, up to a maximum.
//!
//! Use [`Backoff`] in a retry loop, and [`exponential`] where the number of failures is already known.
//!
//! Invariant: no delay exceeds the maximum, and no number of failures causes an overflow.
//!
//! Non-goals: sleeping and jitter. The caller owns the clock and the source of randomness.

#![forbid(unsafe_code)]

use std::time::Duration;

/// This many doublings turn one nanosecond into [`Duration::MAX`], so more have no effect.
const MAX_DOUBLINGS: u32 = 94;

/// Returns `initial` doubled `doublings` times, but at most `max`.
pub fn exponential(initial: Duration, max: Duration, doublings: u32) -> Duration {
    let mut delay = initial;
    for _ in 0..doublings.min(MAX_DOUBLINGS) {
        delay = delay.saturating_mul(2);
    }
    delay.min(max)
}

/// The delays between the attempts of a retry loop.
#[derive(Clone, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    doublings: u32,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and doubles up to `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            doublings: 0,
        }
    }

    /// Returns the delay before the next attempt, and doubles the one after it. The first call returns `initial`.
    pub fn next_delay(&mut self) -> Duration {
        let delay = exponential(self.initial, self.max, self.doublings);
        self.doublings = self.doublings.saturating_add(1);
        delay
    }

    /// Starts again at the initial delay.
    pub fn reset(&mut self) {
        self.doublings = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INITIAL: Duration = Duration::from_secs(1);
    const MAX: Duration = Duration::from_secs(5);

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::new(INITIAL, MAX);
        let delays = [(); 5].map(|()| backoff.next_delay().as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);
    }

    #[test]
    fn reset_restores_the_initial_delay() {
        let mut backoff = Backoff::new(INITIAL, MAX);
        backoff.next_delay();
        backoff.reset();
        assert_eq!(backoff.next_delay(), INITIAL);
    }

    #[test]
    fn exponential_saturates() {
        let shortest = Duration::from_nanos(1);
        let longest = Duration::MAX;
        assert_eq!(exponential(shortest, longest, u32::MAX), longest);
        assert_eq!(exponential(INITIAL, MAX, u32::MAX), MAX);
        assert_eq!(exponential(Duration::ZERO, MAX, u32::MAX), Duration::ZERO);
    }
}
