//! Envoy's dynamic metadata, through which filters pass values to later filters, and the matchers for this metadata.

use std::sync::Arc;

use serde_json::Value;

use crate::config::StringMatcher;
use crate::route::matches_string;

/// Dynamic metadata: values indexed by filter namespace and key.
#[derive(Clone, Debug, Default)]
pub struct Metadata(Vec<(&'static str, Arc<str>, Arc<Value>)>);

impl Metadata {
    /// Sets a value, replacing any previous value for the same filter and key.
    pub fn set(&mut self, filter: &'static str, key: Arc<str>, value: Arc<Value>) {
        self.0
            .retain(|(entry_filter, entry_key, _)| *entry_filter != filter || *entry_key != key);
        self.0.push((filter, key, value));
    }

    /// Returns the metadata value at `path` in the namespace `filter`. The first element of `path` is the top-level
    /// key. Each further element selects a field of a nested JSON object.
    #[must_use]
    pub fn get(&self, filter: &str, path: &[Arc<str>]) -> Option<&Value> {
        let (first, rest) = path.split_first()?;
        let (.., value) = self
            .0
            .iter()
            .find(|(entry_filter, key, _)| key == first && *entry_filter == filter)?;
        rest.iter()
            .try_fold(&**value, |value, key| value.get(&**key))
    }
}

/// A condition on one value in a request's dynamic metadata. Corresponds to Envoy's `MetadataMatcher`.
#[derive(Clone, Debug, PartialEq)]
pub struct MetadataMatcher {
    /// The metadata namespace, which is the name of the filter that wrote the value.
    pub filter: Arc<str>,
    /// The keys that lead to the metadata value to match, from the top-level key through any nested objects.
    pub path: Vec<Arc<str>>,
    /// The condition on the value.
    pub value: ValueMatch,
    /// Whether the result is inverted.
    pub invert: bool,
}

impl MetadataMatcher {
    /// Returns true if the metadata matches.
    #[must_use]
    pub fn matches(&self, metadata: &Metadata) -> bool {
        let value = metadata.get(&self.filter, &self.path);
        value.is_some_and(|value| self.value.matches(value)) != self.invert
    }
}

/// A condition on a metadata value. An absent value never matches.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueMatch {
    /// `Present(true)` matches any value. As in Envoy, `Present(false)` matches nothing.
    Present(bool),
    /// Matches JSON null.
    Null,
    /// Matches this boolean.
    Bool(bool),
    /// Matches this number.
    Number(f64),
    /// Matches a number in the half-open range `[start, end)`.
    Range(f64, f64),
    /// Matches a string that satisfies the matcher.
    String(StringMatcher),
    /// Matches a list that contains a matching element.
    Element(Box<ValueMatch>),
    /// Matches if any of the conditions matches.
    OneOf(Vec<ValueMatch>),
}

impl ValueMatch {
    fn matches(&self, value: &Value) -> bool {
        match self {
            ValueMatch::Present(present) => *present,
            ValueMatch::Null => value.is_null(),
            ValueMatch::Bool(expected) => value.as_bool() == Some(*expected),
            ValueMatch::Number(expected) => value.as_f64() == Some(*expected),
            ValueMatch::Range(start, end) => value
                .as_f64()
                .is_some_and(|it| (*start..*end).contains(&it)),
            ValueMatch::String(expected) => value
                .as_str()
                .is_some_and(|it| matches_string(expected, it)),
            ValueMatch::Element(expected) => value
                .as_array()
                .is_some_and(|list| list.iter().any(|it| expected.matches(it))),
            ValueMatch::OneOf(conditions) => conditions.iter().any(|it| it.matches(value)),
        }
    }
}
