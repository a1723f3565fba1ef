//! Watches: all events on a key range, in revision order, without gaps or duplicates.
//!
//! Watchers pull events. Recent events are shared in memory and older events are read from the store, so a slow watcher
//! neither blocks writes nor retains memory. A watch is terminated if events that it has not read yet are compacted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use trireme_state::{Event, RangeError, Revision, in_range};

use crate::storage::applied::watcher_index::Watcher;
use crate::storage::applied::{Applied, BufferPoll};
use crate::storage::encryption_at_rest::{Encryption, decrypt_event};
use crate::storage::engine::Engine;
use crate::types::error::WatchError;

/// Maximum number of revisions whose events a watch fetches at a time from the in-memory buffer or the store. This
/// bounds the memory that each watch uses.
const PAGE_REVISIONS: usize = 256;

/// All events of one revision within the watched range. A batch without events is a progress notification: there are no
/// further events up to `revision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchBatch {
    /// The revision of the events, or the revision that the watch has reached.
    pub revision: Revision,
    /// The events, in the order of the operations that caused them.
    pub events: Vec<Arc<Event>>,
}

/// The source from which a watch has fetched events.
enum Fetched {
    /// No new events are available.
    Nothing,
    FromMemory,
    /// A page was read from the store. It may contain no matching events.
    FromStore,
}

/// A watch on a key range. [`Replica::watch`](crate::Replica::watch) starts it, and dropping it cancels it.
pub struct Watch {
    applied: Arc<Applied>,
    engine: Arc<dyn Engine>,
    encryption: Option<Arc<dyn Encryption>>,
    id: u64,
    watcher: Arc<Watcher>,
    /// The watch's read position. All matching events up to this revision have been returned to the caller or are
    /// waiting in `queue`.
    after: Revision,
    /// The latest revision that has been returned to the caller.
    reported: Revision,
    queue: VecDeque<WatchBatch>,
    progress: Duration,
    terminated: bool,
}

impl Watch {
    pub(crate) fn start(
        applied: Arc<Applied>,
        engine: Arc<dyn Engine>,
        encryption: Option<Arc<dyn Encryption>>,
        start: Bytes,
        end: Bytes,
        after: Revision,
        progress: Duration,
    ) -> Result<Watch, RangeError> {
        let oldest = applied.progress().compacted;
        if after < oldest {
            return Err(RangeError::Compacted {
                requested: after,
                oldest,
            });
        }
        let (id, watcher) = applied.register(start, end);
        Ok(Watch {
            applied,
            engine,
            encryption,
            id,
            watcher,
            after,
            reported: after,
            queue: VecDeque::new(),
            progress,
            terminated: false,
        })
    }

    /// Returns the next batch in revision order, without gaps or duplicates. An error terminates the watch, and `None`
    /// means that the replica has shut down. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        loop {
            if let Some(batch) = self.next_fetched() {
                return Some(Ok(batch));
            }
            if self.terminated {
                return None;
            }

            match self.fill() {
                Ok(Fetched::FromMemory) => continue,
                Ok(Fetched::FromStore) => {
                    // A watch that catches up never waits, so it must yield explicitly.
                    tokio::task::yield_now().await;
                    continue;
                }
                Ok(Fetched::Nothing) if self.terminated => return None,
                Ok(Fetched::Nothing) => {}
                Err(error) => {
                    self.terminated = true;
                    return Some(Err(error));
                }
            }

            let woken = self.watcher.wake.notified();
            if tokio::time::timeout(self.progress, woken).await.is_err() {
                // No event arrived within the progress interval, so send an empty batch as a progress notification.
                // Reporting revision `after` is safe, because `fill` has already checked all revisions up to it for
                // events.
                if self.after > self.reported {
                    self.reported = self.after;
                    let revision = self.after;
                    return Some(Ok(WatchBatch {
                        revision,
                        events: Vec::new(),
                    }));
                }
            }
        }
    }

    /// Like [`next`](Self::next), but neither waits nor yields, and registers no waker. Returns `Poll::Pending` only if
    /// the watch has caught up. A call reads at most one page from the store, and returns a progress notification if
    /// that page has no matching events.
    pub fn try_next(&mut self) -> Poll<Option<Result<WatchBatch, WatchError>>> {
        if self.queue.is_empty() && !self.terminated {
            match self.fill() {
                Ok(Fetched::FromStore) if self.queue.is_empty() => {
                    self.queue.push_back(WatchBatch {
                        revision: self.after,
                        events: Vec::new(),
                    });
                }
                Ok(_) => {}
                Err(error) => {
                    self.terminated = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        match self.next_fetched() {
            Some(batch) => Poll::Ready(Some(Ok(batch))),
            None if self.terminated => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    /// Returns the next batch if the watch has already fetched it.
    pub fn next_fetched(&mut self) -> Option<WatchBatch> {
        let batch = self.queue.pop_front()?;
        self.reported = self.reported.max(batch.revision);
        Some(batch)
    }

    /// Returns the revision up to which [`next`](Self::next) has delivered all events.
    pub fn revision(&self) -> Revision {
        self.reported
    }

    /// Returns one page of the events up to revision `until` without waiting, and whether more may be ready. Afterwards,
    /// [`Watch::revision`] is the last revision whose events have all been returned.
    pub fn take_until(&mut self, until: Revision) -> Result<(Vec<WatchBatch>, bool), WatchError> {
        if self.reported >= until {
            return Ok((Vec::new(), false));
        }
        let has_more = !matches!(self.fill()?, Fetched::Nothing);
        let mut batches = Vec::from(std::mem::take(&mut self.queue));
        if self.after > until {
            // Read the later events again next time, so that a watch holds no memory between calls.
            batches.retain(|batch| batch.revision <= until);
            self.after = until;
            self.watcher
                .first_match
                .store(0, std::sync::atomic::Ordering::Release);
        }
        self.reported = self.after;
        Ok((batches, has_more))
    }

    /// Returns a future that completes when the watch may have new events, or has been dropped.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let watcher = self.watcher.clone();
        async move { watcher.wake.notified().await }
    }

    /// Fetches the next matching events and appends them to `self.queue`.
    fn fill(&mut self) -> Result<Fetched, WatchError> {
        match self
            .applied
            .poll_events(&self.watcher, self.after, PAGE_REVISIONS)
        {
            BufferPoll::Closed => {
                self.terminated = true;
                Ok(Fetched::Nothing)
            }
            BufferPoll::Ready {
                revisions: revision_events,
                through,
            } => {
                self.after = self.after.max(through);
                let start = &self.watcher.start;
                let end = &self.watcher.end;
                let encryption = self.encryption.as_deref();
                self.queue
                    .extend(revision_events.iter().map(|revision_events| {
                        WatchBatch {
                            revision: revision_events.revision,
                            events: revision_events
                                .events
                                .iter()
                                .filter(|event| in_range(&event.kv.key, start, end))
                                .map(|event| decrypted(encryption, event))
                                .collect(),
                        }
                    }));
                Ok(match revision_events.is_empty() {
                    true => Fetched::Nothing,
                    false => Fetched::FromMemory,
                })
            }
            BufferPoll::Behind { after } => {
                let start = &self.watcher.start;
                let end = &self.watcher.end;
                let page = self.applied.space.read(&*self.engine, |view| {
                    trireme_state::events(view, start, end, after, PAGE_REVISIONS)
                })?;
                self.after = self.after.max(page.through);
                let encryption = self.encryption.as_deref();
                let events = |events: Vec<Event>| -> Vec<Arc<Event>> {
                    let events = events.into_iter().map(Arc::new);
                    events.map(|event| decrypted(encryption, &event)).collect()
                };
                self.queue.extend(
                    page.revisions
                        .into_iter()
                        .map(|revision_events| WatchBatch {
                            revision: revision_events.revision,
                            events: events(revision_events.events),
                        }),
                );
                Ok(Fetched::FromStore)
            }
        }
    }
}

/// Returns the events of one revision within a key range.
pub(crate) fn events_at(
    applied: &Applied,
    engine: &dyn Engine,
    encryption: Option<&dyn Encryption>,
    (start, end): (&[u8], &[u8]),
    revision: Revision,
) -> Result<Vec<Arc<Event>>, WatchError> {
    if let Some(buffered) = applied.buffered(revision) {
        let events = buffered
            .events
            .iter()
            .filter(|event| in_range(&event.kv.key, start, end));
        return Ok(events.map(|event| decrypted(encryption, event)).collect());
    }
    let page = applied.space.read(engine, |view| {
        trireme_state::events(view, start, end, revision.saturating_sub(1), 1)
    })?;
    let events = page
        .revisions
        .into_iter()
        .filter(|found| found.revision == revision)
        .flat_map(|found| found.events);
    Ok(events
        .map(|event| decrypted(encryption, &Arc::new(event)))
        .collect())
}

fn decrypted(encryption: Option<&dyn Encryption>, event: &Arc<Event>) -> Arc<Event> {
    encryption.map_or_else(
        || event.clone(),
        |encryption| decrypt_event(encryption, event),
    )
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.applied.unregister(self.id, &self.watcher);
        self.watcher.wake.notify_one();
    }
}
