//! HTTP headers, stored as a list in arrival order.
//!
//! A message typically has a dozen headers and at most a hundred, so a linear search is cheaper than hashing the name,
//! and no index has to be built before the first lookup.

use std::ops::Index;

use http::{HeaderMap, HeaderName, HeaderValue};

/// A list of headers. A name may occur more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers(Vec<(HeaderName, HeaderValue)>);

/// A header lookup key: a `HeaderName` or a case-insensitive string.
pub trait Key {
    /// Returns true if this key refers to `name`.
    fn matches_name(&self, name: &HeaderName) -> bool;
}

impl Key for HeaderName {
    #[inline]
    fn matches_name(&self, name: &HeaderName) -> bool {
        self == name
    }
}

impl Key for str {
    #[inline]
    fn matches_name(&self, name: &HeaderName) -> bool {
        self.eq_ignore_ascii_case(name.as_str())
    }
}

impl<K: Key + ?Sized> Key for &K {
    #[inline]
    fn matches_name(&self, name: &HeaderName) -> bool {
        (**self).matches_name(name)
    }
}

/// A value that can be used as the name of a new header.
pub trait IntoHeaderName {
    /// Converts the value to a header name.
    ///
    /// # Panics
    /// Panics if a static string is not a valid lowercase header name.
    fn name(self) -> HeaderName;
}

impl IntoHeaderName for HeaderName {
    #[inline]
    fn name(self) -> HeaderName {
        self
    }
}

impl IntoHeaderName for &HeaderName {
    #[inline]
    fn name(self) -> HeaderName {
        self.clone()
    }
}

impl IntoHeaderName for &'static str {
    fn name(self) -> HeaderName {
        HeaderName::from_static(self)
    }
}

impl Headers {
    /// Creates an empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Creates an empty list with the given capacity.
    #[must_use]
    #[inline]
    pub fn with_capacity(capacity: usize) -> Self {
        Self(Vec::with_capacity(capacity))
    }

    /// Reserves capacity for `additional` more headers.
    pub fn reserve(&mut self, additional: usize) {
        self.0.reserve(additional);
    }

    /// Returns the number of header values.
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there are no headers.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over all name-value pairs.
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        Iter(self.0.iter())
    }

    /// Iterates over the header names. A header that has several values is returned once for each value.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &HeaderName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Returns the first value of a header.
    pub fn get(&self, key: impl Key) -> Option<&HeaderValue> {
        self.get_all(key).next()
    }

    /// Returns all values of a header, in order.
    pub fn get_all<K: Key>(&self, key: K) -> impl Iterator<Item = &HeaderValue> {
        let matching = self
            .0
            .iter()
            .filter(move |(name, _)| key.matches_name(name));
        matching.map(|(_, value)| value)
    }

    /// Returns true if the header is present.
    pub fn contains_key(&self, key: impl Key) -> bool {
        self.get(key).is_some()
    }

    /// Appends a value, keeping any existing values of the header.
    #[inline]
    pub fn append(&mut self, name: impl IntoHeaderName, value: HeaderValue) {
        self.0.push((name.name(), value));
    }

    /// Replaces all values of a header with `value`, which takes the position of the first existing value.
    pub fn insert(&mut self, name: impl IntoHeaderName, value: HeaderValue) {
        let name = name.name();
        let Some(at) = self.position(0, &name) else {
            return self.0.push((name, value));
        };
        self.0[at].1 = value;
        self.remove_from(at + 1, &name);
    }

    /// Removes all values of a header and returns the first.
    pub fn remove(&mut self, key: impl Key) -> Option<HeaderValue> {
        let at = self.position(0, &key)?;
        let (name, value) = self.0.remove(at);
        self.remove_from(at, &name);
        Some(value)
    }

    /// Removes all headers whose name matches the predicate.
    pub fn remove_all(&mut self, should_remove: impl Fn(&HeaderName) -> bool) {
        self.0.retain(|(name, _)| !should_remove(name));
    }

    /// Adds `others`, replacing any existing values of the same names.
    #[inline]
    pub fn overwrite(&mut self, others: Headers) {
        self.remove_all(|name| others.contains_key(name));
        self.0.extend(others.0);
    }

    fn position(&self, from: usize, key: &impl Key) -> Option<usize> {
        let after = self.0[from..]
            .iter()
            .position(|(name, _)| key.matches_name(name))?;
        Some(from + after)
    }

    fn remove_from(&mut self, from: usize, name: &HeaderName) {
        if let Some(first) = self.position(from, name) {
            self.0
                .extract_if(first.., |(other, _)| other == name)
                .for_each(drop);
        }
    }
}

/// Converts a number to a header value. Values below 1,000, which include most durations in milliseconds, do not
/// allocate.
#[must_use]
pub fn number(value: u64) -> HeaderValue {
    static THREE_DIGITS: [[u8; 3]; 1000] = {
        let mut all = [[0; 3]; 1000];
        let mut at = 0;
        while at < all.len() {
            let digits = [at / 100, at / 10 % 10, at % 10];
            all[at] = [
                b'0' + digits[0] as u8,
                b'0' + digits[1] as u8,
                b'0' + digits[2] as u8,
            ];
            at += 1;
        }
        all
    };
    let zeros = usize::from(value < 100) + usize::from(value < 10);
    usize::try_from(value)
        .ok()
        .and_then(|at| str::from_utf8(&THREE_DIGITS.get(at)?[zeros..]).ok())
        .map_or_else(|| HeaderValue::from(value), HeaderValue::from_static)
}

/// An iterator over name-value pairs.
#[derive(Clone, Debug)]
pub struct Iter<'a>(std::slice::Iter<'a, (HeaderName, HeaderValue)>);

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a HeaderName, &'a HeaderValue);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(name, value)| (name, value))
    }
}

impl<'a> IntoIterator for &'a Headers {
    type Item = (&'a HeaderName, &'a HeaderValue);
    type IntoIter = Iter<'a>;

    #[inline]
    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl FromIterator<(HeaderName, HeaderValue)> for Headers {
    fn from_iter<I: IntoIterator<Item = (HeaderName, HeaderValue)>>(all: I) -> Self {
        Self(all.into_iter().collect())
    }
}

/// Looks up a header with `headers[name]`. This syntax is meant for tests, because it panics if the header is absent.
impl<K: Key> Index<K> for Headers {
    type Output = HeaderValue;

    fn index(&self, key: K) -> &HeaderValue {
        self.get(key).expect("header should be present")
    }
}

/// Converts a `HeaderMap` to a header list. HTTP bodies carry their trailers as a `HeaderMap`.
impl From<&HeaderMap> for Headers {
    #[inline]
    fn from(map: &HeaderMap) -> Self {
        map.iter()
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}

impl From<Headers> for HeaderMap {
    #[inline]
    fn from(headers: Headers) -> Self {
        headers.0.into_iter().collect()
    }
}
