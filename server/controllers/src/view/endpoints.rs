//! The cached forms of Endpoints and EndpointSlices.

use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use trireme_model::typed::Typed;

use super::compact_json::CompactJson;

/// An Endpoints object whose subsets are compressed, because most are only compared.
#[derive(Clone, Debug)]
pub struct CompactEndpoints {
    pub metadata: ObjectMeta,
    subsets: Option<CompactJson>,
}

impl CompactEndpoints {
    pub(crate) fn has_subsets_of(&self, endpoints: &Value) -> bool {
        self.subsets == encode_subsets(endpoints)
    }

    /// Returns the whole object, or `None` if it has no subsets.
    pub(crate) fn decode(&self) -> Option<Endpoints> {
        let subsets = self.subsets.as_ref()?.decode();
        let mut endpoints = Endpoints::read(json!({ "subsets": subsets })).ok()?;
        endpoints.metadata = self.metadata.clone();
        Some(endpoints)
    }
}

fn encode_subsets(endpoints: &Value) -> Option<CompactJson> {
    let subsets = &endpoints["subsets"];
    if subsets.as_array()?.is_empty() {
        return None;
    }
    Some(CompactJson::new(subsets))
}

impl Typed for CompactEndpoints {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        Ok(Self {
            subsets: encode_subsets(&value),
            metadata: ObjectMeta::read(value["metadata"].take())?,
        })
    }
}

/// An EndpointSlice whose other fields are compressed.
#[derive(Clone, Debug)]
pub struct CompactSlice {
    pub metadata: ObjectMeta,
    content: CompactJson,
}

impl CompactSlice {
    /// Returns the whole object. The API server has validated it, so decoding does not fail.
    pub(crate) fn decode(&self) -> EndpointSlice {
        let content = EndpointSlice::read(self.content.decode());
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
            content: CompactJson::new(&value),
        })
    }
}
