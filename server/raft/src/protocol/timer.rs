//! The async runtime for openraft: Tokio with coarser timers.
//!
//! openraft checks its timeouts five times per heartbeat interval. Each tick wakes the process, and these wakeups
//! account for a quarter of the CPU use of an idle server. Ticking every half heartbeat interval is enough, because
//! the ticks only trigger heartbeats.

use std::time::Duration;

use openraft::{AsyncRuntime, Instant, OptionalSend};
use openraft_rt_tokio::TokioRuntime;

use crate::types::timing::HEARTBEAT_MIN_MS;

/// Interval between openraft's periodic ticks, at which it checks its timeouts. It is half of the minimum heartbeat
/// interval, so a heartbeat is due at every second tick.
const TICK_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_MIN_MS / 2);
/// A sleep shorter than this duration is not one of openraft's periodic ticks, and is not rounded up to the tick
/// interval. For example, openraft sleeps for one microsecond to batch the notifications of completed disk writes.
const MIN_TICK_SLEEP: Duration = Duration::from_micros(10);

/// Minimum time after which openraft logs an RPC as failed. The RPC continues, and a late response still counts.
///
/// openraft allows a heartbeat only one heartbeat interval, and has no separate setting, so it would warn about every distant
/// peer. The value allows for a new connection to such a peer, followed by a slow fsync.
const MIN_RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// The async runtime that openraft uses. It behaves like Tokio's runtime, with two exceptions.
/// [`sleep_until`](AsyncRuntime::sleep_until) lengthens short sleeps to reduce idle wakeups, and
/// [`timeout`](AsyncRuntime::timeout) enforces a minimum timeout.
#[derive(Debug)]
pub struct CoarseTimerRuntime(TokioRuntime);

impl AsyncRuntime for CoarseTimerRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let now = Self::Instant::now();
        let remaining = match deadline > now {
            true => deadline - now,
            false => Duration::ZERO,
        };
        TokioRuntime::sleep(sleep_duration(remaining))
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(MIN_RPC_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        CoarseTimerRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

/// Returns how long to sleep for a deadline that is `remaining` away. A sleep of at least `MIN_TICK_SLEEP` is
/// lengthened to `TICK_INTERVAL` if it is shorter than that interval. The result is never shorter than `remaining`. In
/// the simulator, the clock does not advance while a task is runnable, so a task that woke before its deadline would
/// loop forever (proxy simulation, seed 27).
fn sleep_duration(remaining: Duration) -> Duration {
    match remaining < MIN_TICK_SLEEP {
        true => remaining,
        false => remaining.max(TICK_INTERVAL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_spaced_and_never_fire_early() {
        assert_eq!(sleep_duration(Duration::ZERO), Duration::ZERO);
        assert_eq!(
            sleep_duration(Duration::from_micros(1)),
            Duration::from_micros(1)
        );
        assert_eq!(sleep_duration(Duration::from_millis(10)), TICK_INTERVAL);
        assert_eq!(
            sleep_duration(Duration::from_millis(400)),
            Duration::from_millis(400)
        );
    }
}
