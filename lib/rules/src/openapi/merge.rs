//! Merges the OpenAPI v2 documents of aggregated API servers into the local one.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value, json};
use trireme_model::kinds::Kinds;

use super::{Document, add_entries, definitions, gnostic, hash, info, v2, v2_protobuf};

/// The bytes that start the `definitions` section of a JSON-encoded OpenAPI v2 document.
const DEFINITIONS: &[u8] = b"},\"definitions\":{";

/// Returns [`v2`] merged with the paths and definitions of aggregated API servers.
pub fn v2_with(kinds: &Kinds, others: &[Value]) -> Document {
    let local = v2(kinds);
    if others.is_empty() {
        return local;
    }
    let middle = local
        .bytes
        .windows(DEFINITIONS.len())
        .position(|window| window == DEFINITIONS);
    let Some(middle) = middle else {
        return local;
    };
    let mut text = local.bytes[..middle].to_vec();
    let others: Vec<Value> = others.iter().map(without_built_in).collect();
    for other in &others {
        add_entries(&mut text, &other["paths"]);
    }
    let definitions = &local.bytes[middle..];
    text.extend_from_slice(definitions.strip_suffix(b"}}").unwrap_or(definitions));
    for other in &others {
        add_entries(&mut text, &other["definitions"]);
    }
    text.extend_from_slice(b"}}");
    Document {
        hash: hash(&[&text]),
        bytes: text.into(),
    }
}

/// Returns [`v2_protobuf`] merged with the paths and definitions of aggregated API servers.
pub fn v2_protobuf_with(kinds: &Kinds, others: &[Value]) -> Arc<[u8]> {
    let local = v2_protobuf(kinds);
    if others.is_empty() {
        return local;
    }
    // Append the encoded document of the aggregated API servers to the local one. No other merging is needed, because
    // protobuf decoders merge concatenated messages.
    let others = gnostic::document(&info(), others.iter().map(without_built_in));
    [&local[..], &others].concat().into()
}

/// Returns the OpenAPI paths and definitions of an aggregated API server, without the definitions of built-in types.
fn without_built_in(other: &Value) -> Value {
    static BUILT_IN: OnceLock<BTreeSet<String>> = OnceLock::new();
    let built_in = BUILT_IN.get_or_init(|| {
        definitions::definitions()
            .into_iter()
            .map(|definition| definition.0)
            .collect()
    });
    let definitions = other["definitions"].as_object().into_iter().flatten();
    let definitions = definitions.filter(|(name, _)| !built_in.contains(*name));
    let definitions: Map<String, Value> = definitions
        .map(|(name, definition)| (name.clone(), definition.clone()))
        .collect();
    json!({"paths": other["paths"], "definitions": definitions})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aggregated_apis_are_merged_into_the_document() {
        let kinds = Kinds::built_in();
        assert_eq!(v2_with(&kinds, &[]).hash, v2(&kinds).hash);
        let meta = format!("{}ObjectMeta", definitions::META);
        let mut other = json!({"paths": {"/apis/example.com/v1/tabs": {"get": {}}},
            "definitions": {"com.example.Tab": {"type": "object"}}});
        other["definitions"][&meta] = json!({"type": "string"});
        let read =
            |document: &Document| -> Value { serde_json::from_slice(&document.bytes).unwrap() };
        let joined = read(&v2_with(&kinds, std::slice::from_ref(&other)));
        let local = read(&v2(&kinds));
        let sizes = |document: &Value| {
            ["paths", "definitions"].map(|field| document[field].as_object().unwrap().len())
        };
        assert_eq!(sizes(&joined), sizes(&local).map(|size| size + 1));
        assert_eq!(joined["definitions"][&meta], local["definitions"][&meta]);
        assert!(joined["paths"].get("/apis/example.com/v1/tabs").is_some());
        let protobuf = v2_protobuf_with(&kinds, &[other]);
        assert!(protobuf.starts_with(&v2_protobuf(&kinds)));
        let name = b"com.example.Tab";
        assert!(protobuf.windows(name.len()).any(|window| window == name));
    }
}
