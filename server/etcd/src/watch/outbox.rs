//! The queue of watch responses, and the division of events into responses.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use trireme_proto_etcd::{self as pb, WatchResponse};

use crate::Result;
use crate::limits::MAX_MESSAGE_BYTES;
use crate::message::RpcResponse;
use crate::server::Server;

/// A response ends at the next revision boundary once it reaches this size. Most gRPC libraries accept 4 MiB.
const TARGET_RESPONSE_BYTES: usize = 1 << 20;

/// The framed responses of one stream that have not been sent yet.
pub struct Outbox {
    server: Arc<Server>,
    responses: VecDeque<Bytes>,
}

impl Outbox {
    /// Returns an empty queue.
    pub fn new(server: Arc<Server>) -> Outbox {
        Outbox {
            server,
            responses: VecDeque::new(),
        }
    }

    /// Removes and returns the oldest response.
    pub fn pop(&mut self) -> Option<Bytes> {
        self.responses.pop_front()
    }

    /// Queues a response whose header reports `revision`.
    pub fn push(&mut self, revision: i64, response: WatchResponse) -> Result<()> {
        let frame = self.server.frame(RpcResponse::new(revision, response))?;
        self.responses.push_back(frame);
        Ok(())
    }

    /// Queues the events of a watch up to `page_revision`. Without events, the response is a progress notification.
    ///
    /// Large pages are split between revisions. A single revision is split only if the client accepts fragments.
    pub fn push_events(
        &mut self,
        watch_id: i64,
        page_revision: i64,
        events: Vec<pb::Event>,
        accepts_fragments: bool,
    ) -> Result<()> {
        let response = |events, fragment| WatchResponse {
            watch_id,
            fragment,
            events,
            ..Default::default()
        };

        let mut pending = Vec::with_capacity(events.len());
        let mut pending_bytes = 0;
        let mut pending_revision = 0;
        for event in events {
            let event_revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let event_bytes = event.encoded_len();

            let continues_revision = event_revision == pending_revision;
            let is_full = if continues_revision {
                accepts_fragments && pending_bytes + event_bytes >= MAX_MESSAGE_BYTES
            } else {
                pending_bytes > 0 && pending_bytes + event_bytes >= TARGET_RESPONSE_BYTES
            };
            if is_full {
                let full = std::mem::take(&mut pending);
                self.push(pending_revision, response(full, continues_revision))?;
                pending_bytes = 0;
            }

            pending.push(event);
            pending_bytes += event_bytes;
            pending_revision = event_revision;
        }

        self.push(page_revision, response(pending, false))
    }
}
