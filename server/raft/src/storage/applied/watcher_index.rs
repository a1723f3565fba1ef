//! The registered watchers, indexed so that an event costs only the watchers whose key range contains its key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;
use trireme_state::{Revision, in_range};

/// A registered watcher: its key range, and the `Notify` that wakes it.
pub struct Watcher {
    pub start: Bytes,
    pub end: Bytes,
    pub wake: Notify,
    /// First revision with a matching event since the watcher last polled, or `u64::MAX` if there is none.
    pub first_match: AtomicU64,
    /// No later revision has a matching event, so a watcher that has fallen behind need not read the store beyond it.
    pub last_match: AtomicU64,
}

impl Watcher {
    /// Records that these revisions may have matching events, and wakes the watcher.
    pub fn notify(&self, revisions: RangeInclusive<Revision>) {
        self.first_match
            .fetch_min(*revisions.start(), Ordering::AcqRel);
        self.last_match
            .fetch_max(*revisions.end(), Ordering::AcqRel);
        self.wake.notify_one();
    }

    /// Returns the watched key, or else the longest prefix that ends with a slash and that all watched keys share.
    fn group(&self) -> Bytes {
        let start = &self.start;
        let end = &self.end;
        // A prefix that ends with `/` covers the keys below the same prefix with `0`, the next byte in ASCII.
        let covers = |prefix: &&[u8]| {
            prefix
                .strip_suffix(b"/")
                .is_none_or(|stem| *end <= [stem, b"0"].concat())
        };
        match end.is_empty() {
            true => start.clone(),
            false => start.slice(..prefixes(start).rfind(covers).map_or(0, <[u8]>::len)),
        }
    }
}

/// Returns the empty prefix, and then the prefixes of `key` that end with a slash.
fn prefixes(key: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    let lengths = (0..=key.len()).filter(|length| *length == 0 || key[length - 1] == b'/');
    lengths.map(|length| &key[..length])
}

#[derive(Default)]
pub struct WatcherIndex {
    groups: BTreeMap<Bytes, BTreeMap<u64, Arc<Watcher>>>,
    next_id: u64,
}

impl WatcherIndex {
    pub fn insert(&mut self, watcher: Arc<Watcher>) -> u64 {
        self.next_id += 1;
        self.groups
            .entry(watcher.group())
            .or_default()
            .insert(self.next_id, watcher);
        self.next_id
    }

    pub fn remove(&mut self, id: u64, watcher: &Watcher) {
        let name = watcher.group();
        if let Some(group) = self.groups.get_mut(&name) {
            group.remove(&id);
            if group.is_empty() {
                self.groups.remove(&name);
            }
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Watcher>> {
        self.groups.values().flat_map(BTreeMap::values)
    }

    /// Returns the watchers whose key range contains `key`.
    pub fn matching(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Watcher>> {
        self.candidates(key)
            .filter(|watcher| in_range(key, &watcher.start, &watcher.end))
    }

    fn candidates(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Watcher>> {
        let names = prefixes(key)
            .filter(|prefix| prefix.len() < key.len())
            .chain([key]);
        names
            .filter_map(|name| self.groups.get(name))
            .flat_map(BTreeMap::values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watcher(start: &str, end: &str) -> Arc<Watcher> {
        Arc::new(Watcher {
            start: start.to_owned().into(),
            end: end.to_owned().into(),
            wake: Notify::new(),
            first_match: AtomicU64::new(0),
            last_match: AtomicU64::new(0),
        })
    }

    #[test]
    fn finds_the_same_watchers_as_a_scan() {
        let parts = ["", "/", "0", "a"];
        let keys = parts.map(|a| parts.map(|b| parts.map(|c| [a, b, c].concat())));
        let keys = keys.as_flattened().as_flattened();
        let mut index = WatcherIndex::default();
        let ranges = keys
            .iter()
            .flat_map(|start| keys.iter().map(|end| watcher(start, end)));
        let watchers: Vec<_> = ranges
            .map(|watcher| (index.insert(watcher.clone()), watcher))
            .collect();
        for key in keys.iter().map(String::as_bytes) {
            let expected = index
                .all()
                .filter(|watcher| in_range(key, &watcher.start, &watcher.end));
            assert_eq!(index.matching(key).count(), expected.count(), "{key:?}");
        }
        for (id, watcher) in watchers {
            index.remove(id, &watcher);
        }
        assert!(index.groups.is_empty());
    }

    #[test]
    fn does_not_visit_the_watchers_of_other_keys_and_prefixes() {
        let mut index = WatcherIndex::default();
        for number in 0..1000 {
            index.insert(watcher(
                &format!("/pods/{number}/"),
                &format!("/pods/{number}0"),
            ));
            index.insert(watcher(&format!("/pods/7/{number}"), ""));
        }
        assert_eq!(index.candidates(b"/pods/7/7").count(), 2);
    }
}
