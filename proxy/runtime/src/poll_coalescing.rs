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
const LONGEST: Duration = Duration::from_micros(400);
/// The time between two looks is this part of an answer's time. A request and its answer wait half of it each, on average.
const PARTS: u32 = 2;
/// Requests that must come between two looks, on average: a timer costs as much as being woken twice.
const WORTHWHILE: u32 = 2;
/// A worker with fewer requests in a second has time to spare.
const LOADED_PER_SECOND: u32 = 10_000;
/// Less is not worth a timer.
const SHORTEST_PAUSE: Duration = Duration::from_micros(20);
/// The load is judged this often: after a hundred requests, where it is high enough to matter.
const WINDOW: Duration = Duration::from_millis(10);
/// The kernel's default would add 50 µs to every pause.
const TIMER_SLACK_NANOS: libc::c_ulong = 1000;

#[derive(Default)]
struct Pace {
    window_began: Option<Instant>,
    answers: u32,
    /// Their times, each up to what gives [`LONGEST`]: one slow answer must not make many quick ones wait.
    taken: Duration,
    between_looks: Duration,
    looked: Option<Instant>,
}

impl Pace {
    fn answered(&mut self, after: Duration) {
        self.answers = self.answers.saturating_add(1);
        self.taken = self.taken.saturating_add(after.min(LONGEST * PARTS));
    }

    /// How long a worker waits that has nothing left to do. The time that it has worked since its last look counts, so
    /// one that is fully loaded never waits.
    fn pause(&mut self, now: Instant) -> Option<Duration> {
        let window = now - *self.window_began.get_or_insert(now);
        if window >= WINDOW {
            let between = self.taken / self.answers.max(1) / PARTS;
            let apart = window / self.answers.max(1);
            let worthwhile =
                apart <= (between / WORTHWHILE).min(Duration::from_secs(1) / LOADED_PER_SECOND);
            self.between_looks = if worthwhile { between } else { Duration::ZERO };
            (self.window_began, self.answers, self.taken) = (Some(now), 0, Duration::ZERO);
        }
        let left = self.between_looks.checked_sub(now - self.looked?)?;
        (left >= SHORTEST_PAUSE).then_some(left)
    }
}

thread_local! {
    static PACE: RefCell<Pace> = RefCell::default();
}

/// Something that this worker passed on was answered after so long.
pub fn answered(after: Duration) {
    PACE.with_borrow_mut(|pace| pace.answered(after));
}

/// Whether so many requests come that they are gathered.
pub fn is_loaded() -> bool {
    PACE.with_borrow(|pace| !pace.between_looks.is_zero())
}

#[cfg(test)]
pub fn load() {
    PACE.with_borrow_mut(|pace| pace.between_looks = LONGEST);
}

/// Has a runtime of this thread keep pace. The simulator's has none.
pub fn keep(runtime: &mut Builder) -> &mut Builder {
    // SAFETY: a plain call, which concerns this thread's timers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, TIMER_SLACK_NANOS) };
    runtime
        .on_thread_park(|| {
            if let Some(pause) = PACE.with_borrow_mut(|pace| pace.pause(Instant::now())) {
                std::thread::sleep(pause);
            }
        })
        .on_thread_unpark(|| PACE.with_borrow_mut(|pace| pace.looked = Some(Instant::now())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICRO: Duration = Duration::from_micros(1);

    /// The pause of a worker that has worked for so long, after a window with so many answers of each time.
    fn pause(answers: &[(u32, u32)], worked_micros: u32) -> Option<u128> {
        let (mut pace, begin) = (Pace::default(), Instant::now());
        assert_eq!(pace.pause(begin), None);
        for (count, micros) in answers {
            (0..*count).for_each(|_| pace.answered(MICRO * *micros));
        }
        pace.looked = Some(begin + WINDOW - MICRO * worked_micros);
        pace.pause(begin + WINDOW).map(|it| it.as_micros())
    }

    #[test]
    fn many_slow_answers_are_gathered_for_a_part_of_their_time() {
        assert_eq!(pause(&[(300, 400)], 0), Some(200));
        assert_eq!(pause(&[(300, 50_000)], 0), Some(400));
        assert_eq!(pause(&[(300, 50_000)], 350), Some(50));
    }

    #[test]
    fn nobody_waits_for_few_requests_quick_answers_or_a_busy_worker() {
        assert_eq!(pause(&[(90, 50_000)], 0), None);
        // One client that sends its next request at once, alone and beside a few long polls.
        assert_eq!(pause(&[(200, 50)], 0), None);
        assert_eq!(pause(&[(200, 50), (5, 30_000_000)], 0), None);
        assert_eq!(pause(&[(300, 50_000)], 390), None);
    }

    #[test]
    fn the_pause_ends_with_the_load() {
        let (mut pace, begin) = (Pace::default(), Instant::now());
        pace.pause(begin);
        (0..300).for_each(|_| pace.answered(LONGEST * PARTS));
        for (windows, wanted) in [(1, Some(LONGEST)), (2, None)] {
            let now = begin + WINDOW * windows;
            pace.looked = Some(now);
            assert_eq!(pace.pause(now), wanted);
        }
    }
}
