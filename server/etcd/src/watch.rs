//! The Watch service. Events are read only when the client can take them, so a slow client holds one page at most. It
//! catches up from the store, or gets a compaction error.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, Fuse, FuturesUnordered, StreamExt};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use trireme_proto_etcd::watch_request::Action;
use trireme_proto_etcd::{self as pb, EventType, Filter, WatchResponse};
use trireme_raft::{Watch, WatchError};
use trireme_state::etcd::{self, Code, Error};
use trireme_state::{Event, EventKind, Revision};

use crate::limits::MAX_MESSAGE_BYTES;
use crate::server::{Answer, Session};
use crate::{Messages, Result, grpc};

/// The ID of a response that concerns all watches of a stream, or none.
const NO_WATCH: i64 = -1;
/// A response ends with the revision at which it reaches this size. Most gRPC libraries accept 4 MiB.
const RESPONSE_BYTES: usize = 1 << 20;

struct Watcher {
    /// `None` if the start revision was already compacted.
    watch: Option<Watch>,
    request: pb::WatchCreateRequest,
    /// The permissions were last checked in this state of authentication.
    checked: (bool, u64),
    is_waiting: bool,
    /// True if no event was sent in the current progress interval.
    is_idle: bool,
    owes_progress: bool,
    _permit: OwnedSemaphorePermit,
}

struct Stream {
    session: Session,
    requests: Fuse<Messages>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// The watches that may have events. They take turns in the order of their IDs.
    ready: BTreeSet<i64>,
    last_served: i64,
    waiting: FuturesUnordered<LocalBoxFuture<'static, i64>>,
    /// The revision of a requested progress notification. No later event is sent before it.
    progress: Option<Revision>,
    /// The highest revision that any watch has sent.
    newest: Revision,
    ticks: Interval,
    outbox: VecDeque<Bytes>,
}

impl Session {
    pub fn watch(self, requests: Messages) -> Messages {
        let interval = self.server.config.progress_interval;
        let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let state = Box::new(Stream {
            session: self,
            requests: requests.fuse(),
            watchers: BTreeMap::new(),
            next_id: 0,
            ready: BTreeSet::new(),
            last_served: 0,
            waiting: FuturesUnordered::new(),
            progress: None,
            newest: 0,
            ticks,
            outbox: VecDeque::new(),
        });
        stream::try_unfold(state, |mut state| async {
            Ok(Some((state.next().await?, state)))
        })
        .boxed_local()
    }

    /// Returns the reason for which the user may not watch a range.
    fn denial(&self, request: &pb::WatchCreateRequest) -> Option<String> {
        let range = pb::Request::Range(pb::RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            ..Default::default()
        });
        let user = self.user.as_ref()?;
        let error = self
            .server
            .read(|store| store.authorize(user, &range))
            .err()?;
        Some(format!("rpc error: code = PermissionDenied desc = {error}"))
    }
}

fn convert(event: &Event, request: &pb::WatchCreateRequest, compacted: i64) -> Option<pb::Event> {
    let (kind, filter) = match event.kind {
        EventKind::Put => (EventType::Put, Filter::Noput),
        EventKind::Delete => (EventType::Delete, Filter::Nodelete),
    };
    let previous = event
        .previous
        .as_ref()
        .filter(|_| request.prev_kv && event.kv.mod_revision as i64 > compacted);
    (!request.filters.contains(&filter.into())).then(|| pb::Event {
        r#type: kind.into(),
        kv: Some(etcd::key_value(event.kv.clone())),
        prev_kv: previous.cloned().map(etcd::key_value),
    })
}

impl Stream {
    async fn next(&mut self) -> Result<Bytes> {
        loop {
            if let Some(message) = self.outbox.pop_front() {
                return Ok(message);
            }
            if let Some(revision) = self.progress.take_if(|_| self.ready.is_empty()) {
                self.ready.extend(self.watchers.keys());
                self.send(
                    revision as i64,
                    WatchResponse {
                        watch_id: NO_WATCH,
                        ..Default::default()
                    },
                )?;
                continue;
            }
            tokio::select! {
                biased;
                Some(id) = self.waiting.next() => {
                    self.watchers.entry(id).and_modify(|it| it.is_waiting = false);
                    self.ready.insert(id);
                }
                Some(request) = self.requests.next(), if self.progress.is_none() => self.handle(grpc::decode(request?)?)?,
                _ = self.ticks.tick() => self.start_interval(),
                () = tokio::task::consume_budget(), if !self.ready.is_empty() => self.serve_next()?,
            }
        }
    }

    fn send(&mut self, revision: i64, response: WatchResponse) -> Result<()> {
        self.outbox
            .push_back(self.session.server.frame(Answer::new(revision, response))?);
        Ok(())
    }

    fn cancel(&mut self, watch_id: i64, response: WatchResponse) -> Result<()> {
        match self.watchers.remove(&watch_id) {
            Some(_) => self.send(
                self.session.server.revision(),
                WatchResponse {
                    watch_id,
                    canceled: true,
                    ..response
                },
            ),
            None => Ok(()),
        }
    }

    fn handle(&mut self, request: pb::WatchRequest) -> Result<()> {
        let state = self.session.server.replica.etcd_state();
        match request.action {
            Some(Action::CreateRequest(request)) => {
                let response = match self.create(request, &state) {
                    Ok(watch_id) => WatchResponse {
                        watch_id,
                        ..Default::default()
                    },
                    Err(cancel_reason) => WatchResponse {
                        watch_id: NO_WATCH,
                        canceled: true,
                        cancel_reason,
                        ..Default::default()
                    },
                };
                self.send(
                    state.revision,
                    WatchResponse {
                        created: true,
                        ..response
                    },
                )
            }
            Some(Action::CancelRequest(request)) => {
                self.cancel(request.watch_id, WatchResponse::default())
            }
            // A client resumes from the notified revision, which must not precede the start of any of its watches.
            Some(Action::ProgressRequest(_))
                if self
                    .watchers
                    .values()
                    .all(|it| it.request.start_revision <= state.revision + 1) =>
            {
                self.session.server.dispatch();
                self.progress = Some(state.revision as Revision).filter(|it| *it >= self.newest);
                self.ready.extend(self.watchers.keys());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn create(
        &mut self,
        mut request: pb::WatchCreateRequest,
        state: &pb::State,
    ) -> std::result::Result<i64, String> {
        let server = &self.session.server;
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        self.session.denial(&request).map_or(Ok(()), Err)?;
        let (start, end) = etcd::bounds(&request.key, &request.range_end);
        if !end.is_empty() && start >= end {
            return Err("mvcc: watcher range is empty".into());
        }
        if request.start_revision < 0 {
            return Err(Error::COMPACTED.to_string());
        }
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..)
                .find(|it| !self.watchers.contains_key(it))
                .unwrap_or_default();
            self.next_id = id + 1;
        } else if self.watchers.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        let _permit = server
            .limits
            .watches
            .clone()
            .try_acquire_owned()
            .map_err(|_| Error::TOO_MANY_WATCHES.to_string())?;

        let first = if request.start_revision == 0 {
            state.revision + 1
        } else {
            request.start_revision
        };
        let watch = server
            .replica
            .watch_etcd((start, end), first as Revision - 1)
            .ok()
            .filter(|_| first >= state.compacted);
        // From here on, the replica keeps the events for this watch.
        server.dispatch();
        server.watch_created.notify_one();
        self.watchers.insert(
            id,
            Watcher {
                watch,
                request,
                checked: (state.auth_enabled, state.auth_revision),
                is_waiting: false,
                is_idle: true,
                owes_progress: false,
                _permit,
            },
        );
        self.ready.insert(id);
        Ok(id)
    }

    fn start_interval(&mut self) {
        for (id, watcher) in self
            .watchers
            .iter_mut()
            .filter(|it| it.1.request.progress_notify)
        {
            watcher.owes_progress = std::mem::replace(&mut watcher.is_idle, true);
            self.ready.insert(*id);
        }
    }

    /// Sends one page of the next ready watch.
    fn serve_next(&mut self) -> Result<()> {
        let next = self
            .ready
            .range((Bound::Excluded(self.last_served), Bound::Unbounded))
            .chain(&self.ready)
            .next();
        let id = next.copied().unwrap_or_default();
        self.last_served = id;
        self.ready.remove(&id);

        let Some(watcher) = self.watchers.get_mut(&id) else {
            return Ok(());
        };
        let page = watcher.watch.as_mut().map(|watch| {
            (
                watch.take_until(self.progress.unwrap_or(Revision::MAX)),
                watch,
            )
        });
        let state = self.session.server.replica.etcd_state();
        let (batches, has_more, watch) = match page {
            Some((Ok((batches, has_more)), watch)) => (batches, has_more, watch),
            Some((Err(WatchError::Storage(cause)), _)) => {
                return Err(Error::new(Code::INTERNAL, cause));
            }
            Some((Err(WatchError::Compacted { oldest, .. }), _)) => {
                return self.cancel(
                    id,
                    WatchResponse {
                        compact_revision: oldest as i64 + 1,
                        ..Default::default()
                    },
                );
            }
            None => {
                return self.cancel(
                    id,
                    WatchResponse {
                        compact_revision: state.compacted,
                        ..Default::default()
                    },
                );
            }
        };
        if std::mem::replace(
            &mut watcher.checked,
            (state.auth_enabled, state.auth_revision),
        ) != watcher.checked
            && let Some(cancel_reason) = self.session.denial(&watcher.request)
        {
            return self.cancel(
                id,
                WatchResponse {
                    cancel_reason,
                    ..Default::default()
                },
            );
        }

        if has_more {
            self.ready.insert(id);
        } else if !std::mem::replace(&mut watcher.is_waiting, true) {
            self.waiting
                .push(watch.changed().map(move |()| id).boxed_local());
        }

        let events: Vec<_> = batches
            .iter()
            .flat_map(|it| &it.events)
            .filter_map(|it| convert(it, &watcher.request, state.compacted))
            .collect();
        let through = watch.revision();
        let may_fragment = watcher.request.fragment;
        watcher.is_idle &= events.is_empty();
        if std::mem::take(&mut watcher.owes_progress) && through as i64 <= state.revision
            || !events.is_empty()
        {
            self.newest = self.newest.max(through);
            self.send_events(id, through as i64, events, may_fragment)?;
        }
        Ok(())
    }

    /// Splits the events between revisions, and within a revision only if the client accepts fragments.
    fn send_events(
        &mut self,
        watch_id: i64,
        through: i64,
        all: Vec<pb::Event>,
        may_fragment: bool,
    ) -> Result<()> {
        let mut events = Vec::with_capacity(all.len());
        let mut bytes = 0;
        let mut last = 0;
        for event in all {
            let revision = event.kv.as_ref().map_or(0, |it| it.mod_revision);
            let size = event.encoded_len();
            let fragment = revision == last;
            let is_full = if fragment {
                may_fragment && bytes + size >= MAX_MESSAGE_BYTES
            } else {
                bytes > 0 && bytes + size >= RESPONSE_BYTES
            };
            if is_full {
                self.send(
                    last,
                    WatchResponse {
                        watch_id,
                        fragment,
                        events: std::mem::take(&mut events),
                        ..Default::default()
                    },
                )?;
                bytes = 0;
            }
            (bytes, last) = (bytes + size, revision);
            events.push(event);
        }

        self.send(
            through,
            WatchResponse {
                watch_id,
                events,
                ..Default::default()
            },
        )
    }
}
