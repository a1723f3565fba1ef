//! Findings: statements about one field of one object.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::meta;

/// A field that contributed to a failure or that a verdict makes an assumption about, with a suggested change.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Finding {
    /// The object, as `KIND NAMESPACE/NAME` or `KIND NAME`.
    pub object: String,
    /// The file and document of the object.
    pub location: String,
    /// The file of the object. It is absent for an object of a live cluster.
    pub file: Option<String>,
    /// The line of the field or, if the file lacks the field, of its nearest parent.
    pub line: Option<usize>,
    /// The path of the field, such as `spec.replicas`.
    pub field: String,
    /// The object, key, port, peer or container that the finding is about. It tells apart the findings about one field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// A description of the field's effect on the run.
    pub explanation: String,
    /// A change that should prevent the failure.
    pub suggestion: String,
    /// The reason why the finding does not fail the run, if a suppression or the baseline accepts it.
    pub suppressed: Option<String>,
}

/// An accepted finding or assumption, in a scenario or a baseline file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Suppression {
    /// The [object](Finding::object) of the finding.
    pub object: String,
    /// The [field](Finding::field) of the finding.
    pub field: String,
    /// The [reference](Finding::reference) of the finding. If it is set, the list indices in `field` are ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// The reason for accepting the finding.
    pub reason: String,
}

impl Suppression {
    pub(crate) fn matches(&self, finding: &Finding) -> bool {
        let has_same_field = match self.reference {
            Some(_) => {
                self.reference == finding.reference
                    && without_indices(&self.field) == without_indices(&finding.field)
            }
            None => self.field == finding.field,
        };
        self.object == finding.object && has_same_field
    }
}

fn without_indices(field: &str) -> String {
    field.split(['[', ']']).step_by(2).collect()
}

/// The endings of the fields that refer to something else. The values of other fields can be confidential.
const REFERENCE_FIELDS: [&str; 11] = [
    ".name",
    "Name",
    ".key",
    ".host",
    ".subset",
    ".port",
    "Port",
    ".number",
    ".selector",
    "Selector",
    ".gateways",
];

/// Returns the value of a field that refers to another object, a key or a port.
fn reference_in(object: &Value, field: &str) -> Option<String> {
    if !REFERENCE_FIELDS
        .iter()
        .any(|suffix| field.ends_with(suffix))
    {
        return None;
    }
    let pointer = format!("/{}", field.replace(['.', '['], "/").replace(']', ""));
    match object.pointer(&pointer)? {
        Value::Null => None,
        Value::String(name) => Some(name.clone()),
        other => Some(other.to_string()),
    }
}

/// Returns the name of the container that has a field, unless the field is in a list of that container.
fn container_of(object: &Value, field: &str) -> Option<String> {
    let (container, rest) = field.split_once(']')?;
    let is_identified = container.to_lowercase().contains("containers[") && !rest.contains('[');
    reference_in(object, &format!("{container}].name")).filter(|_| is_identified)
}

/// Returns the name of an object in findings.
pub(crate) fn describe(object: &Value) -> String {
    let kind = meta::kind(object);
    let name = meta::name(object);
    match meta::namespace(object) {
        "" => format!("{kind} {name}"),
        namespace => format!("{kind} {namespace}/{name}"),
    }
}

impl Finding {
    pub(crate) fn new(object: &Value, field: &str, explanation: &str, suggestion: &str) -> Finding {
        Finding {
            object: describe(object),
            field: field.into(),
            reference: reference_in(object, field).or_else(|| container_of(object, field)),
            explanation: explanation.into(),
            suggestion: suggestion.into(),
            ..Finding::default()
        }
    }

    /// Returns `FILE:LINE` or, if those are unknown, the location.
    pub(crate) fn position(&self) -> String {
        match (&self.file, self.line) {
            (Some(file), Some(line)) => format!("{file}:{line}"),
            _ => self.location.clone(),
        }
    }

    pub(crate) fn has_same_identity(&self, other: &Finding) -> bool {
        self.object == other.object
            && self.field == other.field
            && self.reference == other.reference
    }

    pub(crate) fn apply(&mut self, suppressions: &[Suppression]) {
        let suppression = suppressions
            .iter()
            .find(|suppression| suppression.matches(self));
        self.suppressed = suppression.map(|suppression| suppression.reason.clone());
    }

    /// Appends the finding, unless `findings` already has one about the same field of the same object.
    pub(crate) fn add_if_new(self, findings: &mut Vec<Finding>) {
        if !findings.iter().any(|known| known.has_same_identity(&self)) {
            findings.push(self);
        }
    }
}

/// Collects the first finding about each field.
#[derive(Default)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    pub(crate) fn add(&mut self, object: &Value, field: &str, explanation: &str, suggestion: &str) {
        Finding::new(object, field, explanation, suggestion).add_if_new(&mut self.0);
    }

    /// Adds a finding about one of the peers that a field affects.
    pub(crate) fn add_for_peer(
        &mut self,
        peer: &str,
        object: &Value,
        field: &str,
        explanation: &str,
        suggestion: &str,
    ) {
        let mut finding = Finding::new(object, field, explanation, suggestion);
        finding.reference = Some(peer.into());
        finding.add_if_new(&mut self.0);
    }

    pub(crate) fn extend(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            finding.add_if_new(&mut self.0);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn into_vec(self) -> Vec<Finding> {
        self.0
    }
}

/// A finding that follows from the manifests alone.
#[derive(Clone, Debug)]
pub(crate) struct StaticFinding {
    pub(crate) finding: Finding,
    /// True for a mistake. Otherwise the input does not show whether the field is right, and it is an assumption.
    pub(crate) is_mistake: bool,
    /// The ID of the Service or workload whose failure the finding would explain.
    pub(crate) subject: Option<String>,
}

impl StaticFinding {
    /// Makes the finding an explanation for a failure of this Service or workload.
    pub(crate) fn explains(&mut self, subject: &str) -> &mut Self {
        self.subject = Some(subject.into());
        self
    }

    /// Sets the [reference](Finding::reference) of a finding whose field does not show it.
    pub(crate) fn refers_to(&mut self, reference: &str) -> &mut Self {
        self.finding.reference = Some(reference.into());
        self
    }

    /// Makes the finding an assumption if `is_uncertain`.
    pub(crate) fn unless(&mut self, is_uncertain: bool) -> &mut Self {
        self.is_mistake &= !is_uncertain;
        self
    }
}

/// The mistakes and assumptions that are known before a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct StaticFindings(pub(crate) Vec<StaticFinding>);

impl StaticFindings {
    pub(crate) fn mistake(
        &mut self,
        object: &Value,
        field: &str,
        explanation: &str,
        suggestion: &str,
    ) -> &mut StaticFinding {
        let index = self.0.len();
        self.0.push(StaticFinding {
            finding: Finding::new(object, field, explanation, suggestion),
            is_mistake: true,
            subject: None,
        });
        &mut self.0[index]
    }

    pub(crate) fn assumption(
        &mut self,
        object: &Value,
        field: &str,
        explanation: &str,
        suggestion: &str,
    ) -> &mut StaticFinding {
        self.mistake(object, field, explanation, suggestion)
            .unless(true)
    }

    pub(crate) fn mistakes(&self) -> impl Iterator<Item = Finding> {
        let mistakes = self.0.iter().filter(|entry| entry.is_mistake);
        mistakes.map(|entry| entry.finding.clone())
    }

    /// Returns the findings that would explain a failure of this Service or workload.
    pub(crate) fn about(&self, subject: &str) -> impl Iterator<Item = Finding> {
        let matching = self
            .0
            .iter()
            .filter(move |entry| entry.subject.as_deref() == Some(subject));
        matching.map(|entry| entry.finding.clone())
    }
}
