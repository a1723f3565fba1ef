//! Range requests: revisions, filters, sorting and limits.

use prost::Message;

use super::pb::{self, Operation, Request, SortOrder, SortTarget};
use super::{Error, Store, bounds, key_value};
use crate::layout::live_key;
use crate::range::{KeyValues, at_revision, get, get_at, newest};
use crate::{RangeRequest, View};

/// The memory that the ranges of one request may use. kube-apiserver lists whole resources in one response.
pub const MAX_RESPONSE_BYTES: usize = 512 << 20;
/// The number of the field `kvs` in a range response.
const KVS_FIELD: u32 = 2;

impl Store<'_> {
    pub fn check_revision(&self, revision: i64) -> Result<(), Error> {
        match revision {
            ..=0 => Ok(()),
            _ if revision > self.state.revision => Err(Error::FUTURE_REVISION),
            _ if revision < self.state.compacted => Err(Error::COMPACTED),
            _ => Ok(()),
        }
    }

    pub(super) fn records(&self, key: &[u8], end: &[u8], revision: i64) -> KeyValues<'_> {
        let (start, end) = bounds(key, end);
        let request = RangeRequest {
            start,
            end,
            ..Default::default()
        };
        match (
            request.end.is_empty(),
            revision <= 0 || revision == self.revision(),
        ) {
            (true, true) => Box::new(get(&self.pairs, &request.start).transpose().into_iter()),
            (true, false) => Box::new(
                get_at(&self.pairs, &request.start, revision as u64)
                    .transpose()
                    .into_iter(),
            ),
            (false, true) => newest(&self.pairs, &request),
            (false, false) => at_revision(&self.pairs, &request, revision as u64),
        }
    }

    /// Returns the keys of a range in order, as they were at a valid revision. 0 means the latest revision.
    pub fn scan(
        &self,
        key: &[u8],
        end: &[u8],
        revision: i64,
    ) -> impl Iterator<Item = Result<pb::KeyValue, Error>> + use<'_> {
        self.records(key, end, revision)
            .map(|found| Ok(key_value(found?)))
    }

    /// Returns the number of keys that exist at the latest revision.
    pub fn count_keys(&self) -> Result<u64, Error> {
        let (start, end) = bounds(&[], &[0]);
        Ok(self.space.count(&live_key(&start), &live_key(&end))?)
    }

    /// Makes a read fail with [`Error::RESPONSE_TOO_LARGE`] as soon as its keys and values exceed `bytes`.
    pub fn limit_response(&mut self, bytes: usize) {
        self.response_limit = Some(bytes.min(MAX_RESPONSE_BYTES));
    }

    /// Like [`Store::limit_response`], for a response that is expected to have about this size.
    pub fn expect_response(&mut self, bytes: usize) {
        self.limit_response(bytes);
        self.response_capacity = bytes;
    }

    /// Returns the size of the keys and values that a read selects, without holding them in memory.
    pub fn measure_response(&mut self, request: &Request) -> Result<usize, Error> {
        match request {
            Request::Range(range) => {
                self.select(range, &mut drop)?;
            }
            Request::Txn(txn) => self.measure_txn(txn)?,
            _ => {}
        }
        Ok(self.response_bytes)
    }

    fn measure_txn(&mut self, txn: &pb::TxnRequest) -> Result<(), Error> {
        for operation in txn.branch(self.all_hold(txn)?) {
            match operation {
                Operation::RequestRange(range) => {
                    self.select(range, &mut drop)?;
                }
                Operation::RequestTxn(nested) => self.measure_txn(nested)?,
                Operation::RequestPut(_) | Operation::RequestDeleteRange(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the encoded response to a range request. If it needs no sorting, only the encoding is held in memory.
    pub(super) fn encode_range(&mut self, request: &pb::RangeRequest) -> Result<Vec<u8>, Error> {
        if !request.is_in_key_order() {
            return Ok(self.range(request)?.encode_to_vec());
        }

        let limit = key_limit(request);
        let mut encoded = Vec::with_capacity(self.response_capacity);
        let mut selected = 0;
        let count = self.select(request, &mut |kv| {
            selected += 1;
            if selected <= limit {
                encoded.reserve(size_of_val(&kv) + kv.key.len() + kv.value.len());
                prost::encoding::message::encode(KVS_FIELD, &kv, &mut encoded);
            }
        })?;

        let other_fields = pb::RangeResponse {
            more: selected > limit,
            count,
            ..Default::default()
        };
        other_fields.encode_raw(&mut encoded);
        Ok(encoded)
    }

    /// Visits the keys that the response may contain, in key order. Returns the number of all keys in the range.
    fn select(
        &mut self,
        request: &pb::RangeRequest,
        visit: &mut dyn FnMut(pb::KeyValue),
    ) -> Result<i64, Error> {
        self.check_revision(request.revision)?;
        let order = request.sort_order();
        let target = request.sort_target();
        let filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ];
        let within = |value, min, max| value >= min && (max == 0 || value <= max);
        let limit = key_limit(request);

        // etcd applies the limit before sorting if the request has a sort target but neither an order nor a filter.
        let is_limited = order == SortOrder::None && filters == [0; 4]
            || order != SortOrder::Descend && target == SortTarget::Key;
        let mut count = 0;
        let mut selected = 0;
        let mut bytes = self.response_bytes;
        for kv in self.scan(&request.key, &request.range_end, request.revision) {
            let mut kv = kv?;
            count += 1;
            let matches = within(kv.mod_revision, filters[0], filters[1])
                && within(kv.create_revision, filters[2], filters[3]);
            if !matches || request.count_only || is_limited && selected > limit {
                continue;
            }
            if request.keys_only && target != SortTarget::Value {
                kv.value = Default::default();
            }
            bytes += size_of_val(&kv) + kv.key.len() + kv.value.len();
            if bytes > self.response_limit.unwrap_or(MAX_RESPONSE_BYTES) {
                return Err(Error::RESPONSE_TOO_LARGE);
            }
            selected += 1;
            visit(kv);
        }

        // The response is copied once more, even if its records came from the request's own cache.
        self.space
            .charge(bytes - std::mem::replace(&mut self.response_bytes, bytes))?;
        Ok(count)
    }

    pub(super) fn range(&mut self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let mut kvs = Vec::new();
        let count = self.select(request, &mut |kv| kvs.push(kv))?;
        let mut response = pb::RangeResponse {
            kvs,
            count,
            ..Default::default()
        };

        let order = request.sort_order();
        let target = request.sort_target();
        response.kvs.sort_by(|a, b| {
            let (a, b) = if order == SortOrder::Descend {
                (b, a)
            } else {
                (a, b)
            };
            match target {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            }
        });

        let limit = key_limit(request);
        response.more = response.kvs.len() > limit;
        response.kvs.truncate(limit);
        if request.keys_only {
            response.kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        Ok(response)
    }
}

fn key_limit(request: &pb::RangeRequest) -> usize {
    usize::try_from(request.limit)
        .ok()
        .filter(|limit| *limit > 0)
        .unwrap_or(usize::MAX)
}
