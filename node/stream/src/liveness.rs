//! Tracks when a peer was last active, to decide when a closing connection can be dropped.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Idle timeout for a WebSocket or SPDY connection that the server is closing. The connection stays open while the
/// client is still reading buffered data, because dropping it would lose that data. A client that is still reading
/// sends pings or window updates more often than this timeout.
const CLOSE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time of the last message received from the peer.
pub(crate) struct Liveness {
    start: Instant,
    last_ms: AtomicU64,
}

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness {
            start: Instant::now(),
            last_ms: AtomicU64::new(0),
        }
    }
}

impl Liveness {
    /// Records that a message was just received.
    pub fn record_activity(&self) {
        let now_ms = self.start.elapsed().as_millis() as u64;
        self.last_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Waits for `end` to complete, or returns `None` once the peer has been idle for `CLOSE_IDLE_TIMEOUT`.
    pub async fn until_idle<T>(&self, end: impl Future<Output = T>) -> Option<T> {
        self.record_activity();
        let idle = async {
            loop {
                let last = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
                let idle_at = self.start + last + CLOSE_IDLE_TIMEOUT;
                if idle_at <= Instant::now() {
                    return;
                }
                tokio::time::sleep_until(idle_at).await;
            }
        };
        tokio::select! {
            output = end => Some(output),
            () = idle => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_while_peer_is_active() {
        let liveness = Liveness::default();
        let start = Instant::now();
        let reading = async {
            for _ in 0..10 {
                tokio::time::sleep(CLOSE_IDLE_TIMEOUT / 2).await;
                liveness.record_activity();
            }
            std::future::pending::<()>().await
        };
        liveness.until_idle(reading).await;
        assert_eq!(start.elapsed().as_secs(), CLOSE_IDLE_TIMEOUT.as_secs() * 6);
    }
}
