//! Renders a report's findings and assumptions as SARIF 2.1.0, for code scanning.

use std::collections::BTreeSet;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::Report;
use crate::{Finding, Rule, Severity};

const ENCODED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

impl Report {
    /// Returns the report as a SARIF log.
    pub fn sarif(&self) -> String {
        let assumption_level = match self.strict {
            true => Severity::Error,
            false => Severity::Note,
        };
        let mut results = Vec::new();
        for finding in &self.findings {
            results.push(result(finding, finding.severity));
        }
        for assumption in &self.assumptions {
            results.push(result(assumption, assumption_level));
        }

        let all = self.findings.iter().chain(&self.assumptions);
        let used: BTreeSet<Rule> = all.map(|finding| finding.rule).collect();
        let rules: Value = used.into_iter().map(descriptor).collect();
        let notifications: Value = self
            .other_failures()
            .iter()
            .map(|text| json!({"level": "error", "message": {"text": text}}))
            .collect();
        let log = json!({
            "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
            "version": "2.1.0",
            "runs": [{
                "tool": {"driver": {"name": "trireme simulate", "version": env!("CARGO_PKG_VERSION"), "rules": rules}},
                "invocations": [{"executionSuccessful": true, "toolExecutionNotifications": notifications}],
                "results": results,
            }],
        });
        format!("{log:#}\n")
    }
}

fn descriptor(rule: Rule) -> Value {
    json!({
        "id": rule,
        "shortDescription": {"text": format!("Objects that {}", rule.predicate())},
        "defaultConfiguration": {"level": rule.severity()},
    })
}

fn result(finding: &Finding, level: Severity) -> Value {
    let name = format!("{}: {}", finding.object, finding.field);
    let mut location = json!({"logicalLocations": [{"fullyQualifiedName": name}]});
    // GitHub rejects a result without a physical location.
    let file = finding
        .file
        .as_ref()
        .unwrap_or(&finding.location)
        .trim_start_matches("./");
    let scheme = if file.starts_with('/') { "file://" } else { "" };
    location["physicalLocation"] = json!({
        "artifactLocation": {"uri": format!("{scheme}{}", utf8_percent_encode(file, ENCODED_IN_PATH))},
        "region": {"startLine": finding.line.unwrap_or(1)},
    });

    let mut message = format!("{name}. {} {}", finding.explanation, finding.suggestion);
    if let Some(evidence) = finding.evidence_line() {
        message += &format!(" {evidence}");
    }
    let suppressions: Value = finding
        .suppressed
        .iter()
        .map(|reason| json!({"kind": "external", "justification": reason}))
        .collect();
    json!({
        "ruleId": finding.rule,
        "level": if finding.suppressed.is_some() { Severity::Note } else { level },
        "message": {"text": message},
        "locations": [location],
        "partialFingerprints": {"objectField/v1": name},
        "suppressions": suppressions,
    })
}
