//! Findings: statements about one field of one object.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;
use trireme_model::meta;

use crate::suppression::without_indices;
use crate::{Metric, Rule, Severity, Size, Suppression, json};

/// A field that contributed to a failure or that a verdict makes an assumption about, with a suggested change.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The rule that produced the finding.
    pub rule: Rule,
    /// The certainty and the harm of the finding.
    pub severity: Severity,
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
    /// The sizes of the failures that the finding explains. A mistake that only the manifests show has a size only if
    /// several fields repeat its reference.
    pub sizes: Vec<Size>,
    /// The largest of those failures, with its fault.
    pub evidence: Option<String>,
    /// The command-line flags that repeat the run with that failure.
    pub replay: Option<String>,
    /// True if only the manifests show the mistake, so that no timeline does.
    #[serde(skip)]
    pub(crate) is_static: bool,
    /// True if the manifests do not show whether the field is right.
    #[serde(skip)]
    pub(crate) is_assumption: bool,
    /// The ID of the Service or workload whose failure a static finding would explain.
    #[serde(skip)]
    pub(crate) subject: Option<String>,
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
    let has_suffix = |suffix| field.ends_with(suffix);
    if !REFERENCE_FIELDS.into_iter().any(has_suffix) {
        return None;
    }
    match json::field(object, field) {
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
    /// Returns the kind of the finding's object.
    pub(crate) fn kind(&self) -> &str {
        self.object.split(' ').next().unwrap_or_default()
    }

    /// Returns `FILE:LINE` or, if those are unknown, the location.
    pub(crate) fn position(&self) -> String {
        match (&self.file, self.line) {
            (Some(file), Some(line)) => format!("{file}:{line}"),
            _ => self.location.clone(),
        }
    }

    pub(crate) fn has_same_field(&self, other: &Finding) -> bool {
        self.object == other.object
            && self.field == other.field
            && self.reference == other.reference
    }

    pub(crate) fn has_same_identity(&self, other: &Finding) -> bool {
        self.rule == other.rule && self.has_same_field(other)
    }

    /// Returns true if the finding fails a run in which findings from this severity upward count.
    pub(crate) fn fails(&self, threshold: Severity) -> bool {
        self.suppressed.is_none() && self.severity >= threshold
    }

    /// Returns a key that is larger for a finding that deserves more attention.
    pub(crate) fn importance(&self) -> impl Ord + use<> {
        let largest = self.largest_size().map(|size| (size.metric, size.value));
        (
            self.suppressed.is_none(),
            self.severity,
            !self.is_static,
            largest,
        )
    }

    pub(crate) fn largest_size(&self) -> Option<&Size> {
        self.sizes
            .iter()
            .max_by_key(|size| (size.metric, size.value))
    }

    /// Marks the finding as suppressed, or explains why a suppression of it does not suffice.
    pub(crate) fn apply(&mut self, suppressions: &[Suppression]) {
        let mut excess = None;
        for suppression in suppressions {
            if suppression.matches(self) {
                excess = suppression.excess(self);
                if excess.is_none() {
                    self.suppressed = Some(suppression.reason.clone());
                    return;
                }
            }
        }
        if let Some(excess) = excess {
            self.explanation += &format!(" This is worse than what was accepted: {excess}.");
        }
    }

    /// Adds the finding to `findings`. Of two with the same identity, the more important one remains, with the sizes of
    /// both.
    pub(crate) fn merge_into(mut self, findings: &mut Vec<Finding>) {
        let Some(known) = findings
            .iter_mut()
            .find(|known| known.has_same_identity(&self))
        else {
            return findings.push(self);
        };
        if self.importance() > known.importance() {
            std::mem::swap(known, &mut self);
        }
        for size in self.sizes {
            size.merge_into(&mut known.sizes);
        }
    }
}

/// The findings of a run. Those with the same identity are merged when they are read.
#[derive(Default)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    /// Starts a finding about a field.
    pub(crate) fn add(&mut self, rule: Rule, object: &Value, field: &str) -> Draft<'_> {
        Draft::new(&mut self.0, rule, object, field)
    }

    pub(crate) fn extend(&mut self, findings: impl IntoIterator<Item = Finding>) {
        self.0.extend(findings);
    }

    /// Changes each finding.
    pub(crate) fn map(self, change: impl FnMut(Finding) -> Finding) -> Vec<Finding> {
        self.into_vec().into_iter().map(change).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn into_vec(self) -> Vec<Finding> {
        let mut merged = Vec::new();
        for finding in self.0 {
            finding.merge_into(&mut merged);
        }
        merged
    }
}

/// An incomplete finding. [`Draft::suggest`] completes it.
#[must_use = "only `suggest` adds the finding"]
pub(crate) struct Draft<'a> {
    finding: Finding,
    findings: &'a mut Vec<Finding>,
}

impl<'a> Draft<'a> {
    fn new(findings: &'a mut Vec<Finding>, rule: Rule, object: &Value, field: &str) -> Self {
        let finding = Finding {
            rule,
            severity: rule.severity(),
            object: describe(object),
            location: String::new(),
            file: None,
            line: None,
            field: field.into(),
            reference: reference_in(object, field).or_else(|| container_of(object, field)),
            explanation: String::new(),
            suggestion: String::new(),
            suppressed: None,
            sizes: Vec::new(),
            evidence: None,
            replay: None,
            is_static: false,
            is_assumption: false,
            subject: None,
        };
        Draft { finding, findings }
    }

    /// Sets the [reference](Finding::reference) of a finding whose field does not show it.
    pub(crate) fn refers_to(mut self, reference: &str) -> Self {
        self.finding.reference = Some(reference.into());
        self
    }

    /// Makes a static finding an explanation for a failure of this Service or workload.
    pub(crate) fn explains(mut self, subject: &str) -> Self {
        self.finding.subject = Some(subject.into());
        self
    }

    pub(crate) fn with_severity(mut self, severity: Severity) -> Self {
        self.finding.severity = severity;
        self
    }

    /// Makes the finding at most a warning if the field may be right, or a choice.
    pub(crate) fn warning_if(mut self, is_uncertain: bool) -> Self {
        if is_uncertain {
            self.finding.severity = self.finding.severity.min(Severity::Warning);
        }
        self
    }

    /// Makes a static finding an assumption if `is_uncertain`.
    pub(crate) fn unless(mut self, is_uncertain: bool) -> Self {
        self.finding.is_assumption |= is_uncertain;
        self.warning_if(is_uncertain)
    }

    /// Sets the [explanation](Finding::explanation).
    pub(crate) fn because(mut self, explanation: impl Into<String>) -> Self {
        self.finding.explanation = explanation.into();
        self
    }

    /// Sets the [suggestion](Finding::suggestion), and adds the finding.
    pub(crate) fn suggest(mut self, suggestion: impl Into<String>) {
        self.finding.suggestion = suggestion.into();
        self.findings.push(self.finding);
    }
}

/// The mistakes and assumptions that follow from the manifests alone.
#[derive(Clone, Debug, Default)]
pub(crate) struct StaticFindings(pub(crate) Vec<Finding>);

impl StaticFindings {
    pub(crate) fn mistake(&mut self, rule: Rule, object: &Value, field: &str) -> Draft<'_> {
        Draft::new(&mut self.0, rule, object, field)
    }

    pub(crate) fn assumption(&mut self, object: &Value, field: &str) -> Draft<'_> {
        self.mistake(Rule::Assumption, object, field).unless(true)
    }

    pub(crate) fn mistakes(&self) -> impl Iterator<Item = Finding> {
        let mistakes = self.0.iter().filter(|finding| !finding.is_assumption);

        // One entry of a baseline matches a reference at every position in a list, so it needs their number.
        let key = |finding: &Finding| {
            let reference = finding.reference.clone();
            (
                finding.object.clone(),
                without_indices(&finding.field),
                reference,
            )
        };
        let mut fields: BTreeMap<_, BTreeSet<&String>> = BTreeMap::new();
        for finding in mistakes.clone() {
            fields
                .entry(key(finding))
                .or_default()
                .insert(&finding.field);
        }

        mistakes.map(move |finding| {
            let count = fields[&key(finding)].len() as u64;
            let repeated = finding.reference.clone().filter(|_| count > 1);
            let size = repeated.map(|subject| Size {
                subject,
                fault: None,
                metric: Metric::Occurrences,
                value: count,
            });
            Finding {
                is_static: true,
                sizes: Vec::from_iter(size),
                ..finding.clone()
            }
        })
    }

    pub(crate) fn assumptions(&self) -> impl Iterator<Item = &Finding> {
        self.0.iter().filter(|finding| finding.is_assumption)
    }

    /// Returns true if a finding would explain the failure of some Service or workload.
    pub(crate) fn predict_failure(&self) -> bool {
        self.0.iter().any(|finding| finding.subject.is_some())
    }

    /// Returns the findings that would explain a failure of this Service or workload.
    pub(crate) fn about(&self, subject: &str) -> impl Iterator<Item = Finding> {
        let explains = move |finding: &&Finding| finding.subject.as_deref() == Some(subject);
        self.0.iter().filter(explains).cloned()
    }
}
