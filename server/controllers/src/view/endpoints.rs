//! The cached forms of Endpoints and EndpointSlices.

use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use trireme_model::typed::Typed;

/// An Endpoints object whose subsets are JSON text. That takes half the memory, and most subsets are only compared.
#[derive(Clone, Debug)]
pub struct CompactEndpoints {
    pub metadata: ObjectMeta,
    subsets: Option<Box<str>>,
}

impl CompactEndpoints {
    pub(crate) fn has_subsets_of(&self, endpoints: &Value) -> bool {
        self.subsets.as_deref() == encode_subsets(endpoints).as_deref()
    }

    /// Returns the whole object, or `None` if it has no subsets.
    pub(crate) fn decode(&self) -> Option<Endpoints> {
        let subsets: Value = self.subsets.as_ref()?.parse().ok()?;
        let mut endpoints = Endpoints::read(json!({ "subsets": subsets })).ok()?;
        endpoints.metadata = self.metadata.clone();
        Some(endpoints)
    }
}

fn encode_subsets(endpoints: &Value) -> Option<String> {
    let subsets = &endpoints["subsets"];
    if subsets.as_array()?.is_empty() {
        return None;
    }
    serde_json::to_string(subsets).ok()
}

impl Typed for CompactEndpoints {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        Ok(Self {
            subsets: encode_subsets(&value).as_deref().map(Box::from),
            metadata: ObjectMeta::read(value["metadata"].take())?,
        })
    }
}

/// An EndpointSlice whose other fields are JSON text, which takes a third of the memory.
#[derive(Clone, Debug)]
pub struct CompactSlice {
    pub metadata: ObjectMeta,
    content: Box<str>,
}

impl CompactSlice {
    /// Returns the whole object. The API server has validated it, so decoding does not fail.
    pub(crate) fn decode(&self) -> EndpointSlice {
        let content = serde_json::from_str(&self.content).and_then(EndpointSlice::read);
        EndpointSlice {
            metadata: self.metadata.clone(),
            ..content.unwrap_or_default()
        }
    }
}

impl Typed for CompactSlice {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        let metadata = std::mem::replace(&mut value["metadata"], json!({}));
        Ok(Self {
            metadata: ObjectMeta::read(metadata)?,
            content: serde_json::to_string(&value)?.as_str().into(),
        })
    }
}
