//! Range requests: revisions, filters, sorting and limits.

use super::pb::{self, SortOrder, SortTarget};
use super::{Error, Store, bounds, key_value};
use crate::RangeRequest;
use crate::range::{KeyValues, at_revision, get, get_at, newest};

/// The memory that the ranges of one request may use. kube-apiserver lists whole resources in one response.
const MAX_RESPONSE_BYTES: usize = 512 << 20;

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

    pub(super) fn range(&mut self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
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
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|value| *value > 0)
            .unwrap_or(usize::MAX);

        // etcd applies the limit before sorting if the request has a sort target but neither an order nor a filter.
        let is_limited = order == SortOrder::None && filters == [0; 4]
            || order != SortOrder::Descend && target == SortTarget::Key;
        let mut response = pb::RangeResponse::default();
        let mut bytes = self.response_bytes;
        for kv in self.scan(&request.key, &request.range_end, request.revision) {
            let mut kv = kv?;
            response.count += 1;
            let matches = within(kv.mod_revision, filters[0], filters[1])
                && within(kv.create_revision, filters[2], filters[3]);
            if !matches || request.count_only || is_limited && response.kvs.len() > limit {
                continue;
            }
            if request.keys_only && target != SortTarget::Value {
                kv.value = Default::default();
            }
            bytes += size_of_val(&kv) + kv.key.len() + kv.value.len();
            if bytes > MAX_RESPONSE_BYTES {
                return Err(Error::RESPONSE_TOO_LARGE);
            }
            response.kvs.push(kv);
        }

        // The response is copied once more, even if its records came from the request's own cache.
        self.space
            .charge(bytes - std::mem::replace(&mut self.response_bytes, bytes))?;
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
        response.more = response.kvs.len() > limit;
        response.kvs.truncate(limit);
        if request.keys_only {
            response.kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        Ok(response)
    }
}
