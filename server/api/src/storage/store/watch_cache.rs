//! Watch caches: in-memory state derived from the objects under a key prefix of the local replica, kept up to date by
//! list and watch.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;
use trireme_state::{Event, Revision};

use super::{Store, prefix_range};

/// Delay before relisting after a watch ends.
const RELOAD_DELAY: Duration = Duration::from_millis(100);

pub(crate) trait WatchCache: Send + 'static {
    /// Description of the cached objects, for log messages.
    const DESCRIPTION: &'static str;

    /// Rebuilds the cache from the current objects and returns the revision of the read.
    fn reload(&mut self, store: &Store) -> Result<Revision, String>;

    /// Updates the cache with a batch of watch events, which brings it up to `revision`. `events` may be empty. A cache
    /// that holds only a few rarely changing objects can simply reload all of them.
    fn apply_events(
        &mut self,
        store: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), String>;
}

/// Loads the cache synchronously, then keeps it up to date until the returned handle is dropped.
pub(crate) fn spawn_watch_cache<F: WatchCache>(
    store: Store,
    prefix: String,
    mut cache: F,
) -> AbortOnDropHandle<()> {
    let mut loaded = cache.reload(&store);
    if let Err(error) = &loaded {
        tracing::warn!(error, "failed to load the {}; retrying", F::DESCRIPTION);
    }
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let reason = match loaded {
                Ok(revision) => run_watch(&store, &prefix, &mut cache, revision).await,
                Err(error) => error,
            };
            tracing::debug!(
                error = reason,
                "watch ended; reloading the {}",
                F::DESCRIPTION
            );
            tokio::time::sleep(RELOAD_DELAY).await;
            loaded = cache.reload(&store);
        }
    }))
}

/// Applies events until the watch ends, and returns the reason why it ended.
async fn run_watch(
    store: &Store,
    prefix: &str,
    cache: &mut impl WatchCache,
    mut revision: Revision,
) -> String {
    let (start, end) = prefix_range(prefix);
    let mut watch = match store.replica().watch(start, end, revision) {
        Ok(watch) => watch,
        Err(error) => return error.to_string(),
    };
    while let Some(batch) = watch.next().await {
        let applied = batch.map_err(|error| error.to_string()).and_then(|batch| {
            revision = revision.max(batch.revision);
            cache.apply_events(store, &batch.events, revision)
        });
        if let Err(error) = applied {
            return error;
        }
    }
    "the local Raft replica has stopped".to_owned()
}
