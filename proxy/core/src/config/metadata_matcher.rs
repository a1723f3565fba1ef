//! Matchers of dynamic metadata.

use std::sync::Arc;

use serde_json::Value;

use super::matcher::StringMatcher;
use super::matching::matches_string;
use crate::metadata::Metadata;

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
                .is_some_and(|number| (*start..*end).contains(&number)),
            ValueMatch::String(expected) => value
                .as_str()
                .is_some_and(|text| matches_string(expected, text)),
            ValueMatch::Element(expected) => value
                .as_array()
                .is_some_and(|list| list.iter().any(|element| expected.matches(element))),
            ValueMatch::OneOf(conditions) => {
                conditions.iter().any(|condition| condition.matches(value))
            }
        }
    }
}
