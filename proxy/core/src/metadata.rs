//! Envoy's dynamic metadata, through which filters pass values to later filters.

use std::sync::Arc;

use serde_json::Value;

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
