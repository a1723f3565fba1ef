//! Whether the other side still says something.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// After our last word: whoever still reads what is on its way sends pings or windows more often than this. To close before
/// he has read it all would take the rest from him.
const CLOSE_SILENCE: Duration = Duration::from_secs(30);

/// When the other side was last heard.
pub(crate) struct Heard {
    start: Instant,
    last_ms: AtomicU64,
}

impl Default for Heard {
    fn default() -> Heard {
        Heard {
            start: Instant::now(),
            last_ms: AtomicU64::new(0),
        }
    }
}

impl Heard {
    /// It has just said something.
    pub fn hear(&self) {
        let now_ms = self.start.elapsed().as_millis() as u64;
        self.last_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Waits for the other side to end, as long as it says something now and then.
    pub async fn until_silent(&self, end: impl Future<Output = ()>) {
        self.hear();
        let silence = async {
            loop {
                let last = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
                let silent_at = self.start + last + CLOSE_SILENCE;
                if silent_at <= Instant::now() {
                    return;
                }
                tokio::time::sleep_until(silent_at).await;
            }
        };
        tokio::select! {
            () = end => {}
            () = silence => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_says_something_is_waited_for() {
        let heard = Heard::default();
        let begin = Instant::now();
        let reading = async {
            for _ in 0..10 {
                tokio::time::sleep(CLOSE_SILENCE / 2).await;
                heard.hear();
            }
            std::future::pending().await
        };
        heard.until_silent(reading).await;
        assert_eq!(begin.elapsed().as_secs(), CLOSE_SILENCE.as_secs() * 6);
    }
}
