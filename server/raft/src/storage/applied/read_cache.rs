//! A cache of store reads for data that many write requests need but that rarely changes, such as a namespace and its
//! quotas.
//!
//! A cache entry is never older than the data in this replica's store. Before each write, the state machine tells the
//! cache which keys will change, and the cache drops its entries for those keys.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use trireme_state::{RangeError, RangeReply, RangeRequest, Revision};
use trireme_sync::lock;

/// Maximum size of a range read result that is cached. Processing a larger result costs more than reading it from the
/// store, so caching it would gain little.
const MAX_REPLY_BYTES: usize = 16 << 10;
/// Size limit of the cache, enough for a thousand namespaces. When the limit is exceeded, the cache is cleared, and it
/// then refills with the entries that are still in use.
const MAX_TOTAL_BYTES: usize = 2 << 20;
/// Estimated memory overhead that counts towards the cache's size limit, once for each cached range result and once for
/// each key-value pair in it.
const OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
pub struct ReadCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// The cached results of range reads. The map key is either a single storage key, or a key prefix that ends with a
    /// slash.
    replies: BTreeMap<Bytes, RangeReply>,
    bytes: usize,
    /// The revision of the latest write that has invalidated the cache. The store has reached this revision or is about
    /// to. Results that were read at an older revision may be stale, so they are not cached.
    announced: Revision,
}

fn bytes_of(key: &[u8], reply: &RangeReply) -> usize {
    let kvs = reply
        .kvs
        .iter()
        .map(|kv| OVERHEAD_BYTES + kv.key.len() + kv.value.len());
    OVERHEAD_BYTES + key.len() + kvs.sum::<usize>()
}

impl ReadCache {
    /// Returns the current value of a key, or of all keys under a prefix, from the cache. On a cache miss, calls
    /// `store` to read it. `applied` is a revision that the store had reached before this call, and is the minimum
    /// revision reported for a cache hit.
    pub fn read(
        &self,
        key: &[u8],
        applied: Revision,
        store: impl FnOnce(&RangeRequest) -> Result<RangeReply, RangeError>,
    ) -> Result<RangeReply, RangeError> {
        if let Some(cached) = lock(&self.0).replies.get(key) {
            return Ok(RangeReply {
                revision: cached.revision.max(applied),
                ..cached.clone()
            });
        }

        // The exclusive end of a prefix range replaces the trailing `/` with `0`, the next byte in ASCII.
        let end = key
            .strip_suffix(b"/")
            .map(|stem| [stem, b"0".as_slice()].concat());
        let request = RangeRequest {
            start: Bytes::copy_from_slice(key),
            end: end.unwrap_or_default().into(),
            ..RangeRequest::default()
        };
        let reply = store(&request)?;
        let bytes = bytes_of(key, &reply);
        let mut entries = lock(&self.0);
        if bytes <= MAX_REPLY_BYTES && reply.revision >= entries.announced {
            entries.evict(key);
            if entries.bytes + bytes > MAX_TOTAL_BYTES {
                entries.replies.clear();
                entries.bytes = 0;
            }
            entries.bytes += bytes;
            entries.replies.insert(request.start, reply.clone());
        }
        Ok(reply)
    }

    /// Invalidates the cache entries for `keys`. Call this method before the write that changes the keys and advances
    /// the store to `revision`.
    pub fn invalidate<'a>(&self, revision: Revision, keys: impl Iterator<Item = &'a [u8]>) {
        let mut entries = lock(&self.0);
        entries.announced = revision;
        for key in keys {
            entries.evict(key);
            for (slash, _) in key.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
                entries.evict(&key[..=slash]);
            }
        }
    }

    /// Clears the cache and disables it until the next write. Call this method before installing a snapshot, which
    /// replaces the store's contents.
    pub fn suspend(&self) {
        *lock(&self.0) = Entries {
            announced: Revision::MAX,
            ..Entries::default()
        };
    }
}

impl Entries {
    fn evict(&mut self, key: &[u8]) {
        if let Some(reply) = self.replies.remove(key) {
            self.bytes -= bytes_of(key, &reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Performs a read and returns true if it missed the cache. The store is at `revision`.
    fn misses(cache: &ReadCache, key: &str, revision: Revision) -> bool {
        let mut missed = false;
        let reply = cache.read(key.as_bytes(), revision, |_| {
            missed = true;
            Ok(RangeReply {
                revision,
                ..RangeReply::default()
            })
        });
        assert_eq!(reply.unwrap().revision, revision);
        missed
    }

    fn write(cache: &ReadCache, key: &str, revision: Revision) {
        cache.invalidate(revision, std::iter::once(key.as_bytes()));
    }

    #[test]
    fn write_invalidates_overlapping_entries() {
        let cache = ReadCache::default();
        let keys = ["/a/", "/a/b/", "/a/b/c", "/a/b", "/a/b/cd", "/a/bc/"];
        assert_eq!(keys.map(|key| misses(&cache, key, 1)), [true; 6]);
        write(&cache, "/a/b/c", 2);
        let missed = keys.map(|key| misses(&cache, key, 2));
        assert_eq!(missed, [true, true, true, false, false, false]);
    }

    #[test]
    fn read_concurrent_with_a_write_is_not_cached() {
        let cache = ReadCache::default();
        write(&cache, "/a", 2);
        assert_eq!(
            [1, 2, 2].map(|at| misses(&cache, "/a", at)),
            [true, true, false]
        );
        cache.suspend();
        assert_eq!([2, 9].map(|at| misses(&cache, "/a", at)), [true, true]);
        write(&cache, "/b", 10);
        assert_eq!([10, 10].map(|at| misses(&cache, "/a", at)), [true, false]);
    }

    #[test]
    fn cache_size_is_bounded() {
        let cache = ReadCache::default();
        for number in 0..MAX_TOTAL_BYTES / OVERHEAD_BYTES {
            misses(&cache, &format!("/{number}"), 1);
            assert!(lock(&cache.0).bytes <= MAX_TOTAL_BYTES);
        }
        assert!(misses(&cache, "/0", 1));
    }
}
