//! Groups equal findings and assumptions, so that a report shows each problem once.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Report;
use crate::{Finding, Rule, Severity};

/// The findings that have the same rule and the same label, the most important one first. There is at least one.
pub(super) struct Group<'a> {
    pub(super) findings: Vec<&'a Finding>,
}

impl<'a> Group<'a> {
    pub(super) fn first(&self) -> &'a Finding {
        self.findings[0]
    }

    /// Returns the severity, or `known` if the findings are suppressed.
    pub(super) fn label(&self) -> String {
        label(self.first())
    }

    pub(super) fn is_error(&self) -> bool {
        self.first().fails(Severity::Error)
    }

    /// Returns a sentence such as "12 Deployments have one replica".
    pub(super) fn title(&self) -> String {
        let first = self.first();
        let objects: BTreeSet<&String> = self
            .findings
            .iter()
            .map(|finding| &finding.object)
            .collect();
        if objects.len() == 1 {
            return format!("{} findings about {}", self.findings.len(), first.object);
        }

        let kind = first.kind();
        let kinds = if self.findings.iter().any(|finding| finding.kind() != kind) {
            "objects".into()
        } else if let Some(stem) = kind.strip_suffix("Policy") {
            format!("{stem}Policies")
        } else if kind.ends_with('s') {
            format!("{kind}es")
        } else {
            format!("{kind}s")
        };
        format!("{} {kinds} {}", objects.len(), first.rule.predicate())
    }
}

fn label(finding: &Finding) -> String {
    match finding.suppressed {
        Some(_) => "known".into(),
        None => finding.severity.to_string(),
    }
}

/// Groups the findings that have the same key, in the order of the first of each group.
fn group_by<'a, K: PartialEq>(
    findings: impl Iterator<Item = &'a Finding>,
    key: impl Fn(&'a Finding) -> K,
) -> Vec<Vec<&'a Finding>> {
    let mut groups: Vec<Vec<&Finding>> = Vec::new();
    for finding in findings {
        match groups
            .iter_mut()
            .find(|group| key(group[0]) == key(finding))
        {
            Some(group) => group.push(finding),
            None => groups.push(vec![finding]),
        }
    }
    groups
}

impl Report {
    pub(super) fn finding_groups(&self) -> Vec<Group<'_>> {
        let mut groups = group_by(self.findings.iter(), |finding| {
            (finding.rule, label(finding))
        });
        for findings in &mut groups {
            findings.sort_by_key(|finding| Reverse(finding.importance()));
        }
        groups
            .into_iter()
            .map(|findings| Group { findings })
            .collect()
    }

    /// Returns the assumptions that are not suppressed, grouped by their explanation. Those that may be mistakes come first.
    pub(super) fn assumption_groups(&self) -> Vec<Vec<&Finding>> {
        let mut groups = group_by(self.open_assumptions(), |assumption| {
            &assumption.explanation
        });
        groups.sort_by_key(|group| {
            (
                Reverse(group[0].severity),
                group[0].rule == Rule::Assumption,
            )
        });
        groups
    }

    /// Returns the numbers of the findings of each severity, of the suppressed ones and of the assumptions.
    pub(super) fn totals(&self) -> String {
        let count = |wanted: &str| {
            self.findings
                .iter()
                .filter(|finding| label(finding) == wanted)
                .count()
        };
        format!(
            "{} error(s), {} warning(s), {} note(s), {} known, {} assumption(s), in {} seed(s) with --fail-on {}",
            count("error"),
            count("warning"),
            count("note"),
            count("known"),
            self.open_assumptions().count(),
            self.seeds,
            self.fail_on
        )
    }
}
