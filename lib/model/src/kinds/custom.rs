//! Custom resource kinds: the kinds and versions of a CustomResourceDefinition (CRD).

mod parse;
mod version;

use std::sync::Arc;

use serde_json::Value;

use super::{Kind, Memo, Subresource};
use crate::json::text;
pub(super) use version::priority;

/// The error for a CRD that cannot be served. It identifies the CRD and the invalid field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("CRD {definition:?}: {field}: {reason}")]
pub struct InvalidCrd {
    pub definition: String,
    pub field: String,
    pub reason: String,
}

/// The kinds that an `apiextensions.k8s.io/v1` CustomResourceDefinition defines.
#[derive(Clone, Debug)]
pub struct ParsedCrd {
    /// Whether the CRD belongs to the Gateway API's experimental channel.
    is_experimental: bool,
    name: String,
    /// One kind per served version, in discovery order.
    kinds: Vec<Kind>,
}

impl ParsedCrd {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn kinds(&self) -> Vec<Kind> {
        self.kinds.clone()
    }

    /// Returns true if this CRD serves the objects of a built-in kind with a larger schema. That applies to the Gateway API's
    /// experimental CRDs, if they serve the version that the mesh uses.
    pub fn extends(&self, built_in: &Kind) -> bool {
        self.is_experimental
            && built_in.is_gateway_api()
            && self.kinds.iter().any(|kind| {
                *kind == built_in.stored()
                    && kind.storage() == built_in.storage()
                    && kind.is_namespaced() == built_in.is_namespaced()
            })
    }
}

/// The parts of a CRD, such as its names and scope, that all API versions of the custom kind share.
struct Common {
    definition: String,
    group: String,
    kind: String,
    list_kind: String,
    plural: String,
    singular: String,
    short_names: Vec<String>,
    categories: Vec<String>,
    namespaced: bool,
    storage: String,
    /// All versions in discovery order, including those that are not served.
    versions: Vec<Version>,
    /// Index in `versions` of the version in which objects are stored.
    stored: usize,
    /// The conversion webhook, or `None` if converting between versions only changes `apiVersion`.
    webhook: Option<Value>,
    terminating: bool,
    single_revision: bool,
}

struct Version {
    name: String,
    package: String,
    served: bool,
    subresources: &'static [Subresource],
    /// This version's OpenAPI schema as JSON text. It is parsed only on first use, because the schemas of
    /// most CRD versions are never needed.
    raw_schema: Box<str>,
    parsed_schema: Memo,
    printer_columns: Value,
    parsed_columns: Memo,
    /// The paths of the fields that can be used in field selectors for this version (the CRD's `selectableFields`).
    fields: Vec<String>,
    scale: Option<ScalePaths>,
    /// The warning returned to clients of a deprecated version.
    deprecation: Option<String>,
}

/// The paths of the fields that the `scale` subresource of a custom resource reads and writes.
#[derive(Debug)]
pub struct ScalePaths {
    /// The path of the desired replica count, dot-separated and without a leading dot.
    pub spec_replicas: String,
    pub status_replicas: String,
    pub selector: Option<String>,
}

impl ScalePaths {
    /// Parses the `subresources.scale` of a CRD version.
    pub fn read(scale: &Value) -> Option<ScalePaths> {
        scale.as_object()?;
        let path = |field: &str| text(scale, field).trim_start_matches('.').to_owned();
        Some(ScalePaths {
            spec_replicas: path("specReplicasPath"),
            status_replicas: path("statusReplicasPath"),
            selector: Some(path("labelSelectorPath")).filter(|path| !path.is_empty()),
        })
    }
}

/// A custom kind in one API version.
#[derive(Clone)]
pub struct Custom {
    common: Arc<Common>,
    index: usize,
}

/// Declares getters for fields that all versions share.
macro_rules! common {
    ($($name:ident,)*) => {
        $(pub fn $name(&self) -> &str { &self.common.$name })*
    };
}

impl Custom {
    fn new(common: &Arc<Common>, index: usize) -> Custom {
        Custom {
            common: common.clone(),
            index,
        }
    }

    fn current(&self) -> &Version {
        &self.common.versions[self.index]
    }

    common! { definition, group, kind, list_kind, plural, singular, storage, }

    pub fn version(&self) -> &str {
        &self.current().name
    }

    pub fn package(&self) -> &str {
        &self.current().package
    }

    pub fn short_names(&self) -> &[String] {
        &self.common.short_names
    }

    pub fn categories(&self) -> &[String] {
        &self.common.categories
    }

    pub fn is_namespaced(&self) -> bool {
        self.common.namespaced
    }

    pub fn subresources(&self) -> &'static [Subresource] {
        self.current().subresources
    }

    /// Returns true if the CRD is being deleted. Its custom resources are deleted before the CRD itself.
    pub fn is_terminating(&self) -> bool {
        self.common.terminating
    }

    /// Returns this kind in its storage version.
    pub fn stored(&self) -> Custom {
        Custom::new(&self.common, self.common.stored)
    }

    /// Returns this kind in another version, whether or not that version is served.
    pub fn in_version(&self, version: &str) -> Option<Custom> {
        let mut versions = self.common.versions.iter();
        let index = versions.position(|candidate| candidate.name == version)?;
        Some(Custom::new(&self.common, index))
    }

    pub fn webhook(&self) -> Option<&Value> {
        self.common.webhook.as_ref()
    }

    /// Returns true if the CRD has only one version and its spec has never changed. All of its objects were then stored
    /// with the current schema, so pruning and defaulting them again would change nothing.
    pub fn has_single_revision(&self) -> bool {
        self.common.single_revision
    }

    /// Returns the OpenAPI schema as specified in the CRD.
    pub fn crd_schema(&self) -> Value {
        serde_json::from_str(&self.current().raw_schema).unwrap_or_default()
    }

    /// Returns the cache for the parsed form of [`Custom::crd_schema`].
    pub fn parsed_schema(&self) -> &Memo {
        &self.current().parsed_schema
    }

    /// Returns the version's `additionalPrinterColumns`.
    pub fn printer_columns(&self) -> &Value {
        &self.current().printer_columns
    }

    /// Returns the cache for the parsed form of [`Custom::printer_columns`].
    pub fn parsed_columns(&self) -> &Memo {
        &self.current().parsed_columns
    }

    /// Returns the paths of the fields that field selectors can use.
    pub(super) fn fields(&self) -> &[String] {
        &self.current().fields
    }

    /// Returns the paths of the `scale` subresource, if the version has one.
    pub fn scale_paths(&self) -> Option<&ScalePaths> {
        self.current().scale.as_ref()
    }

    /// Returns the warning for clients if the version is deprecated.
    pub fn deprecation(&self) -> Option<&str> {
        self.current().deprecation.as_deref()
    }
}
