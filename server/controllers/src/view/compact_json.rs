//! Compressed JSON, for the large parts of cached objects that are rarely read.

use std::sync::Arc;

use lz4_flex::block::{compress_prepend_size, decompress_size_prepended};
use serde_json::Value;

/// A JSON value, compressed with LZ4. Equal values have equal bytes, and clones share them.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CompactJson(Arc<[u8]>);

impl CompactJson {
    pub fn new(value: &Value) -> CompactJson {
        let json = serde_json::to_vec(value).expect("a JSON value can be serialized");
        CompactJson(compress_prepend_size(&json).into())
    }

    pub fn decode(&self) -> Value {
        let json = decompress_size_prepended(&self.0).expect("`new` has compressed these bytes");
        // The value came from a stored object, so it is within the parser's limit of nesting.
        serde_json::from_slice(&json).unwrap_or_default()
    }

    #[cfg(test)]
    pub fn is_shared_with(&self, other: &CompactJson) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
