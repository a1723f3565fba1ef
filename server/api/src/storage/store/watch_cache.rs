//! What requests go by, made of the objects that this replica has below a prefix, and kept up with them.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;
use trireme_state::{Event, Revision};

use super::{Store, prefix_range};

/// Before all is read anew when its watch has ended.
const RELOAD_DELAY: Duration = Duration::from_millis(100);

pub(crate) trait WatchCache: Send + 'static {
    /// What it follows, for the log.
    const DESCRIPTION: &'static str;

    /// Takes all as it is now, and answers with the revision of that.
    fn reload(&mut self, store: &Store) -> Result<Revision, String>;

    /// Takes what has happened up to `revision`, which may be nothing. Where there are few objects that hardly ever change, to
    /// read them all again is enough.
    fn apply_events(
        &mut self,
        store: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), String>;
}

/// Reads what is there before it answers, and follows it as long as the answer is kept.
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

/// Until the watch ends; says why.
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
    "the replica has stopped".to_owned()
}
