//! Poll coalescing: limits how often a worker polls the kernel for I/O events, like interrupt coalescing in a NIC.
//!
//! A worker that handles messages faster than they arrive goes to sleep and wakes up for almost every message. Sleeping
//! and waking costs as much CPU time as forwarding the message. At high request rates, the worker therefore waits
//! briefly between polls and handles several messages at once. The delay is a fraction of the observed response time,
//! and is zero at low rates or when responses are fast.

use std::cell::RefCell;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::Instant;

/// Maximum interval between polls. A longer interval would save little additional CPU time.
const MAX_POLL_INTERVAL: Duration = Duration::from_micros(400);
/// Under load, a worker waits between I/O polls for the mean response time divided by this value. On average, that wait
/// delays a request by half a poll interval and its response by another half.
const LATENCY_DIVISOR: u32 = 2;
/// A worker delays its I/O polls only if at least this many requests arrive per poll interval on average. With fewer
/// requests, the delay saves nothing, because one timed sleep costs as much CPU time as two wake-ups by I/O events.
const MIN_REQUESTS_PER_POLL: u32 = 2;
/// Requests per second below which a worker thread has spare CPU time, and therefore does not delay its I/O polls to
/// batch events.
const MIN_REQUESTS_PER_SECOND: u32 = 10_000;
/// Shortest delay that a worker inserts before an I/O poll. A shorter delay is skipped, because it is not worth the
/// cost of a timer.
const MIN_DELAY: Duration = Duration::from_micros(20);
/// Interval at which a worker measures its request rate and mean response time, and recomputes its delay between I/O
/// polls. At `MIN_REQUESTS_PER_SECOND`, one interval contains 100 requests.
const WINDOW: Duration = Duration::from_millis(10);
/// Timer slack of a worker thread. The kernel's default would add 50 µs to every delay.
const TIMER_SLACK_NANOS: std::ffi::c_ulong = 1000;

#[derive(Default)]
struct Coalescer {
    window_start: Option<Instant>,
    responses: u32,
    /// The sum of the response times in the current measurement window. Their mean determines how long the worker waits
    /// between I/O polls. Each response time is capped at the value that would yield [`MAX_POLL_INTERVAL`], so that one
    /// slow response cannot lengthen the wait for many fast responses.
    total_latency: Duration,
    poll_interval: Duration,
    last_poll: Option<Instant>,
}

impl Coalescer {
    fn record_response(&mut self, latency: Duration) {
        self.responses = self.responses.saturating_add(1);
        self.total_latency = self
            .total_latency
            .saturating_add(latency.min(MAX_POLL_INTERVAL * LATENCY_DIVISOR));
    }

    /// Returns how long an idle worker should sleep before it polls. Time spent working since the last poll is
    /// deducted, so a saturated worker never sleeps.
    fn pause(&mut self, now: Instant) -> Option<Duration> {
        let window = now - *self.window_start.get_or_insert(now);
        if window >= WINDOW {
            let interval = self.total_latency / self.responses.max(1) / LATENCY_DIVISOR;
            let request_gap = window / self.responses.max(1);
            let worthwhile = request_gap
                <= (interval / MIN_REQUESTS_PER_POLL)
                    .min(Duration::from_secs(1) / MIN_REQUESTS_PER_SECOND);
            self.poll_interval = if worthwhile { interval } else { Duration::ZERO };
            (self.window_start, self.responses, self.total_latency) =
                (Some(now), 0, Duration::ZERO);
        }
        let left = self.poll_interval.checked_sub(now - self.last_poll?)?;
        (left >= MIN_DELAY).then_some(left)
    }
}

thread_local! {
    static COALESCER: RefCell<Coalescer> = RefCell::default();
}

/// Records the response time of a request that this worker forwarded.
pub fn record_response(latency: Duration) {
    COALESCER.with_borrow_mut(|coalescer| coalescer.record_response(latency));
}

/// Returns true if this worker thread's request rate is high enough that it currently delays its I/O polls to handle
/// events in batches.
pub fn is_loaded() -> bool {
    COALESCER.with_borrow(|coalescer| !coalescer.poll_interval.is_zero())
}

#[cfg(test)]
pub fn simulate_load() {
    COALESCER.with_borrow_mut(|coalescer| coalescer.poll_interval = MAX_POLL_INTERVAL);
}

/// Enables poll coalescing on a runtime for the current thread. The simulator does not use poll coalescing.
pub fn install(runtime: &mut Builder) -> &mut Builder {
    let _ = nix::sys::prctl::set_timerslack(TIMER_SLACK_NANOS);
    runtime
        .on_thread_park(|| {
            if let Some(pause) =
                COALESCER.with_borrow_mut(|coalescer| coalescer.pause(Instant::now()))
            {
                std::thread::sleep(pause);
            }
        })
        .on_thread_unpark(|| {
            COALESCER.with_borrow_mut(|coalescer| coalescer.last_poll = Some(Instant::now()))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICRO: Duration = Duration::from_micros(1);

    /// Returns how long a worker sleeps before its next poll, if the worker has been busy for `worked_micros` since its
    /// last poll. `responses` describes the load in the preceding measurement window, as pairs of a response count and
    /// a response time in microseconds.
    fn pause(responses: &[(u32, u32)], worked_micros: u32) -> Option<u128> {
        let mut coalescer = Coalescer::default();
        let begin = Instant::now();
        assert_eq!(coalescer.pause(begin), None);
        for (count, micros) in responses {
            (0..*count).for_each(|_| coalescer.record_response(MICRO * *micros));
        }
        coalescer.last_poll = Some(begin + WINDOW - MICRO * worked_micros);
        coalescer
            .pause(begin + WINDOW)
            .map(|pause| pause.as_micros())
    }

    #[test]
    fn delay_is_a_fraction_of_response_time() {
        assert_eq!(pause(&[(300, 400)], 0), Some(200));
        assert_eq!(pause(&[(300, 50_000)], 0), Some(400));
        assert_eq!(pause(&[(300, 50_000)], 350), Some(50));
    }

    #[test]
    fn no_delay_for_low_rate_fast_responses_or_busy_worker() {
        assert_eq!(pause(&[(90, 50_000)], 0), None);
        // No delay is added for a single client that waits for each fast response before it sends the next request. The
        // second assertion checks that a few long-polling requests do not change this.
        assert_eq!(pause(&[(200, 50)], 0), None);
        assert_eq!(pause(&[(200, 50), (5, 30_000_000)], 0), None);
        assert_eq!(pause(&[(300, 50_000)], 390), None);
    }

    #[test]
    fn delay_stops_when_load_drops() {
        let mut coalescer = Coalescer::default();
        let begin = Instant::now();
        coalescer.pause(begin);
        (0..300).for_each(|_| coalescer.record_response(MAX_POLL_INTERVAL * LATENCY_DIVISOR));
        for (windows, expected) in [(1, Some(MAX_POLL_INTERVAL)), (2, None)] {
            let now = begin + WINDOW * windows;
            coalescer.last_poll = Some(now);
            assert_eq!(coalescer.pause(now), expected);
        }
    }
}
