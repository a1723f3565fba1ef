//! The owner of a server's background tasks.

use tokio::task::AbortHandle;

/// Background tasks that are aborted, newest first, when this value is dropped.
///
/// They are not awaited, because a task may be waiting for a failed disk or a lost quorum. That must delay neither a
/// shutdown nor the restart for a repair.
#[derive(Default)]
pub(super) struct Tasks(Vec<AbortHandle>);

impl Tasks {
    /// Spawns `task` on the current runtime.
    pub fn spawn(&mut self, task: impl Future<Output: Send + 'static> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        for task in self.0.iter().rev() {
            task.abort();
        }
    }
}
