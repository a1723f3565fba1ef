//! The watch verb: streams a collection's changes from a revision, without gaps or duplicates.

mod frame;
mod shared_log;
mod source;

use frame::convert;
pub(crate) use frame::{
    EventType, FrameCache, SharedEvent, frame, line, partial_frame, to_protobuf,
};
pub(crate) use shared_log::SharedLogs;
use source::Source;

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;
use trireme_model::kinds::Kind;
use trireme_model::status::{FieldError, Status};
use trireme_raft::WatchError;
use trireme_state::{EventKind, KeyValue, Revision};

use super::list::{Cursor, ListRequest, MAX_BUFFERED_BYTES, VersionMatch};
use super::{Caller, Selection, parse_version};
use crate::metrics::GaugeGuard;
use crate::registry::Registry;
use crate::request::route::Target;
use crate::request::{errors, offload};
use crate::storage::document::Document;
use crate::storage::store::{Freshness, node_name, range_error};

/// A watch without a timeout ends after a random time between `MIN_TIMEOUT` and `MAX_TIMEOUT`, as in kube-apiserver.
/// The clients then reconnect, which spreads them over all servers again after a server was down.
const MIN_TIMEOUT: Duration = Duration::from_secs(1800);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval between bookmarks on an idle watch. With kube-apiserver's interval of one minute, the revision of a
/// client's last bookmark could be compacted before the client resumes from it. A bookmark costs only about 200 bytes.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between bookmarks on the watches that every node has, of which there are tens of thousands.
const NODE_BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(crate) struct WatchRequest {
    pub target: Target,
    pub selection: Selection,
    pub resource_version: String,
    pub version_match: VersionMatch,
    pub send_initial_events: Option<bool>,
    pub bookmarks: bool,
    pub timeout: Option<Duration>,
    /// True if a watch of all Nodes may skip the writes that do not concern other nodes.
    pub topology_only: bool,
}

pub(crate) enum Item {
    /// An object that existed when the watch started.
    Initial(Document),
    Event {
        event_type: EventType,
        shared: Arc<SharedEvent>,
    },
    Bookmark {
        revision: Revision,
        initial_events_end: bool,
    },
    /// An error that ends the watch.
    Error(Status),
}

/// An open watch. A consumer that falls behind reads the missed events from the store, as long as they have not been
/// compacted.
pub(crate) struct Watcher {
    registry: Arc<Registry>,
    pub kind: Kind,
    selection: Selection,
    /// The objects that existed when the watch started, until they have all been sent.
    initial: Option<Box<Cursor>>,
    /// True if the objects that existed when the watch started are too many to hold in memory.
    pub starts_large: bool,
    /// True if the watch must send an `initial-events-end` bookmark after it has sent the objects that existed at its
    /// start.
    mark_initial_end: bool,
    source: Option<Source>,
    failure: Option<Status>,
    bookmarks: bool,
    revision: Revision,
    sent_revision: Revision,
    /// Total size of the events that the selectors have filtered out since the watch last yielded for that reason.
    filtered_bytes: usize,
    bookmark_interval: Duration,
    next_bookmark: Instant,
    deadline: Instant,
    _gauge: GaugeGuard,
}

pub(crate) async fn watch(caller: &Caller<'_>, request: WatchRequest) -> Result<Watcher, Status> {
    caller
        .authorize("watch", &request.target, Some(&request.selection))
        .await?;
    check_options(&request)?;
    let store = &caller.registry.store;
    store.check_quorum_contact().await?;

    let version = parse_version(&request.resource_version)?;
    let kind = request.target.kind.clone();
    let sends_initial = request
        .send_initial_events
        .unwrap_or(version.unwrap_or(0) == 0);
    let mut failure = None;
    let mut initial = None;
    let mut starts_large = false;
    let after = if sends_initial {
        let list = ListRequest {
            selection: request.selection.clone(),
            resource_version: request.resource_version.clone(),
            version_match: match version {
                Some(version) if version > 0 => VersionMatch::NotOlderThan,
                _ => VersionMatch::Unset,
            },
            ..ListRequest::of(request.target.clone())
        };
        let cursor = initial.insert(Box::new(Cursor::open(caller.registry, list).await?));
        starts_large = !cursor.fill(MAX_BUFFERED_BYTES).await?;
        cursor.revision()
    } else if let Some(revision) = version.filter(|revision| *revision > 0) {
        // Do not wait for the cluster to reach the revision: the watch would skip the writes up to it.
        if !store.has_reached(revision).await? {
            failure = Some(errors::version_from_the_future(revision, store.revision()));
        }
        revision
    } else {
        let freshness = match version {
            None => Freshness::Linearizable,
            Some(_) => Freshness::Any,
        };
        store.ensure_fresh(freshness).await?;
        store.revision()
    };

    // As in kube-apiserver, an error that occurs after the request has been validated is sent as an `ERROR` watch event
    // instead of an HTTP error.
    let opened = match failure {
        Some(status) => Err(status),
        None => Source::open(caller.registry, &request, after).map_err(range_error),
    };
    let (source, failure) = match opened {
        Ok(source) => (Some(source), None),
        Err(status) => (None, Some(status)),
    };
    let timeout = request
        .timeout
        .filter(|timeout| !timeout.is_zero())
        .unwrap_or_else(|| rand::rng().random_range(MIN_TIMEOUT..MAX_TIMEOUT));
    let is_indexed = matches!(source, Some(Source::Indexed(_)));
    let bookmark_interval = match is_indexed || caller.identity.node().is_some() {
        true => NODE_BOOKMARK_INTERVAL,
        false => BOOKMARK_INTERVAL,
    };
    let now = Instant::now();
    Ok(Watcher {
        registry: caller.registry.clone(),
        kind,
        selection: request.selection,
        initial,
        starts_large,
        mark_initial_end: request.bookmarks && request.send_initial_events == Some(true),
        source,
        failure,
        bookmarks: request.bookmarks,
        revision: after,
        sent_revision: after,
        filtered_bytes: 0,
        bookmark_interval,
        next_bookmark: now + bookmark_interval,
        deadline: now + timeout,
        _gauge: caller.registry.metrics.watcher(),
    })
}

fn check_options(request: &WatchRequest) -> Result<(), Status> {
    let forbidden = |field: &str, detail: &str| {
        let error = FieldError::forbidden(field, detail);
        Err(Status::invalid_kind(
            "meta.k8s.io",
            "ListOptions",
            "",
            vec![error],
        ))
    };
    match (request.send_initial_events, request.version_match) {
        (Some(_), VersionMatch::NotOlderThan) | (None, VersionMatch::Unset) => Ok(()),
        (Some(_), _) => forbidden(
            "resourceVersionMatch",
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ),
        (None, _) => forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        ),
    }
}

impl Watcher {
    /// Returns the next non-empty batch of items, or `None` when the watch has ended.
    pub async fn next(&mut self) -> Option<Vec<Item>> {
        // Boxed so that the future of every later call does not have room for reading a list.
        if self.initial.is_some()
            && let Some(items) = Box::pin(self.next_initial()).await
        {
            return Some(items);
        }

        if self.mark_initial_end {
            self.mark_initial_end = false;
            self.sent_revision = self.revision;
            return Some(vec![Item::Bookmark {
                revision: self.revision,
                initial_events_end: true,
            }]);
        }

        if let Some(status) = self.failure.take() {
            self.source = None;
            return Some(vec![Item::Error(status)]);
        }
        loop {
            let source = self.source.as_mut()?;
            let wake = self.next_bookmark.min(self.deadline);
            let received = tokio::select! {
                received = tokio::time::timeout_at(wake, source.next(&self.registry, &self.kind)) => received,
                // End immediately on shutdown, so that clients reconnect to another server instead of being cut off at
                // the drain timeout.
                () = self.registry.closing.cancelled() => return None,
                // Without a quorum no events can arrive. End the watch so that the client reconnects to another server.
                () = self.registry.quorum.lost() => return None,
            };
            // If the CRD was deleted, end the watch once it has sent the deletions of the objects.
            let has_events = matches!(&received, Ok(Some(Ok(batch))) if !batch.events.is_empty());
            match self.registry.current_kind(&self.kind) {
                Some(kind) => self.kind = kind,
                None if has_events => {}
                None => return None,
            }

            let batch = match received {
                Ok(Some(Ok(batch))) => batch,
                Ok(Some(Err(error))) => {
                    self.source = None;
                    return Some(vec![Item::Error(watch_failure(error))]);
                }
                Ok(None) => return None,
                Err(_) => {
                    self.revision = self.revision.max(source.revision());
                    let now = Instant::now();
                    if now >= self.deadline {
                        self.source = None;
                    }
                    self.next_bookmark = now + self.bookmark_interval;
                    if self.bookmarks && self.revision > self.sent_revision {
                        self.sent_revision = self.revision;
                        return Some(vec![Item::Bookmark {
                            revision: self.revision,
                            initial_events_end: false,
                        }]);
                    }
                    continue;
                }
            };
            self.revision = self.revision.max(batch.revision);
            self.registry.metrics.count_watch_events(batch.events.len());

            offload::if_large_read(batch.bytes).await;
            if let Err(status) = convert(&self.registry.egress, &self.kind, &batch.events).await {
                self.source = None;
                return Some(vec![Item::Error(status)]);
            }

            let mut items = Vec::with_capacity(batch.events.len());
            for shared in batch.events {
                match self.classify(&shared) {
                    Ok(Some(event_type)) => items.push(Item::Event { event_type, shared }),
                    Ok(None) => {}
                    Err(status) => {
                        self.source = None;
                        items.push(Item::Error(status));
                        return Some(items);
                    }
                }
            }

            if !items.is_empty() {
                self.sent_revision = self.revision;
                return Some(items);
            }

            // A watch that catches up on events that its selectors filter out never waits, so it must yield explicitly.
            self.filtered_bytes += batch.bytes;
            if self.filtered_bytes >= offload::MIN_READ_BYTES {
                self.filtered_bytes = 0;
                tokio::task::yield_now().await;
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns the next batch of the objects that existed when the watch started, or `None` if all have been returned.
    async fn next_initial(&mut self) -> Option<Vec<Item>> {
        let mut cursor = self.initial.take()?;
        while !cursor.is_done() {
            match cursor.next_chunk().await {
                Ok(chunk) if chunk.items.is_empty() => {}
                Ok(chunk) => {
                    self.initial = Some(cursor);
                    return Some(chunk.items.into_iter().map(Item::Initial).collect());
                }
                Err(status) => {
                    // End the watch without the `initial-events-end` bookmark, because objects are missing.
                    (self.source, self.failure, self.mark_initial_end) = (None, None, false);
                    return Some(vec![Item::Error(status)]);
                }
            }
        }
        None
    }

    /// Returns the event type that this watcher sees, depending on whether its selectors match the object before and
    /// after the event.
    fn classify(&self, shared: &SharedEvent) -> Result<Option<EventType>, Status> {
        let deleted = shared.event().kind == EventKind::Delete;
        let existed = shared.event().previous.is_some();
        if self.selection.is_everything() {
            return Ok(Some(match (deleted, existed) {
                (true, _) => EventType::Deleted,
                (false, true) => EventType::Modified,
                (false, false) => EventType::Added,
            }));
        }

        let selection = &self.selection;
        let event = shared.event();
        let has_one_requirement =
            selection.labels.is_everything() && selection.fields.requirements().len() == 1;
        let (before, after) = match selection.single_node(&self.kind) {
            // The watch of a node agent needs no decoded pods.
            Some(node) if has_one_requirement => {
                let matches = |kv: &KeyValue| node_name(&kv.value).as_deref() == Some(node);
                (
                    event.previous.as_ref().is_some_and(matches),
                    !deleted && matches(&event.kv),
                )
            }
            _ => {
                let matches = |object: Option<&_>| {
                    object.is_some_and(|object| selection.matches(&self.kind, object))
                };
                (
                    existed && matches(shared.previous()?),
                    !deleted && matches(shared.current()?),
                )
            }
        };
        Ok(match (before, after) {
            (true, true) => Some(EventType::Modified),
            (false, true) => Some(EventType::Added),
            (true, false) => Some(EventType::Deleted),
            (false, false) => None,
        })
    }
}

fn watch_failure(error: WatchError) -> Status {
    match error {
        WatchError::Compacted { after, oldest } => {
            Status::expired(format!("too old resource version: {after} ({oldest})"))
        }
        WatchError::Storage(message) => {
            Status::internal(format!("failed to read from storage: {message}"))
        }
    }
}
