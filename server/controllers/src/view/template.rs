//! The cached form of the pod template of a Deployment or ReplicaSet.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Map, Value};
use trireme_model::typed::Typed;

use super::compact_json::CompactJson;
use crate::encoding::object_value;
use crate::labels::Labels;

/// A pod template as JSON, which takes a small part of the memory. Most templates are only compared and written back.
///
/// The text is encoded from the typed template. It can therefore be decoded, and two texts are equal exactly if their
/// typed templates are.
#[derive(Clone, Debug, PartialEq)]
pub struct CompactTemplate {
    metadata: Option<Box<str>>,
    /// Shared by a Deployment and its ReplicaSets, whose templates differ in a label.
    pub(super) spec: Option<CompactJson>,
}

impl From<&PodTemplateSpec> for CompactTemplate {
    fn from(template: &PodTemplateSpec) -> Self {
        let value = object_value(template);
        let metadata = value.get("metadata").map(Value::to_string);
        Self {
            metadata: metadata.as_deref().map(Box::from),
            spec: value.get("spec").map(CompactJson::new),
        }
    }
}

impl CompactTemplate {
    pub(crate) fn decode(&self) -> PodTemplateSpec {
        PodTemplateSpec::read(self.to_value()).unwrap_or_default()
    }

    pub(crate) fn decode_metadata(&self) -> Option<ObjectMeta> {
        ObjectMeta::read(self.metadata.as_ref()?.parse().ok()?).ok()
    }

    fn decode_labels(&self) -> Option<Labels> {
        #[derive(Deserialize)]
        struct Metadata {
            labels: Option<Labels>,
        }
        let metadata: Metadata = serde_json::from_str(self.metadata.as_ref()?).ok()?;
        metadata.labels
    }

    pub(crate) fn has_spec_of(&self, other: &CompactTemplate) -> bool {
        self.spec == other.spec
    }

    /// Replaces the pod spec with the first equal one of the `others`.
    pub(super) fn share_spec<'a>(&mut self, others: impl IntoIterator<Item = &'a CompactTemplate>) {
        if let Some(other) = others.into_iter().find(|other| other.has_spec_of(self)) {
            self.spec = other.spec.clone();
        }
    }

    pub(super) fn to_value(&self) -> Value {
        let mut fields = Map::new();
        if let Some(metadata) = self.metadata.as_ref().and_then(|text| text.parse().ok()) {
            fields.insert("metadata".to_owned(), metadata);
        }
        if let Some(spec) = &self.spec {
            fields.insert("spec".to_owned(), spec.decode());
        }
        Value::Object(fields)
    }
}

/// The pod template of any workload.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TemplateRef<'a> {
    Typed(&'a PodTemplateSpec),
    Compact(&'a CompactTemplate),
}

impl<'a> TemplateRef<'a> {
    pub fn labels(self) -> Option<Cow<'a, Labels>> {
        match self {
            Self::Typed(template) => template
                .metadata
                .as_ref()?
                .labels
                .as_ref()
                .map(Cow::Borrowed),
            Self::Compact(template) => template.decode_labels().map(Cow::Owned),
        }
    }

    pub fn decode(self) -> Cow<'a, PodTemplateSpec> {
        match self {
            Self::Typed(template) => Cow::Borrowed(template),
            Self::Compact(template) => Cow::Owned(template.decode()),
        }
    }
}
