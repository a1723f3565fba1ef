//! Detects the loss of contact with the quorum once for all watches, so that an idle watch needs no timer for it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio_util::task::AbortOnDropHandle;

use super::store::Store;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct QuorumMonitor {
    lost: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl QuorumMonitor {
    pub fn start(store: Store) -> QuorumMonitor {
        let lost = Arc::new(Notify::new());
        let notify = lost.clone();
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if store.check_quorum_contact().await.is_err() {
                    notify.notify_waiters();
                }
            }
        });
        QuorumMonitor {
            lost,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Completes at the next check that finds this server without contact with the quorum.
    pub fn lost(&self) -> Notified<'_> {
        self.lost.notified()
    }
}
