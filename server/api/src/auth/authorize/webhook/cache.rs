//! The response cache of one authorization webhook.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::auth::authorize::Decision;

/// Maximum number of cached responses, as in kube-apiserver. The response that expires first is evicted first.
const MAX_ENTRIES: usize = 8192;
/// A response with a longer reason is not cached, because a reason can quote the client's input. The limit keeps a full
/// cache below 20 MiB.
const MAX_REASON_BYTES: usize = 2048;

/// The SHA-256 hash of a review, so that the size of an entry does not depend on the request.
pub(super) type Key = [u8; 32];

#[derive(Default)]
pub(super) struct Cache {
    entries: BTreeMap<Key, (Instant, Decision)>,
    by_expiry: BTreeSet<(Instant, Key)>,
}

impl Cache {
    pub fn key(spec: &Value) -> Key {
        Sha256::digest(spec.to_string()).into()
    }

    pub fn get(&self, key: &Key, now: Instant) -> Option<Decision> {
        let (expires, decision) = self.entries.get(key)?;
        (now < *expires).then(|| decision.clone())
    }

    pub fn insert(&mut self, key: Key, decision: &Decision, now: Instant, ttl: Duration) {
        if let Some((expires, _)) = self.entries.remove(&key) {
            self.by_expiry.remove(&(expires, key));
        }
        if ttl.is_zero() || decision.reason.len() > MAX_REASON_BYTES {
            return;
        }
        while let Some(&(expires, oldest)) = self.by_expiry.first()
            && (expires <= now || self.entries.len() >= MAX_ENTRIES)
        {
            self.by_expiry.pop_first();
            self.entries.remove(&oldest);
        }
        self.entries.insert(key, (now + ttl, decision.clone()));
        self.by_expiry.insert((now + ttl, key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(30);

    #[test]
    fn entry_expires_after_its_ttl() {
        let mut cache = Cache::default();
        let now = Instant::now();
        cache.insert([1; 32], &Decision::allow(""), now, TTL);
        assert!(cache.get(&[1; 32], now + TTL / 2).is_some());
        assert!(cache.get(&[1; 32], now + TTL).is_none());
    }

    #[test]
    fn full_cache_evicts_the_entry_that_expires_first() {
        let mut cache = Cache::default();
        let now = Instant::now();
        let key = |index: usize| Cache::key(&index.into());
        for index in 0..=MAX_ENTRIES {
            let ttl = TTL + Duration::from_millis(index as u64);
            cache.insert(key(index), &Decision::allow(""), now, ttl);
        }
        assert_eq!(cache.entries.len(), MAX_ENTRIES);
        assert_eq!(cache.by_expiry.len(), MAX_ENTRIES);
        assert!(cache.get(&key(0), now).is_none());
        assert!(cache.get(&key(1), now).is_some());
    }

    #[test]
    fn long_reason_is_not_cached() {
        let mut cache = Cache::default();
        let decision = Decision::allow("x".repeat(MAX_REASON_BYTES + 1));
        cache.insert([1; 32], &decision, Instant::now(), TTL);
        assert!(cache.entries.is_empty());
    }
}
