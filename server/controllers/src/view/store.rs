//! The ordered maps in which the controllers' cache stores and indexes objects.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::Arc;

use trireme_reconcile::ObjectKey;

/// The objects of one kind in a plain map. The kinds that the scheduler and the endpoint controllers scan use this
/// instead of [`Store`], because it saves a pointer dereference for each object.
pub(crate) type DirectStore<T> = BTreeMap<ObjectKey, Arc<T>>;

/// An `Arc<T>` whose `T` is known only to the [`Store`] that holds it.
type Erased = Arc<dyn Any + Send + Sync>;

/// The objects of one kind, ordered by key.
///
/// The values are type-erased so that all kinds share one `BTreeMap` type. Otherwise, the code that inserts, removes,
/// clones and drops map entries would be compiled once for each of about 40 kinds.
pub(crate) struct Store<T> {
    objects: BTreeMap<ObjectKey, Erased>,
    kind: PhantomData<T>,
}

impl<T: Send + Sync + 'static> Store<T> {
    pub fn insert(&mut self, key: ObjectKey, object: Arc<T>) {
        self.objects.insert(key, Arc::new(object));
    }

    pub fn remove(&mut self, key: &ObjectKey) {
        self.objects.remove(key);
    }

    pub fn get(&self, key: &ObjectKey) -> Option<&Arc<T>> {
        self.objects.get(key).map(downcast)
    }

    pub fn contains_key(&self, key: &ObjectKey) -> bool {
        self.objects.contains_key(key)
    }

    pub fn len(&self) -> usize {
        self.objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    pub fn keys(&self) -> impl Iterator<Item = &ObjectKey> + Clone {
        self.objects.keys()
    }

    pub fn values(&self) -> impl Iterator<Item = &Arc<T>> + Clone {
        self.objects.values().map(downcast)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ObjectKey, &Arc<T>)> + Clone {
        self.objects
            .iter()
            .map(|(key, object)| (key, downcast(object)))
    }

    /// Returns the entries that belong to one namespace.
    pub fn in_namespace<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<T>)> {
        in_namespace(&self.objects, namespace).map(|(key, object)| (key, downcast(object)))
    }
}

fn downcast<T: 'static>(object: &Erased) -> &Arc<T> {
    object
        .downcast_ref()
        .expect("`Store::insert` accepts only the store's own type")
}

impl<T> Default for Store<T> {
    fn default() -> Self {
        Store {
            objects: BTreeMap::new(),
            kind: PhantomData,
        }
    }
}

impl<T> Clone for Store<T> {
    fn clone(&self) -> Self {
        Store {
            objects: self.objects.clone(),
            kind: PhantomData,
        }
    }
}

impl<T> fmt::Debug for Store<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.objects.keys().fmt(f)
    }
}

/// Lists the keys of a [`Store`] or a [`DirectStore`].
pub(super) trait ListKeys {
    /// Returns the keys in one namespace, or in all namespaces if `namespace` is `None`.
    fn list_keys(&self, namespace: Option<&str>) -> Vec<ObjectKey>;
}

impl<T> ListKeys for BTreeMap<ObjectKey, T> {
    fn list_keys(&self, namespace: Option<&str>) -> Vec<ObjectKey> {
        match namespace {
            None => self.keys().cloned().collect(),
            Some(namespace) => in_namespace(self, namespace)
                .map(|(key, _)| key.clone())
                .collect(),
        }
    }
}

impl<T> ListKeys for Store<T> {
    fn list_keys(&self, namespace: Option<&str>) -> Vec<ObjectKey> {
        self.objects.list_keys(namespace)
    }
}

/// Returns the entries of a map that belong to one namespace.
pub(crate) fn in_namespace<'a, T>(
    map: &'a BTreeMap<ObjectKey, T>,
    namespace: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a T)> {
    let start = ObjectKey::new(namespace, "");
    map.range((Bound::Included(start), Bound::Unbounded))
        .take_while(move |(key, _)| key.namespace == namespace)
}

pub(super) fn insert_entry<K: Ord, V: Ord>(map: &mut BTreeMap<K, BTreeSet<V>>, key: K, value: V) {
    map.entry(key).or_default().insert(value);
}

pub(super) fn remove_entry<K: Ord, V: Ord>(map: &mut BTreeMap<K, BTreeSet<V>>, key: &K, value: &V) {
    if let Some(values) = map.get_mut(key) {
        values.remove(value);
        if values.is_empty() {
            map.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_returns_the_inserted_objects_in_key_order() {
        let mut store = Store::default();
        let first = Arc::new(1);
        store.insert(ObjectKey::new("b", "x"), Arc::new(3));
        store.insert(ObjectKey::new("a", "y"), Arc::new(2));
        store.insert(ObjectKey::new("a", "x"), first.clone());

        assert!(Arc::ptr_eq(
            store.get(&ObjectKey::new("a", "x")).unwrap(),
            &first
        ));
        assert!(store.values().map(|value| **value).eq([1, 2, 3]));
        assert!(store.in_namespace("a").map(|(_, value)| **value).eq([1, 2]));

        store.remove(&ObjectKey::new("a", "x"));
        assert_eq!(store.list_keys(Some("a")), [ObjectKey::new("a", "y")]);
    }
}
