//! The results of a diagnosis.

use serde::Serialize;
use serde_json::Value;
use trireme_model::meta;

use crate::Manifests;

/// A field that contributed to a failure, with a suggested change.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The object, as `KIND NAMESPACE/NAME`.
    pub object: String,
    /// The file and document of the object.
    pub location: String,
    /// The path of the field, such as `spec.replicas`.
    pub field: String,
    /// A description of the field's effect on the run.
    pub explanation: String,
    /// A change that should prevent the failure.
    pub suggestion: String,
}

impl Finding {
    /// Appends the finding, unless `findings` already has one about the same field of the same object.
    pub(crate) fn add_if_new(self, findings: &mut Vec<Finding>) {
        let is_known = findings
            .iter()
            .any(|known| known.object == self.object && known.field == self.field);
        if !is_known {
            findings.push(self);
        }
    }
}

/// Collects the first finding about each field.
pub(super) struct Findings<'a> {
    manifests: &'a Manifests,
    findings: Vec<Finding>,
}

impl<'a> Findings<'a> {
    pub(super) fn new(manifests: &'a Manifests) -> Findings<'a> {
        Findings {
            manifests,
            findings: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, object: &Value, field: &str, explanation: &str, suggestion: &str) {
        let kind = meta::kind(object);
        let source = self.manifests.find(kind, &self.manifests.id(object));
        let finding = Finding {
            object: format!("{kind} {}/{}", meta::namespace(object), meta::name(object)),
            location: source
                .map(|source| source.location.clone())
                .unwrap_or_default(),
            field: field.into(),
            explanation: explanation.into(),
            suggestion: suggestion.into(),
        };
        finding.add_if_new(&mut self.findings);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.findings.is_empty()
    }

    pub(super) fn into_vec(self) -> Vec<Finding> {
        self.findings
    }
}
