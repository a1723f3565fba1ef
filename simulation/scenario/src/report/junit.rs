//! Renders a report as JUnit XML, with one test case for each expectation.

use std::fmt::{self, Display, Formatter};

use super::html::Escaped;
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
        Suite(self).to_string().replace(is_invalid, " ")
    }
}

struct Suite<'a>(&'a Report);

struct Case<'a> {
    name: String,
    status: Status,
    message: String,
    findings: Vec<&'a Finding>,
}

impl Suite<'_> {
    fn cases(&self) -> Vec<Case<'_>> {
        let report = self.0;
        let mut cases = Vec::new();
        for failure in report.other_failures() {
            let assumptions = report.open_assumptions().filter(|_| report.strict);
            let findings = report.findings.iter().chain(assumptions).collect();
            cases.push(Case {
                name: failure.clone(),
                status: Status::Fail,
                message: failure,
                findings,
            });
        }
        for summary in report.summaries() {
            let is_cause = |finding: &&Finding| {
                summary
                    .findings
                    .iter()
                    .any(|cause| cause.has_same_identity(finding))
            };
            cases.push(Case {
                name: summary.expectation.clone(),
                status: summary.status,
                message: summary
                    .live
                    .as_ref()
                    .unwrap_or(&summary.simulated)
                    .observed
                    .clone(),
                findings: report.findings.iter().filter(is_cause).collect(),
            });
        }
        cases
    }
}

impl Display for Suite<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let cases = self.cases();
        let count = |status| cases.iter().filter(|case| case.status == status).count();
        writeln!(f, r#"<?xml version="1.0" encoding="UTF-8"?>"#)?;
        writeln!(
            f,
            r#"<testsuites><testsuite name="{}" tests="{}" failures="{}" errors="0" skipped="{}">"#,
            Escaped(&self.0.title),
            cases.len(),
            count(Status::Fail),
            count(Status::Known) + count(Status::Warn)
        )?;

        for case in &cases {
            let message = Escaped(&case.message);
            let details = Escaped(
                case.findings
                    .iter()
                    .map(ToString::to_string)
                    .collect::<String>(),
            );
            write!(
                f,
                r#"<testcase classname="trireme" name="{}">"#,
                Escaped(&case.name)
            )?;
            let open = case
                .findings
                .iter()
                .filter(|finding| finding.suppressed.is_none());
            let severity = open
                .map(|finding| finding.severity)
                .max()
                .unwrap_or(Severity::Error);
            match case.status {
                Status::Fail => write!(
                    f,
                    r#"<failure type="{severity}" message="{message}">{details}</failure>"#
                )?,
                Status::Warn => write!(
                    f,
                    r#"<skipped message="{severity}: {message}">{details}</skipped>"#
                )?,
                Status::Known => write!(f, r#"<skipped message="{message}">{details}</skipped>"#)?,
                Status::Pass => {}
            }
            writeln!(f, "</testcase>")?;
        }
        writeln!(
            f,
            "<system-out>{}</system-out></testsuite></testsuites>",
            Escaped(self.0.text(Detail::Full))
        )
    }
}
