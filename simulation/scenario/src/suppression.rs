//! Suppressions: the findings that a scenario or a baseline file accepts.

use serde::{Deserialize, Serialize};

use crate::{Finding, Rule, Severity, Size};

/// An accepted finding or assumption. An absent field accepts any value.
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
    /// The rule of the finding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Rule>,
    /// The highest accepted severity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// The accepted symptoms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sizes: Option<Vec<Size>>,
    /// The reason for accepting the finding.
    pub reason: String,
    /// True for an entry of a baseline file.
    #[serde(skip)]
    pub(crate) is_generated: bool,
}

impl Suppression {
    /// Returns the entry of a baseline that accepts a finding as it is now.
    pub(crate) fn of(finding: &Finding, reason: &str) -> Suppression {
        let mut sizes = finding.sizes.clone();
        sizes.sort();
        Suppression {
            object: finding.object.clone(),
            field: finding.field.clone(),
            reference: finding.reference.clone(),
            rule: Some(finding.rule),
            severity: Some(finding.severity),
            sizes: Some(sizes),
            reason: reason.into(),
            is_generated: true,
        }
    }

    /// Returns true if the suppression is about this finding, whatever its severity and its sizes are.
    pub(crate) fn matches(&self, finding: &Finding) -> bool {
        let has_same_field = match self.reference {
            Some(_) => {
                self.reference == finding.reference
                    && without_indices(&self.field) == without_indices(&finding.field)
            }
            None => self.field == finding.field,
        };
        let has_same_rule = match self.rule {
            Some(rule) => rule == finding.rule,
            // Release 0.3.0 wrote no rule. Its entry for `spec.replicas` has a reference if there were no replicas.
            None if self.is_generated => {
                finding.rule != Rule::NoReplicas || self.reference.is_some()
            }
            None => true,
        };
        self.object == finding.object && has_same_field && has_same_rule
    }

    /// Returns the respect in which a matching finding is worse than the suppression accepts, if there is one.
    pub(crate) fn excess(&self, finding: &Finding) -> Option<String> {
        let is_accepted = |size: &&Size| match &self.sizes {
            Some(accepted) => accepted.iter().any(|accepted| accepted.accepts(size)),
            None => true,
        };
        match finding.sizes.iter().find(|size| !is_accepted(size)) {
            Some(size) => Some(size.to_string()),
            None => self
                .severity
                .filter(|accepted| finding.severity > *accepted)
                .map(|accepted| format!("it was a {accepted}")),
        }
    }
}

pub(crate) fn without_indices(field: &str) -> String {
    field.split(['[', ']']).step_by(2).collect()
}
