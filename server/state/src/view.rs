//! The read-only view of the store, and an overlay that lets several commands share one write batch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

/// The store cannot be read, or contains malformed data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error("failed to read the store: {0}")]
    Storage(String),
    #[error("the store holds a malformed record: {what} at \"{}\"", .key.escape_ascii())]
    Corrupt { what: &'static str, key: Bytes },
}

/// An iterator over key-value pairs in key order.
pub type Pairs<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StateError>> + 'a>;

/// An ordered map of byte strings that does not change while it is borrowed.
pub trait View {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError>;
    /// Returns the pairs from `start` (inclusive) to `end` (exclusive) in ascending order.
    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Pairs<'a>;
    /// Returns the number of keys that [`scan`](Self::scan) would return.
    fn count(&self, start: &[u8], end: &[u8]) -> Result<u64, StateError> {
        self.scan(start, end)
            .try_fold(0, |count, pair| pair.map(|_| count + 1))
    }
}

/// One change to the store. A value of `None` deletes the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub key: Bytes,
    pub value: Option<Bytes>,
}

/// A `View` of the store that also includes changes that have not been written yet. Reads check those changes first,
/// and then the `base` view.
pub struct Overlay<'v> {
    base: &'v dyn View,
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// Cache of reads from the base view. A transaction typically reads a key twice: once to compare it, and again when
    /// writing it. Missing keys are not cached, because Bloom filters already make those reads cheap.
    read: RefCell<BTreeMap<Bytes, Bytes>>,
    caches_reads: bool,
}

impl<'v> Overlay<'v> {
    pub fn new(base: &'v dyn View) -> Self {
        Overlay {
            base,
            changes: BTreeMap::new(),
            read: RefCell::default(),
            caches_reads: true,
        }
    }

    /// Returns an overlay that does not keep the values that it reads in memory.
    pub(crate) fn without_cache(base: &'v dyn View) -> Self {
        Overlay {
            caches_reads: false,
            ..Overlay::new(base)
        }
    }

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.changes.insert(key, Some(value));
    }

    pub fn delete(&mut self, key: Bytes) {
        self.changes.insert(key, None);
    }

    /// Returns the final change to each key, in key order.
    pub fn into_mutations(self) -> Vec<Mutation> {
        self.changes
            .into_iter()
            .map(|(key, value)| Mutation { key, value })
            .collect()
    }
}

impl View for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        if let Some(change) = self.changes.get(key) {
            return Ok(change.clone());
        }
        if let Some(found) = self.read.borrow().get(key) {
            return Ok(Some(found.clone()));
        }
        let found = self.base.get(key)?;
        if self.caches_reads
            && let Some(value) = &found
        {
            let key = Bytes::copy_from_slice(key);
            self.read.borrow_mut().insert(key, value.clone());
        }
        Ok(found)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Pairs<'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        let mut base = self.base.scan(start, end).peekable();
        let mut changes = self
            .changes
            .range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)))
            .peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                let change_comes_first = match (base.peek(), changes.peek()) {
                    (None, None) => return None,
                    (Some(_), None) | (Some(Err(_)), _) => return base.next(),
                    (None, Some(_)) => true,
                    (Some(Ok((base_key, _))), Some((changed, _))) => match base_key.cmp(changed) {
                        std::cmp::Ordering::Less => return base.next(),
                        std::cmp::Ordering::Greater => true,
                        std::cmp::Ordering::Equal => {
                            // The key is in both the base view and the unwritten changes. Skip the base view's value,
                            // because the change replaces it.
                            base.next();
                            true
                        }
                    },
                };
                if change_comes_first && let Some((key, Some(value))) = changes.next() {
                    return Some(Ok((key.clone(), value.clone())));
                }
            }
        }))
    }
}

/// An in-memory view, for tests and the simulator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryView {
    pairs: BTreeMap<Bytes, Bytes>,
}

impl MemoryView {
    pub fn new() -> Self {
        MemoryView::default()
    }

    pub fn write(&mut self, mutations: impl IntoIterator<Item = Mutation>) {
        for mutation in mutations {
            match mutation.value {
                Some(value) => self.pairs.insert(mutation.key, value),
                None => self.pairs.remove(&mutation.key),
            };
        }
    }

    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }
}

impl View for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        Ok(self.pairs.get(key).cloned())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Pairs<'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        Box::new(
            self.pairs
                .range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)))
                .map(|(key, value)| Ok((key.clone(), value.clone()))),
        )
    }
}
