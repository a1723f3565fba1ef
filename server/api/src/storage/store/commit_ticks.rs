//! Aligns the writes of nodes and controllers to a common tick while there are many of them.
//!
//! These writes arrive one by one, so most would get a Raft batch of their own: an fsync on every server, and a wakeup of
//! every cache and controller. Nobody waits for any single one of them. Users' writes are never delayed.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trireme_sync::lock;

const TICK: Duration = Duration::from_millis(20);
/// Writes are aligned while the current or the previous window has `BUSY_WRITES`, which is four for each tick.
const WINDOW: Duration = Duration::from_millis(200);
const BUSY_WRITES: u32 = 40;

pub(super) struct CommitTicks(Mutex<Window>);

struct Window {
    start: Instant,
    writes: u32,
    follows_busy_window: bool,
}

impl CommitTicks {
    pub fn new() -> CommitTicks {
        CommitTicks(Mutex::new(Window {
            start: Instant::now(),
            writes: 0,
            follows_busy_window: false,
        }))
    }

    /// Waits until a write may be proposed.
    pub async fn wait(&self) {
        if let Some(tick) = self.next_tick(Instant::now()) {
            sleep_until(tick).await;
        }
    }

    /// Counts a write. Returns `None` if it need not wait.
    fn next_tick(&self, now: Instant) -> Option<Instant> {
        let mut window = lock(&self.0);
        let age = now.saturating_duration_since(window.start);
        if age >= WINDOW {
            *window = Window {
                start: now,
                writes: 0,
                follows_busy_window: window.writes >= BUSY_WRITES && age < 2 * WINDOW,
            };
        }
        window.writes += 1;

        let is_busy = window.follows_busy_window || window.writes > BUSY_WRITES;
        let elapsed = now.saturating_duration_since(window.start);
        let ticks = elapsed.as_nanos() / TICK.as_nanos() + 1;
        is_busy.then(|| window.start + Duration::from_nanos_u128(ticks * TICK.as_nanos()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Counts a write at each interval for a second from `start`. Returns the times and ticks of the delayed ones.
    fn delayed(ticks: &CommitTicks, start: Instant, interval: Duration) -> Vec<(Instant, Instant)> {
        std::iter::successors(Some(start), |time| Some(*time + interval))
            .take_while(|time| *time < start + Duration::from_secs(1))
            .filter_map(|time| Some((time, ticks.next_tick(time)?)))
            .collect()
    }

    #[test]
    fn many_writes_share_a_few_ticks() {
        let delayed = delayed(&CommitTicks::new(), Instant::now(), TICK / 20);
        assert!(delayed.len() > 900);
        assert!(delayed.iter().all(|(time, tick)| *tick - *time <= TICK));
        let ticks: BTreeSet<Instant> = delayed.iter().map(|(_, tick)| *tick).collect();
        assert!(ticks.len() <= 50, "{}", ticks.len());
    }

    #[test]
    fn few_writes_are_not_delayed_even_after_a_burst() {
        let ticks = CommitTicks::new();
        let start = Instant::now();
        assert_eq!(delayed(&ticks, start, TICK), []);

        delayed(&ticks, start + Duration::from_secs(1), TICK / 10);
        assert_eq!(delayed(&ticks, start + Duration::from_secs(3), TICK), []);
    }
}
