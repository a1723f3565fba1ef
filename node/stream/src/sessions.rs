//! Tracks the node's running streaming sessions and limits their number.

use std::future::Future;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum concurrent sessions per node. Each uses a few tasks and up to about 1 MiB of buffers.
const MAX_SESSIONS: usize = 512;

/// Owns the node's running exec, attach, port-forward and other streaming sessions. Clones share the same set of
/// sessions.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    tracker: Arc<TaskTracker>,
    stop: CancellationToken,
}

impl Sessions {
    pub fn new() -> Sessions {
        Sessions::default()
    }

    pub fn len(&self) -> usize {
        self.tracker.len()
    }

    pub fn is_empty(&self) -> bool {
        self.tracker.is_empty()
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.len() < MAX_SESSIONS && !self.stop.is_cancelled()
    }

    pub(crate) fn spawn(&self, session: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tracker.spawn(async move {
            tokio::select! {
                () = session => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Cancels all sessions and waits for them to finish.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
