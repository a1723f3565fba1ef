//! How often a worker asks the kernel what has come: what a network card does for its interrupts.
//!
//! A worker that is quicker than its load falls asleep and is woken for every other message, which costs as much as passing
//! the message on. So where many come, it lets a short time pass between two looks, and finds several. That time is a fraction
//! of what answers take anyway, and there is none for few requests or for quick answers.

use std::cell::RefCell;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::Instant;

/// The longest time between two looks: more saves little.
const MAX_POLL_INTERVAL: Duration = Duration::from_micros(400);
/// The time between two looks is this part of an answer's time. A request and its answer wait half of it each, on average.
const LATENCY_DIVISOR: u32 = 2;
/// Requests that must come between two looks, on average: a timer costs as much as being woken twice.
const MIN_REQUESTS_PER_POLL: u32 = 2;
/// A worker with fewer requests in a second has time to spare.
const MIN_REQUESTS_PER_SECOND: u32 = 10_000;
/// Less is not worth a timer.
const MIN_DELAY: Duration = Duration::from_micros(20);
/// The load is judged this often: after a hundred requests, where it is high enough to matter.
const WINDOW: Duration = Duration::from_millis(10);
/// The kernel's default would add 50 µs to every pause.
const TIMER_SLACK_NANOS: libc::c_ulong = 1000;

#[derive(Default)]
struct Coalescer {
    window_start: Option<Instant>,
    responses: u32,
    /// Their times, each up to what gives [`MAX_POLL_INTERVAL`]: one slow answer must not make many quick ones wait.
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

    /// How long a worker waits that has nothing left to do. The time that it has worked since its last look counts, so
    /// one that is fully loaded never waits.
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

/// Something that this worker passed on was answered after so long.
pub fn record_response(latency: Duration) {
    COALESCER.with_borrow_mut(|coalescer| coalescer.record_response(latency));
}

/// Whether so many requests come that they are gathered.
pub fn is_loaded() -> bool {
    COALESCER.with_borrow(|coalescer| !coalescer.poll_interval.is_zero())
}

#[cfg(test)]
pub fn simulate_load() {
    COALESCER.with_borrow_mut(|coalescer| coalescer.poll_interval = MAX_POLL_INTERVAL);
}

/// Has a runtime of this thread keep pace. The simulator's has none.
pub fn install(runtime: &mut Builder) -> &mut Builder {
    // SAFETY: a plain call, which concerns this thread's timers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, TIMER_SLACK_NANOS) };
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

    /// The pause of a worker that has worked for so long, after a window with so many answers of each time.
    fn pause(responses: &[(u32, u32)], worked_micros: u32) -> Option<u128> {
        let (mut coalescer, begin) = (Coalescer::default(), Instant::now());
        assert_eq!(coalescer.pause(begin), None);
        for (count, micros) in responses {
            (0..*count).for_each(|_| coalescer.record_response(MICRO * *micros));
        }
        coalescer.last_poll = Some(begin + WINDOW - MICRO * worked_micros);
        coalescer.pause(begin + WINDOW).map(|it| it.as_micros())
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
        // One client that sends its next request at once, alone and beside a few long polls.
        assert_eq!(pause(&[(200, 50)], 0), None);
        assert_eq!(pause(&[(200, 50), (5, 30_000_000)], 0), None);
        assert_eq!(pause(&[(300, 50_000)], 390), None);
    }

    #[test]
    fn delay_stops_when_load_drops() {
        let (mut coalescer, begin) = (Coalescer::default(), Instant::now());
        coalescer.pause(begin);
        (0..300).for_each(|_| coalescer.record_response(MAX_POLL_INTERVAL * LATENCY_DIVISOR));
        for (windows, expected) in [(1, Some(MAX_POLL_INTERVAL)), (2, None)] {
            let now = begin + WINDOW * windows;
            coalescer.last_poll = Some(now);
            assert_eq!(coalescer.pause(now), expected);
        }
    }
}
