//! What filters have found out about a request, for those after them: Envoy's dynamic metadata, and its matchers.

use std::sync::Arc;

use serde_json::Value;

use crate::config::StringMatcher;
use crate::route::matches_string;

/// Values by the filter that wrote them and a key.
#[derive(Clone, Debug, Default)]
pub struct Metadata(Vec<(&'static str, Arc<str>, Arc<Value>)>);

impl Metadata {
    /// Takes the place of what had that key.
    pub fn set(&mut self, filter: &'static str, key: Arc<str>, value: Arc<Value>) {
        self.0
            .retain(|(of, named, _)| *of != filter || *named != key);
        self.0.push((filter, key, value));
    }

    /// The value that keys lead to, each into the object before it.
    #[must_use]
    pub fn get(&self, filter: &str, path: &[Arc<str>]) -> Option<&Value> {
        let (first, rest) = path.split_first()?;
        let (.., value) = self
            .0
            .iter()
            .find(|(of, key, _)| key == first && *of == filter)?;
        rest.iter()
            .try_fold(&**value, |value, key| value.get(&**key))
    }
}

/// Envoy's `MetadataMatcher`.
#[derive(Clone, Debug, PartialEq)]
pub struct MetadataMatcher {
    /// Who wrote the value.
    pub filter: Arc<str>,
    /// The keys that lead to it.
    pub path: Vec<Arc<str>>,
    /// What it must be.
    pub value: ValueMatch,
    /// Whether the answer is turned around.
    pub invert: bool,
}

impl MetadataMatcher {
    /// Whether the value is as it says.
    #[must_use]
    pub fn matches(&self, metadata: &Metadata) -> bool {
        let value = metadata.get(&self.filter, &self.path);
        value.is_some_and(|value| self.value.matches(value)) != self.invert
    }
}

/// What a value must be. One that is absent is none of these.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueMatch {
    /// Anything; with false nothing, as Envoy has it.
    Present(bool),
    /// JSON's null.
    Null,
    /// This truth.
    Bool(bool),
    /// This number.
    Number(f64),
    /// A number from the first to below the second.
    Range(f64, f64),
    /// Such a text.
    String(StringMatcher),
    /// A list with such an element.
    Element(Box<ValueMatch>),
    /// One of these.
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
            ValueMatch::OneOf(some) => some.iter().any(|it| it.matches(value)),
        }
    }
}
