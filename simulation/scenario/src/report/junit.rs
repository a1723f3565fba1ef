//! Renders a report as JUnit XML, with one test case for each expectation.

use std::fmt::{self, Formatter};

use super::html::escape;
use super::{Detail, Report, Status};
use crate::{Finding, Severity};

impl Report {
    /// Returns the report as JUnit XML. A failure that does not fail the run is a skipped test.
    pub fn junit(&self) -> String {
        // XML cannot represent these characters.
        let is_invalid = |character: char| {
            character.is_control() && character != '\n'
                || matches!(character, '\u{fffe}' | '\u{ffff}')
        };
        let suite = fmt::from_fn(|f| write_suite(f, self));
        suite.to_string().replace(is_invalid, " ")
    }
}

struct Case<'a> {
    name: String,
    status: Status,
    message: String,
    findings: Vec<&'a Finding>,
}

fn cases(report: &Report) -> Vec<Case<'_>> {
    let mut cases = Vec::new();
    for failure in report.other_failures() {
        let findings = report.findings.iter().chain(report.failing_assumptions());
        cases.push(Case {
            name: failure.clone(),
            status: Status::Fail,
            message: failure,
            findings: findings.collect(),
        });
    }
    for summary in report.summaries() {
        let is_cause = |finding: &&Finding| {
            let mut causes = summary.findings.iter();
            causes.any(|cause| cause.has_same_identity(finding))
        };
        let verdict = summary.live.as_ref().unwrap_or(&summary.simulated);
        cases.push(Case {
            name: summary.expectation.clone(),
            status: summary.status,
            message: verdict.observed.clone(),
            findings: report.findings.iter().filter(is_cause).collect(),
        });
    }
    cases
}

fn write_suite(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    let cases = cases(report);
    let count = |status| cases.iter().filter(|case| case.status == status).count();
    writeln!(f, r#"<?xml version="1.0" encoding="UTF-8"?>"#)?;
    writeln!(
        f,
        r#"<testsuites><testsuite name="{}" tests="{}" failures="{}" errors="0" skipped="{}">"#,
        escape(&report.title),
        cases.len(),
        count(Status::Fail),
        count(Status::Known) + count(Status::Warn)
    )?;

    for case in &cases {
        let name = escape(&case.name);
        let result = result_element(case);
        writeln!(
            f,
            r#"<testcase classname="trireme" name="{name}">{result}</testcase>"#
        )?;
    }
    let text = escape(&report.text(Detail::Full));
    writeln!(
        f,
        "<system-out>{text}</system-out></testsuite></testsuites>"
    )
}

/// Returns the `failure` or `skipped` element of a test case. A case that passes has none.
fn result_element(case: &Case) -> String {
    let message = escape(&case.message);
    let details: String = case.findings.iter().map(ToString::to_string).collect();
    let details = escape(&details);
    let severity = case
        .findings
        .iter()
        .filter(|finding| finding.suppressed.is_none())
        .map(|finding| finding.severity)
        .max()
        .unwrap_or(Severity::Error);
    match case.status {
        Status::Fail => {
            format!(r#"<failure type="{severity}" message="{message}">{details}</failure>"#)
        }
        Status::Warn => format!(r#"<skipped message="{severity}: {message}">{details}</skipped>"#),
        Status::Known => format!(r#"<skipped message="{message}">{details}</skipped>"#),
        Status::Pass => String::new(),
    }
}
