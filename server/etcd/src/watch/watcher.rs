//! The state of a single watch.

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use trireme_proto_etcd::{self as pb, EventType, Filter};
use trireme_raft::{Replica, Watch, WatchBatch, WatchError};
use trireme_state::{Event, EventKind, Revision, etcd};

/// The start revision with which a client requests only future events.
const START_AT_NEXT_REVISION: i64 = 0;

/// One watch of a stream.
pub struct Watcher {
    pub request: pb::WatchCreateRequest,
    source: EventSource,
    /// The state of authentication in which the user's permissions were last checked.
    auth_state: AuthState,
    /// True while the stream has a future that waits for the next change of this watch.
    is_waiting: bool,
    /// True if no event was sent in the current progress interval.
    is_idle: bool,
    is_progress_due: bool,
    _permit: OwnedSemaphorePermit,
}

enum EventSource {
    Replica(Watch),
    /// The start revision was already compacted. As in etcd, such a watch is first created and then cancelled.
    Compacted,
}

/// The values that change whenever the permissions of a user may have changed.
#[derive(PartialEq)]
struct AuthState {
    is_enabled: bool,
    revision: u64,
}

impl AuthState {
    fn of(state: &pb::State) -> AuthState {
        AuthState {
            is_enabled: state.auth_enabled,
            revision: state.auth_revision,
        }
    }
}

/// The events of one or more complete revisions.
pub struct Page {
    batches: Vec<WatchBatch>,
    /// The revision up to which the watch has now returned all events.
    pub revision: Revision,
    /// True if another page may be ready.
    pub has_more: bool,
}

/// The reason why a watch cannot return its next page.
pub enum PageError {
    /// The start revision was already compacted when the watch was created.
    StartCompacted,
    Read(WatchError),
}

impl Watcher {
    /// Starts a watch on `range`, the MVCC bounds of the request. The request must have been authorized in `state`.
    pub fn start(
        replica: &Replica,
        request: pb::WatchCreateRequest,
        range: (Bytes, Bytes),
        state: &pb::State,
        permit: OwnedSemaphorePermit,
    ) -> Watcher {
        let first_revision = match request.start_revision {
            START_AT_NEXT_REVISION => state.revision + 1,
            revision => revision,
        };
        let source = match replica.watch_etcd(range, first_revision as Revision - 1) {
            Ok(watch) if first_revision >= state.compacted => EventSource::Replica(watch),
            _ => EventSource::Compacted,
        };

        Watcher {
            request,
            source,
            auth_state: AuthState::of(state),
            is_waiting: false,
            is_idle: true,
            is_progress_due: false,
            _permit: permit,
        }
    }

    /// Returns the next page of events up to revision `until`, without waiting. The page may be empty.
    pub fn take_page(&mut self, until: Revision) -> Result<Page, PageError> {
        let EventSource::Replica(watch) = &mut self.source else {
            return Err(PageError::StartCompacted);
        };
        let (batches, has_more) = watch.take_until(until).map_err(PageError::Read)?;
        Ok(Page {
            batches,
            revision: watch.revision(),
            has_more,
        })
    }

    /// Returns the events of a page that pass the client's filters. If there are any, the watch is no longer idle.
    pub fn select_events(&mut self, page: &Page, compact_revision: i64) -> Vec<pb::Event> {
        let events: Vec<_> = page
            .batches
            .iter()
            .flat_map(|batch| &batch.events)
            .filter_map(|event| self.client_event(event, compact_revision))
            .collect();
        if !events.is_empty() {
            self.is_idle = false;
        }
        events
    }

    /// Converts an event to its protobuf message. Returns `None` if the client filters out its type.
    fn client_event(&self, event: &Event, compact_revision: i64) -> Option<pb::Event> {
        let (event_type, filter) = match event.kind {
            EventKind::Put => (EventType::Put, Filter::Noput),
            EventKind::Delete => (EventType::Delete, Filter::Nodelete),
        };
        if self.request.filters.contains(&filter.into()) {
            return None;
        }

        // As in etcd, the previous value is omitted once the revision before the event has been compacted.
        let includes_previous =
            self.request.prev_kv && event.kv.mod_revision as i64 > compact_revision;
        let previous = event.previous.as_ref().filter(|_| includes_previous);
        Some(pb::Event {
            r#type: event_type.into(),
            kv: Some(etcd::key_value(event.kv.clone())),
            prev_kv: previous.cloned().map(etcd::key_value),
        })
    }

    /// Records the current state of authentication. Returns true if it has changed, so that permissions must be checked again.
    pub fn update_auth_state(&mut self, state: &pb::State) -> bool {
        let current = AuthState::of(state);
        let has_changed = self.auth_state != current;
        self.auth_state = current;
        has_changed
    }

    /// Returns a future that completes when the watch may have new events, unless such a future already exists.
    pub fn start_waiting(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        match &self.source {
            EventSource::Replica(watch) if !self.is_waiting => {
                self.is_waiting = true;
                Some(watch.changed())
            }
            _ => None,
        }
    }

    /// Records that the future from [`Watcher::start_waiting`] has completed.
    pub fn stop_waiting(&mut self) {
        self.is_waiting = false;
    }

    /// Starts the next progress interval. A notification is due if the watch was idle during the previous one.
    pub fn start_progress_interval(&mut self) {
        self.is_progress_due = self.is_idle;
        self.is_idle = true;
    }

    /// Returns true if a periodic progress notification is due, and clears that flag.
    pub fn take_due_progress(&mut self) -> bool {
        std::mem::take(&mut self.is_progress_due)
    }
}
