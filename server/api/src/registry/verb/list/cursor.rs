//! Reads the objects of a list request in chunks of bounded size, all at the same revision.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use trireme_model::Value;
use trireme_model::status::Status;
use trireme_state::{KeyValue, RangeError, RangeReply, RangeRequest, Revision};

use super::{Continue, ListRequest, Listing, expired_token, plan};
use crate::conversion;
use crate::registry::Registry;
use crate::request::offload;
use crate::storage::document::Document;
use crate::storage::store::{CHUNK_BYTES, Stored, next_key, prefix_range, range_error};

/// Size limit of a chunk that is read on the async runtime, such as the first one. Processing this much takes a few
/// milliseconds at most.
const RUNTIME_CHUNK_BYTES: usize = offload::MIN_READ_BYTES;

/// The position of a list request in its collection. A cursor holds no RocksDB snapshot, so reading fails with 410 Gone
/// once its revision has been compacted. A clone reads the same objects again.
#[derive(Clone)]
pub(crate) struct Cursor {
    registry: Arc<Registry>,
    request: ListRequest,
    prefix: String,
    /// The storage key at which the request started. The error for an expired continue token refers to it.
    first_key: String,
    /// The storage key at which the next chunk starts.
    next_key: Bytes,
    /// The sorted keys that can match the selectors, if they are known without scanning the collection.
    candidates: Option<Vec<Bytes>>,
    /// The revision of the list. Unless the request specifies it, the first read determines it.
    revision: Option<Revision>,
    /// The number of objects from `first_key` to the end of the collection, if known.
    total: Option<u64>,
    /// The objects read from the store so far, including those that the selectors filter out.
    scanned: Amount,
    /// The objects read so far that match the selectors.
    matched: Amount,
    /// Objects that [`Cursor::fill`] has read and [`Cursor::next_chunk`] has not returned yet.
    buffered: Vec<Document>,
    /// True if the collection has objects from `next_key` on, or if nothing has been read yet.
    has_more: bool,
    /// False if the cursor reads objects in their current state instead of at `revision`.
    is_snapshot: bool,
    /// Chunks that are returned from memory; see [`Cursor::replay`].
    replayed: VecDeque<Vec<Document>>,
    /// Lets a large list stay on the async runtime instead of moving to the executor for CPU-bound work. A list that
    /// only copies stored objects would spend about a tenth of its CPU time on passing them between cores.
    runtime_permit: Option<Arc<OwnedSemaphorePermit>>,
}

#[derive(Clone, Copy, Default)]
struct Amount {
    objects: usize,
    bytes: usize,
}

impl Amount {
    fn add(&mut self, bytes: usize) {
        self.objects += 1;
        self.bytes += bytes;
    }
}

impl Cursor {
    /// Validates a list request and waits until this server is recent enough to serve it. Does not authorize it.
    pub async fn open(registry: &Arc<Registry>, request: ListRequest) -> Result<Cursor, Status> {
        let target = &request.target;
        let prefix = target.kind.prefix(target.namespace.as_deref());
        let plan = plan(&request, &prefix)?;
        registry.store.ensure_fresh(plan.freshness).await?;
        let selection = &request.selection;
        let (candidates, revision) = match (
            selection.single_key(target),
            selection.single_node(&target.kind),
        ) {
            (Some(key), _) => (Some(vec![key.into()]), plan.exact),
            (None, Some(node)) if plan.exact.is_none() => {
                registry.pod_index.keys(node).await.unzip()
            }
            _ => (None, plan.exact),
        };
        let runtime_permit = match request.copies_collection() && revision.is_none() {
            true => registry.runtime_lists.clone().try_acquire_owned().ok(),
            false => None,
        };
        Ok(Cursor {
            runtime_permit: runtime_permit.map(Arc::new),
            candidates,
            registry: registry.clone(),
            request,
            prefix,
            next_key: Bytes::from(plan.start.clone()),
            first_key: plan.start,
            revision,
            total: plan.left,
            scanned: Amount::default(),
            matched: Amount::default(),
            buffered: Vec::new(),
            has_more: true,
            is_snapshot: true,
            replayed: VecDeque::new(),
        })
    }

    /// Makes the cursor read each object in its current state, so that compaction cannot fail it. Objects that are
    /// created after the first read are still left out.
    pub fn without_snapshot(self) -> Cursor {
        Cursor {
            is_snapshot: false,
            ..self
        }
    }

    /// Makes a cursor that is done return `chunks`, without reading the store again.
    pub fn replay(self, chunks: VecDeque<Vec<Document>>) -> Cursor {
        Cursor {
            replayed: chunks,
            ..self
        }
    }

    /// Returns the total stored size of the matching objects that have been read.
    pub fn matched_bytes(&self) -> usize {
        self.matched.bytes
    }

    /// Reads ahead until the list ends or the matching objects total at least `bytes`. Returns true if the list has
    /// ended, in which case the next chunk holds all remaining objects.
    pub async fn fill(&mut self, bytes: usize) -> Result<bool, Status> {
        while !self.has_read_all() && self.matched.bytes < bytes {
            self.read_chunk().await?;
        }
        Ok(self.has_read_all())
    }

    /// Returns the next objects, which may be none if the selectors filter them all out. The `continue` token and
    /// `remainingItemCount` are set only in the last chunk.
    pub async fn next_chunk(&mut self) -> Result<Listing, Status> {
        if let Some(chunk) = self.replayed.pop_front() {
            self.buffered = chunk;
        } else if self.buffered.is_empty() && !self.has_read_all() {
            self.read_chunk().await?;
        }
        // The caller is about to encode the objects, which is too much work for the async runtime if the list is large.
        self.offload_if_large(self.matched.bytes).await;
        let is_continued = self.has_more && self.has_read_all();
        let remaining = self.remaining().filter(|_| is_continued);
        let next_key = String::from_utf8_lossy(&self.next_key);
        Ok(Listing {
            kind: self.request.target.kind.clone(),
            revision: self.revision(),
            continue_token: match is_continued {
                true => Continue::encode(self.revision(), &next_key, remaining),
                false => String::new(),
            },
            remaining,
            items: std::mem::take(&mut self.buffered),
        })
    }

    /// Returns true if [`Cursor::next_chunk`] has returned all objects.
    pub fn is_done(&self) -> bool {
        self.has_read_all() && self.buffered.is_empty() && self.replayed.is_empty()
    }

    /// Returns the revision of the list. Valid after the first read.
    pub fn revision(&self) -> Revision {
        self.revision.unwrap_or_default()
    }

    /// Returns true if the request has a `limit`, so that the list's metadata is known only after the last chunk.
    pub fn is_paginated(&self) -> bool {
        self.request.limit > 0
    }

    /// Returns the revision at which to read the next chunk, or `None` for the current one.
    fn read_revision(&self) -> Option<Revision> {
        self.revision.filter(|_| self.is_snapshot)
    }

    fn has_read_all(&self) -> bool {
        !self.has_more || self.is_page_full()
    }

    fn is_page_full(&self) -> bool {
        let request = &self.request;
        let matched = self.matched;
        request.limit > 0 && matched.objects >= request.limit
            || request.limit_bytes > 0 && matched.bytes >= request.limit_bytes
    }

    /// Returns true if the response has a `remainingItemCount`. A list with selectors has none, because counting the
    /// remaining matches would require decoding the rest of the collection.
    fn reports_remaining(&self) -> bool {
        let request = &self.request;
        request.limit > 0 && request.limit_bytes == 0 && request.selection.is_everything()
    }

    fn remaining(&self) -> Option<u64> {
        let total = self.total.filter(|_| self.reports_remaining())?;
        Some(total.saturating_sub(self.scanned.objects as u64))
    }

    async fn offload_if_large(&self, bytes: usize) {
        if self.runtime_permit.is_none() {
            offload::if_large_read(bytes).await;
        }
    }

    /// Reads one chunk from the store, and appends its matching objects to `buffered`.
    async fn read_chunk(&mut self) -> Result<(), Status> {
        let reply = self.read_range().await?;
        self.offload_if_large(reply.kvs.iter().map(|kv| kv.value.len()).sum())
            .await;
        let kind = self.request.target.kind.clone();
        // Convert the whole chunk at once, so that a conversion webhook is called in batches.
        let mut converted = Vec::new().into_iter();
        if conversion::is_needed(&kind) {
            let stored: Vec<Stored> = reply.kvs.iter().map(Stored::new).collect();
            let values = conversion::values(&self.registry.egress, &kind, &stored).await?;
            converted = values.into_iter();
        }

        let available = reply.kvs.len();
        let mut kvs = reply.kvs.into_iter();
        let mut last_key = None;
        while !self.is_page_full()
            && let Some(mut kv) = kvs.next()
        {
            last_key = Some(std::mem::take(&mut kv.key));
            self.select(kv, converted.next())?;
        }

        if let Some(key) = last_key {
            self.next_key = next_key(&key);
        }
        self.has_more = reply.more || kvs.len() > 0;
        self.registry
            .metrics
            .count_listed_objects(available - kvs.len());
        if self.has_read_all() && self.candidates.is_none() {
            self.record_size();
        }
        Ok(())
    }

    /// Counts one stored object as scanned, and appends it to `buffered` if it matches the selectors.
    fn select(&mut self, kv: KeyValue, converted: Option<Value>) -> Result<(), Status> {
        let bytes = kv.value.len();
        self.scanned.add(bytes);
        if !self.is_snapshot && kv.create_revision > self.revision() {
            return Ok(());
        }
        let kind = &self.request.target.kind;
        let document = match converted {
            Some(value) => Document::Value(value),
            None => Document::of(kind, kv.into())?,
        };
        let selection = &self.request.selection;
        if selection.is_everything() || selection.matches(kind, &*document.decode_partial()?) {
            self.matched.add(bytes);
            self.buffered.push(document);
        }
        Ok(())
    }

    /// Reads the stored objects of the next chunk. The first call also determines `revision` and `total`.
    async fn read_range(&mut self) -> Result<RangeReply, Status> {
        let is_first = self.scanned.objects == 0;
        if !is_first {
            // Yield between chunks, so that other requests get their turn and the request timeout can fire.
            tokio::task::yield_now().await;
        }

        if self.candidates.is_some() {
            return self.read_candidates();
        }
        // The revision is set for every chunk of a continued or `Exact` list, and otherwise from the second chunk on. A
        // read at a past revision scans superseded versions, which the chunk's size limit does not bound.
        if self.revision.is_some() {
            if self.runtime_permit.is_some()
                && let Some(reply) = self.read_if_unchanged()?
            {
                return Ok(reply);
            }
            self.runtime_permit = None;
            offload::leave_runtime().await;
        }

        let limit = match self.request.limit > 0 && self.request.selection.is_everything() {
            true => self.request.limit - self.matched.objects,
            false => 0,
        };
        let mut range = RangeRequest {
            start: self.next_key.clone(),
            end: prefix_range(&self.prefix).1,
            revision: self.read_revision(),
            limit,
            limit_bytes: match is_first {
                true => RUNTIME_CHUNK_BYTES,
                false => CHUNK_BYTES,
            },
            skip_count: true,
            keys_only: false,
        };

        let reply = if self.reports_remaining() && self.total.is_none() {
            // Counting reads the whole collection. Read without the page limit first, to find out whether the
            // collection is small enough to be counted on the async runtime.
            range.limit = 0;
            let mut reply = self.range(&range)?;
            if reply.more {
                offload::leave_runtime().await;
                range.skip_count = false;
                reply = self.range(&range)?;
            }
            self.total = Some(reply.kvs.len() as u64 + reply.remaining);
            reply.more |= reply.kvs.len() > limit;
            reply.kvs.truncate(limit);
            reply
        } else {
            self.range(&range)?
        };
        self.revision.get_or_insert(reply.revision);
        Ok(reply)
    }

    /// Reads the next chunk in its current state. Returns `None` if that may differ from the list's revision.
    fn read_if_unchanged(&self) -> Result<Option<RangeReply>, Status> {
        let range = RangeRequest {
            start: self.next_key.clone(),
            end: prefix_range(&self.prefix).1,
            limit_bytes: RUNTIME_CHUNK_BYTES,
            skip_count: true,
            ..RangeRequest::default()
        };
        let reply = self.range(&range)?;

        let covered = match reply.kvs.last() {
            Some(last) if reply.more => range.start..next_key(&last.key),
            _ => range.start..range.end,
        };
        let replica = self.registry.store.replica();
        let is_unchanged = replica.is_unchanged(&covered, self.revision(), reply.revision);
        Ok(is_unchanged.then_some(reply))
    }

    fn read_candidates(&mut self) -> Result<RangeReply, Status> {
        let mut chunk = RangeReply::default();
        let mut bytes = 0;
        for key in self.candidates.iter().flatten() {
            if *key < self.next_key || !key.starts_with(self.prefix.as_bytes()) {
                continue;
            }
            if bytes >= RUNTIME_CHUNK_BYTES {
                chunk.more = true;
                break;
            }
            let reply = self.range(&RangeRequest {
                start: key.clone(),
                revision: self.read_revision(),
                ..RangeRequest::default()
            })?;
            self.revision.get_or_insert(reply.revision);
            bytes += reply.kvs.iter().map(|kv| kv.value.len()).sum::<usize>();
            chunk.kvs.extend(reply.kvs);
        }
        self.revision.get_or_insert(self.registry.store.revision());
        Ok(chunk)
    }

    fn range(&self, range: &RangeRequest) -> Result<RangeReply, Status> {
        let reply = self.registry.store.range(range);
        reply.map_err(|error| match error {
            RangeError::Compacted { .. } if !self.request.continue_token.is_empty() => {
                expired_token(&self.first_key)
            }
            other => range_error(other),
        })
    }

    /// Reports the collection's size, if known, to API Priority and Fairness, which uses it to estimate the seats of
    /// the next list request.
    fn record_size(&self) {
        let remaining = match self.has_more {
            true => self.remaining(),
            false => Some(0),
        };
        if let Some(remaining) = remaining
            && self.request.continue_token.is_empty()
        {
            let scanned = self.scanned.objects as u64;
            let objects = scanned + remaining;
            let bytes = self.scanned.bytes as u64 * objects / scanned.max(1);
            let estimator = &self.registry.work_estimator;
            estimator.record_size(&self.prefix, objects, bytes);
        }
    }
}
