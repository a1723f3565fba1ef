//! The headers of a message: a list in the order in which they came.
//!
//! A message has a dozen and is limited to a hundred, so looking at each costs less than hashing the name that is looked
//! for, and nothing has to be built before the first look.

use std::ops::Index;

use http::{HeaderMap, HeaderName, HeaderValue};

/// Headers; a name may come more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers(Vec<(HeaderName, HeaderValue)>);

/// What a header is looked for by: its name, or a text in any case.
pub trait Key {
    /// Whether this is its name.
    fn is(&self, name: &HeaderName) -> bool;
}

impl Key for HeaderName {
    #[inline]
    fn is(&self, name: &HeaderName) -> bool {
        self == name
    }
}

impl Key for str {
    #[inline]
    fn is(&self, name: &HeaderName) -> bool {
        self.eq_ignore_ascii_case(name.as_str())
    }
}

impl<K: Key + ?Sized> Key for &K {
    #[inline]
    fn is(&self, name: &HeaderName) -> bool {
        (**self).is(name)
    }
}

/// What a header is added by.
pub trait IntoHeaderName {
    /// # Panics
    /// Where a text of the program's own is no name in lower case.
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
    /// None.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// None, with room for so many.
    #[must_use]
    #[inline]
    pub fn with_capacity(capacity: usize) -> Self {
        Self(Vec::with_capacity(capacity))
    }

    /// Makes room for so many more.
    pub fn reserve(&mut self, additional: usize) {
        self.0.reserve(additional);
    }

    /// How many values there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each name with its value.
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        Iter(self.0.iter())
    }

    /// Each value's name.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &HeaderName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// The first value of a name.
    pub fn get(&self, key: impl Key) -> Option<&HeaderValue> {
        self.get_all(key).next()
    }

    /// The values of a name, in their order.
    pub fn get_all<K: Key>(&self, key: K) -> impl Iterator<Item = &HeaderValue> {
        let named = self.0.iter().filter(move |(name, _)| key.is(name));
        named.map(|(_, value)| value)
    }

    /// Whether a name has a value.
    pub fn contains_key(&self, key: impl Key) -> bool {
        self.get(key).is_some()
    }

    /// Adds a value to those that the name has.
    #[inline]
    pub fn append(&mut self, name: impl IntoHeaderName, value: HeaderValue) {
        self.0.push((name.name(), value));
    }

    /// Makes this the name's only value, in the place of its first.
    pub fn insert(&mut self, name: impl IntoHeaderName, value: HeaderValue) {
        let name = name.name();
        let Some(at) = self.position(0, &name) else {
            return self.0.push((name, value));
        };
        self.0[at].1 = value;
        self.remove_from(at + 1, &name);
    }

    /// Removes a name's values, and returns the first.
    pub fn remove(&mut self, key: impl Key) -> Option<HeaderValue> {
        let at = self.position(0, &key)?;
        let (name, value) = self.0.remove(at);
        self.remove_from(at, &name);
        Some(value)
    }

    /// Removes the values of all such names.
    pub fn remove_all(&mut self, unwanted: impl Fn(&HeaderName) -> bool) {
        self.0.retain(|(name, _)| !unwanted(name));
    }

    /// Takes over others; their names lose the values that they had here.
    pub fn overwrite(&mut self, others: Headers) {
        self.remove_all(|name| others.contains_key(name));
        self.0.extend(others.0);
    }

    fn position(&self, from: usize, key: &impl Key) -> Option<usize> {
        let after = self.0[from..].iter().position(|(name, _)| key.is(name))?;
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

/// A number as a header's value. Those below a thousand, as most times in milliseconds are, need no memory.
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

/// Names with their values.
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

/// For tests: panics where there is no such header.
impl<K: Key> Index<K> for Headers {
    type Output = HeaderValue;

    fn index(&self, key: K) -> &HeaderValue {
        self.get(key).expect("header should be present")
    }
}

/// Trailers pass through bodies as a map.
impl From<&HeaderMap> for Headers {
    fn from(map: &HeaderMap) -> Self {
        map.iter()
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}

impl From<Headers> for HeaderMap {
    fn from(headers: Headers) -> Self {
        headers.0.into_iter().collect()
    }
}
