//! What requests go by, made of the objects that this replica has below a prefix, and kept up with them.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;
use trireme_state::{Event, Revision};

use super::{Store, prefix_range};

/// Before all is read anew when its watch has ended.
const RELOAD_PAUSE: Duration = Duration::from_millis(100);

pub(crate) trait Follower: Send + 'static {
    /// What it follows, for the log.
    const WHAT: &'static str;

    /// Takes all as it is now, and answers with the revision of that.
    fn read(&mut self, store: &Store) -> Result<Revision, String>;

    /// Takes what has happened up to `revision`, which may be nothing. Where there are few objects that hardly ever change, to
    /// read them all again is enough.
    fn take(
        &mut self,
        store: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), String>;
}

/// Reads what is there before it answers, and follows it as long as the answer is kept.
pub(crate) fn follow<F: Follower>(
    store: Store,
    prefix: String,
    mut follower: F,
) -> AbortOnDropHandle<()> {
    let mut reached = follower.read(&store);
    if let Err(error) = &reached {
        tracing::warn!(error, "the {} cannot be read yet", F::WHAT);
    }
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let ended = match reached {
                Ok(revision) => go_on(&store, &prefix, &mut follower, revision).await,
                Err(error) => error,
            };
            tracing::debug!(error = ended, "reading the {} anew", F::WHAT);
            tokio::time::sleep(RELOAD_PAUSE).await;
            reached = follower.read(&store);
        }
    }))
}

/// Until the watch ends; says why.
async fn go_on(
    store: &Store,
    prefix: &str,
    follower: &mut impl Follower,
    mut revision: Revision,
) -> String {
    let (start, end) = prefix_range(prefix);
    let mut watch = match store.replica().watch(start, end, revision) {
        Ok(watch) => watch,
        Err(error) => return error.to_string(),
    };
    while let Some(batch) = watch.next().await {
        let taken = batch.map_err(|error| error.to_string()).and_then(|batch| {
            revision = revision.max(batch.revision);
            follower.take(store, &batch.events, revision)
        });
        if let Err(error) = taken {
            return error;
        }
    }
    "the replica has stopped".to_owned()
}
