//! The main loop of a worker thread, which applies configuration updates and shuts the worker down.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::upstream::LiveConfig;

use crate::worker::Worker;
use crate::{listener, span_export};

/// Interval at which empty connection pools are removed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

impl Worker {
    /// Serves traffic and applies each new configuration until `stop` completes.
    pub async fn run(self: &Rc<Self>, stop: impl Future<Output = ()>) {
        let mut configurations = self.shared.subscribe();
        configurations.mark_changed();
        let mut stop = std::pin::pin!(stop);
        let mut prune = tokio::time::interval(PRUNE_INTERVAL);
        loop {
            tokio::select! {
                biased;
                changed = configurations.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let live = configurations.borrow_and_update().clone();
                    apply(self, live).await;
                }
                () = self.shared.inbound_drain.cancelled(), if !self.inbound_drain.is_draining() => {
                    self.inbound_drain.start();
                }
                _ = prune.tick() => self.prune(),
                () = &mut stop => break,
            }
        }
        self.listeners.close();
        self.access_log.flush();
        span_export::finish(self).await;
    }
}

async fn apply(worker: &Rc<Worker>, live: Arc<LiveConfig>) {
    worker.activate(&live);
    listener::apply(worker, live.snapshot()).await;
    if !live.snapshot().listeners.is_empty() {
        worker.report_listening();
    }
}
