//! The Watch service. One call is a stream on which a client creates and cancels any number of watches.
//!
//! Events are read only when the client can receive them, so a slow client holds at most one page in memory. It catches up
//! from the store, or receives a compaction error.

mod outbox;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, Fuse, FuturesUnordered, StreamExt};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use trireme_proto_etcd::watch_request::Action;
use trireme_proto_etcd::{self as pb, WatchResponse};
use trireme_raft::WatchError;
use trireme_state::Revision;
use trireme_state::etcd::{self, Code, Error};

use self::outbox::Outbox;
use self::watcher::{PageError, Watcher};
use crate::Result;
use crate::message::{MessageStream, decode};
use crate::session::Session;

/// The watch ID of a response that concerns all watches of a stream, or none.
const NO_WATCH_ID: i64 = -1;
/// The watch ID with which a client leaves the choice of the ID to the server.
const AUTO_WATCH_ID: i64 = 0;

/// Handles `Watch.Watch`. The responses continue after the client has closed its request stream.
pub fn watch(session: Session, requests: MessageStream) -> MessageStream {
    let watches = Box::new(WatchStream::new(session, requests));
    let responses = stream::try_unfold(watches, |mut watches| async {
        let response = watches.next_response().await?;
        Ok(Some((response, watches)))
    });
    responses.boxed_local()
}

/// The reason why a watch was not created. Its text, which is etcd's, is the `cancel_reason` of the response.
#[derive(Debug, thiserror::Error)]
enum CreateError {
    #[error(transparent)]
    PermissionDenied(#[from] PermissionDenied),
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    #[error("{}", Error::COMPACTED)]
    NegativeRevision,
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    #[error(transparent)]
    LimitReached(Error),
}

/// The user may not read the range of a watch.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = PermissionDenied desc = {0}")]
struct PermissionDenied(Error);

/// The reason why an existing watch is cancelled.
enum CancelReason {
    /// The client requested it.
    Requested,
    /// The next events are no longer available. The client can start again at `compact_revision`.
    Compacted { compact_revision: i64 },
    /// The user has lost the permission to read the range.
    PermissionDenied(PermissionDenied),
}

/// The state of one Watch call.
struct WatchStream {
    session: Session,
    requests: Fuse<MessageStream>,
    watchers: BTreeMap<i64, Watcher>,
    /// The lowest ID that the server may assign to the next watch.
    next_id: i64,
    /// The IDs of the watches that may have events. They are served round-robin.
    ready: BTreeSet<i64>,
    last_served_id: i64,
    /// A future for each watch that has caught up. It returns the ID of the watch when there may be new events.
    wakeups: FuturesUnordered<LocalBoxFuture<'static, i64>>,
    /// The revision of a progress notification that the client has requested. No later event is sent before it.
    requested_progress: Option<Revision>,
    /// The highest revision that any watch has sent.
    highest_sent_revision: Revision,
    progress_ticks: Interval,
    outbox: Outbox,
    /// The generation of the key space to which the revisions of the watches belong.
    generation: u64,
}

impl WatchStream {
    fn new(session: Session, requests: MessageStream) -> WatchStream {
        let interval = session.server.config.progress_interval;
        let mut progress_ticks = tokio::time::interval_at(Instant::now() + interval, interval);
        progress_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        WatchStream {
            generation: session.server.generation(),
            outbox: Outbox::new(session.server.clone()),
            session,
            requests: requests.fuse(),
            watchers: BTreeMap::new(),
            next_id: 0,
            ready: BTreeSet::new(),
            last_served_id: 0,
            wakeups: FuturesUnordered::new(),
            requested_progress: None,
            highest_sent_revision: 0,
            progress_ticks,
        }
    }

    /// Handles requests and reads events until there is a response, and returns it.
    async fn next_response(&mut self) -> Result<Bytes> {
        loop {
            if let Some(response) = self.outbox.pop() {
                return Ok(response);
            }

            if self.ready.is_empty()
                && let Some(revision) = self.requested_progress.take()
            {
                self.send_requested_progress(revision)?;
                continue;
            }

            tokio::select! {
                biased;
                Some(watch_id) = self.wakeups.next() => self.wake(watch_id),
                Some(request) = self.requests.next(), if self.requested_progress.is_none() => {
                    self.handle_request(decode(request?)?)?;
                }
                _ = self.progress_ticks.tick() => self.start_progress_interval(),
                () = tokio::task::consume_budget(), if !self.ready.is_empty() => self.serve_next_watch()?,
            }
        }
    }

    fn wake(&mut self, watch_id: i64) {
        if let Some(watcher) = self.watchers.get_mut(&watch_id) {
            watcher.stop_waiting();
        }
        self.ready.insert(watch_id);
    }

    fn handle_request(&mut self, request: pb::WatchRequest) -> Result<()> {
        let state = self.session.server.replica.etcd_state();
        match request.action {
            Some(Action::CreateRequest(create)) => self.handle_create(create, &state),
            Some(Action::CancelRequest(cancel)) => {
                self.cancel(cancel.watch_id, CancelReason::Requested)
            }
            Some(Action::ProgressRequest(_)) => {
                self.request_progress(state.revision);
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn handle_create(&mut self, request: pb::WatchCreateRequest, state: &pb::State) -> Result<()> {
        let mut response = WatchResponse {
            created: true,
            ..Default::default()
        };
        match self.create(request, state) {
            Ok(watch_id) => response.watch_id = watch_id,
            Err(error) => {
                response.watch_id = NO_WATCH_ID;
                response.canceled = true;
                response.cancel_reason = error.to_string();
            }
        }
        self.outbox.push(state.revision, response)
    }

    /// Validates and starts a watch, and returns its ID.
    fn create(
        &mut self,
        mut request: pb::WatchCreateRequest,
        state: &pb::State,
    ) -> std::result::Result<i64, CreateError> {
        if request.key.is_empty() {
            // As in etcd, an empty key stands for the smallest key.
            request.key = Bytes::from_static(&[0]);
        }
        authorize(&self.session, &request)?;

        let range = etcd::bounds(&request.key, &request.range_end);
        let (start, end) = &range;
        if !end.is_empty() && start >= end {
            return Err(CreateError::EmptyRange);
        }
        if request.start_revision < 0 {
            return Err(CreateError::NegativeRevision);
        }

        let watch_id = self.assign_id(request.watch_id)?;
        let server = &self.session.server;
        let permit = server
            .limits
            .admit_watch()
            .map_err(CreateError::LimitReached)?;
        let watcher = Watcher::start(&server.replica, request, range, state, permit);

        // From here on, the replica keeps the events for this watch.
        server.dispatch_changes();
        server.watch_created.notify_one();

        self.watchers.insert(watch_id, watcher);
        self.ready.insert(watch_id);
        Ok(watch_id)
    }

    /// Returns the ID that the client has chosen, or the next free one if it has not chosen any.
    fn assign_id(&mut self, requested_id: i64) -> std::result::Result<i64, CreateError> {
        if requested_id != AUTO_WATCH_ID {
            if self.watchers.contains_key(&requested_id) {
                return Err(CreateError::DuplicateId);
            }
            return Ok(requested_id);
        }

        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let watch_id = self.next_id;
        self.next_id += 1;
        Ok(watch_id)
    }

    /// Removes a watch, and notifies the client. An unknown ID is ignored.
    fn cancel(&mut self, watch_id: i64, reason: CancelReason) -> Result<()> {
        if self.watchers.remove(&watch_id).is_none() {
            return Ok(());
        }

        let mut response = WatchResponse {
            watch_id,
            canceled: true,
            ..Default::default()
        };
        match reason {
            CancelReason::Requested => {}
            CancelReason::Compacted { compact_revision } => {
                response.compact_revision = compact_revision
            }
            CancelReason::PermissionDenied(denial) => response.cancel_reason = denial.to_string(),
        }
        self.outbox.push(self.session.server.revision(), response)
    }

    /// Handles a progress request. The notification is sent when all watches have caught up with `revision`.
    fn request_progress(&mut self, revision: i64) {
        // A client resumes from the notified revision, which must not precede the start of any of its watches.
        let has_future_watch = self
            .watchers
            .values()
            .any(|watcher| watcher.request.start_revision > revision + 1);
        if has_future_watch {
            return;
        }

        self.session.server.dispatch_changes();
        let revision = revision as Revision;
        self.requested_progress = (revision >= self.highest_sent_revision).then_some(revision);
        self.ready.extend(self.watchers.keys());
    }

    fn send_requested_progress(&mut self, revision: Revision) -> Result<()> {
        // The watches have held back their events after this revision.
        self.ready.extend(self.watchers.keys());

        let response = WatchResponse {
            watch_id: NO_WATCH_ID,
            ..Default::default()
        };
        self.outbox.push(revision as i64, response)
    }

    /// Schedules a progress notification for each watch that has requested them and was idle during the last interval.
    fn start_progress_interval(&mut self) {
        for (watch_id, watcher) in &mut self.watchers {
            if watcher.request.progress_notify {
                watcher.start_progress_interval();
                self.ready.insert(*watch_id);
            }
        }
    }

    /// Removes the next watch from the ready set, in round-robin order, and returns its ID.
    fn pop_ready(&mut self) -> Option<i64> {
        let mut later = self
            .ready
            .range((Bound::Excluded(self.last_served_id), Bound::Unbounded));
        let watch_id = *later.next().or(self.ready.first())?;
        self.ready.remove(&watch_id);
        self.last_served_id = watch_id;
        Some(watch_id)
    }

    /// Sends one page of events of the next ready watch.
    fn serve_next_watch(&mut self) -> Result<()> {
        let Some(watch_id) = self.pop_ready() else {
            return Ok(());
        };
        let Some(watcher) = self.watchers.get_mut(&watch_id) else {
            // The watch was cancelled after it became ready.
            return Ok(());
        };

        let page = watcher.take_page(self.requested_progress.unwrap_or(Revision::MAX));
        // Read the state after the page, so that the permissions are at least as recent as the events.
        let state = self.session.server.replica.etcd_state();
        if state.generation != self.generation {
            return Err(Error::KEY_SPACE_REPLACED);
        }
        let page = match page {
            Ok(page) => page,
            Err(error) => return self.handle_page_error(watch_id, error, &state),
        };
        if watcher.update_auth_state(&state)
            && let Err(denial) = authorize(&self.session, &watcher.request)
        {
            return self.cancel(watch_id, CancelReason::PermissionDenied(denial));
        }

        if page.has_more {
            self.ready.insert(watch_id);
        } else if let Some(changed) = watcher.start_waiting() {
            self.wakeups
                .push(changed.map(move |()| watch_id).boxed_local());
        }

        let events = watcher.select_events(&page, state.compacted);
        let revision = page.revision as i64;
        let is_progress_due = watcher.take_due_progress() && revision <= state.revision;
        if events.is_empty() && !is_progress_due {
            return Ok(());
        }
        self.highest_sent_revision = self.highest_sent_revision.max(page.revision);
        self.outbox
            .push_events(watch_id, revision, events, watcher.request.fragment)
    }

    /// Cancels a watch whose events have been compacted. A storage error fails the whole stream.
    fn handle_page_error(
        &mut self,
        watch_id: i64,
        error: PageError,
        state: &pb::State,
    ) -> Result<()> {
        let compact_revision = match error {
            PageError::StartCompacted => state.compacted,
            PageError::Read(WatchError::Compacted { oldest, .. }) => oldest as i64 + 1,
            PageError::Read(WatchError::Storage(cause)) => {
                return Err(Error::new(Code::INTERNAL, cause));
            }
        };
        self.cancel(watch_id, CancelReason::Compacted { compact_revision })
    }
}

/// Checks that the user may read the range of a watch.
fn authorize(
    session: &Session,
    request: &pb::WatchCreateRequest,
) -> std::result::Result<(), PermissionDenied> {
    let Some(user) = &session.user else {
        return Ok(());
    };
    let read = pb::Request::Range(pb::RangeRequest {
        key: request.key.clone(),
        range_end: request.range_end.clone(),
        ..Default::default()
    });
    session
        .server
        .read(|store| store.authorize(user, &read))
        .map_err(PermissionDenied)
}
