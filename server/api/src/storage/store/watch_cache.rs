//! Watch caches: in-memory state derived from the objects under a key prefix of the local replica, kept up to date by
//! list and watch.
//!
//! Expensive updates, such as parsing a CRD or compiling an admission policy, run on the executor for CPU-bound work, so
//! that they do not block the async runtime.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;
use trireme_model::status::Status;
use trireme_state::{Event, Revision};

use super::{Store, event_bytes, prefix_range};
use crate::request::offload;

/// Delay before relisting after a watch ends.
const RELOAD_DELAY: Duration = Duration::from_millis(100);

pub(crate) trait WatchCache: Send + 'static {
    /// Description of the cached objects, for log messages.
    const DESCRIPTION: &'static str;
    /// An update moves off the async runtime if the objects in its events total at least this size.
    const OFFLOAD_BYTES: usize = offload::MIN_BYTES;

    /// Rebuilds the cache from the current objects and returns the revision of the read.
    fn reload(&mut self, store: &Store) -> Result<Revision, Status>;

    /// Updates the cache with a batch of watch events, which brings it up to `revision`. `events` may be empty. A cache
    /// that holds only a few rarely changing objects can simply reload all of them.
    fn apply_events(
        &mut self,
        store: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), Status>;
}

/// Loads the cache synchronously, then keeps it up to date until the returned handle is dropped.
pub(crate) fn spawn_watch_cache<F: WatchCache>(
    store: Store,
    prefix: String,
    mut cache: F,
) -> AbortOnDropHandle<()> {
    let mut loaded = cache.reload(&store);
    if let Err(error) = &loaded {
        tracing::warn!(
            error = error.message,
            "failed to load the {}; retrying",
            F::DESCRIPTION
        );
    }
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let reason = match loaded {
                Ok(revision) => {
                    let reason;
                    (cache, reason) = run_watch(&store, &prefix, cache, revision).await;
                    reason
                }
                Err(status) => status.message,
            };
            tracing::debug!(
                error = reason,
                "watch ended; reloading the {}",
                F::DESCRIPTION
            );
            tokio::time::sleep(RELOAD_DELAY).await;
            (cache, loaded) = update(&store, cache, F::reload).await;
        }
    }))
}

/// Applies events until the watch ends. Returns the cache and the reason why the watch ended.
async fn run_watch<F: WatchCache>(
    store: &Store,
    prefix: &str,
    mut cache: F,
    mut revision: Revision,
) -> (F, String) {
    let (start, end) = prefix_range(prefix);
    let mut watch = match store.replica().watch(start, end, revision) {
        Ok(watch) => watch,
        Err(error) => return (cache, error.to_string()),
    };
    while let Some(batch) = watch.next().await {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) => return (cache, error.to_string()),
        };
        revision = revision.max(batch.revision);
        let applied;
        if event_bytes(&batch.events) < F::OFFLOAD_BYTES {
            applied = cache.apply_events(store, &batch.events, revision);
            if !batch.events.is_empty() {
                // The cost of a small update can grow with the size of the cache, so do not apply a backlog in one poll.
                tokio::task::yield_now().await;
            }
        } else {
            let apply = move |cache: &mut F, store: &Store| {
                cache.apply_events(store, &batch.events, revision)
            };
            (cache, applied) = update(store, cache, apply).await;
        }
        if let Err(status) = applied {
            return (cache, status.message);
        }
    }
    (cache, "the local Raft replica has stopped".to_owned())
}

/// Runs `change` on the executor for CPU-bound work, and returns the cache together with the result.
async fn update<F: WatchCache, T: Send + 'static>(
    store: &Store,
    mut cache: F,
    change: impl FnOnce(&mut F, &Store) -> T + Send + 'static,
) -> (F, T) {
    let cache_store = store.clone();
    let work = move || {
        let result = change(&mut cache, &cache_store);
        (cache, result)
    };
    store.offloader().background(work).await
}
