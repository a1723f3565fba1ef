//! Renders a report as plain text: the findings by severity, the verdicts, the assumptions, and a summary.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use super::group::Group;
use super::{MODEL_NOTE, Report, Summary, TitledRun, pass_or_fail};
use crate::verdict::format_percent;
use crate::{Finding, Millis, ServiceResult};

/// With these limits, the output for an application without errors fits a screen of 50 lines.
const MAX_VERDICTS: usize = 8;
const MAX_ASSUMPTIONS: usize = 6;
const MAX_NAMES: usize = 4;

/// The amount of text in a report.
#[derive(Clone, Copy, PartialEq)]
pub enum Detail {
    /// Every error, one example of each other group of findings, and the first verdicts and assumptions.
    Brief,
    /// Everything.
    Full,
}

impl Display for ServiceResult {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} succeeded, ", format_percent(self.success_percent))?;
        if self.recovery_ms == 0 {
            write!(f, "no outage")
        } else if self.recovered {
            write!(f, "recovered in {}", Millis(self.recovery_ms))
        } else {
            write!(f, "did not recover")
        }
    }
}

fn heading(finding: &Finding) -> String {
    let Finding { object, field, .. } = finding;
    format!("{object}: {field} ({})", finding.position())
}

impl Finding {
    /// Returns the sentences that say what was observed, and how to see it again.
    pub(super) fn evidence_line(&self) -> Option<String> {
        let replay = self
            .replay
            .as_ref()
            .map(|flags| format!("Replay with {flags}"));
        match (&self.evidence, replay) {
            (Some(evidence), Some(replay)) => Some(format!("Observed: {evidence}. {replay}")),
            (Some(evidence), None) => Some(format!("Observed: {evidence}.")),
            (None, _) if self.is_static => Some("The manifests alone show this.".into()),
            (None, replay) => replay,
        }
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", heading(self))?;
        if let Some(reason) = &self.suppressed {
            return writeln!(f, "  Suppressed: {reason}");
        }
        writeln!(f, "  {}\n  {}", self.explanation, self.suggestion)?;
        match self.evidence_line() {
            Some(evidence) => writeln!(f, "  {evidence}"),
            None => Ok(()),
        }
    }
}

impl Report {
    /// Returns the report as text for a terminal.
    pub fn text(&self, detail: Detail) -> String {
        fmt::from_fn(|f| write_report(f, self, detail)).to_string()
    }
}

fn write_report(f: &mut Formatter<'_>, report: &Report, detail: Detail) -> fmt::Result {
    for group in report.finding_groups() {
        write_group(f, &group, detail)?;
    }

    for failure in report.other_failures() {
        writeln!(f, "FAIL  {failure}")?;
    }
    write_verdicts(f, report, detail)?;
    if report.live.is_some() {
        write_service_results(f, report)?;
    } else if !report.simulated.timeline.violations.is_empty() {
        write_replay_instructions(f, report)?;
    }

    writeln!(f, "\n{}\n{MODEL_NOTE}", report.profile)?;
    write_assumptions(f, report, detail)?;
    for note in report.other_notes() {
        writeln!(f, "Note: {note}")?;
    }
    writeln!(f, "\n{}: {}", pass_or_fail(report.passed), report.totals())
}

fn write_group(f: &mut Formatter<'_>, group: &Group, detail: Detail) -> fmt::Result {
    write!(f, "{} [{}]", group.label(), group.first().rule)?;
    if let [finding] = group.findings[..] {
        return writeln!(f, "\n{finding}");
    }

    let title = group.title();
    if detail == Detail::Brief && !group.is_error() {
        let names = names(&group.findings);
        return writeln!(f, " {title}: {names}. For example:\n{}", group.first());
    }
    writeln!(f, " {title}")?;
    for finding in &group.findings {
        write!(f, "{finding}")?;
    }
    writeln!(f)
}

fn write_verdicts(f: &mut Formatter<'_>, report: &Report, detail: Detail) -> fmt::Result {
    let summaries = report.summaries();
    let (shown, omitted) = summaries.split_at(match detail {
        Detail::Brief => summaries.len().min(MAX_VERDICTS),
        Detail::Full => summaries.len(),
    });
    for summary in shown {
        write_summary(f, summary, report.seeds)?;
    }
    for same in omitted.chunk_by(|one, other| one.status == other.status) {
        let result = same[0].status.label();
        writeln!(f, "{result:5} {} more expectation(s)", same.len())?;
    }
    Ok(())
}

fn write_assumptions(f: &mut Formatter<'_>, report: &Report, detail: Detail) -> fmt::Result {
    let groups = report.assumption_groups();
    if detail == Detail::Full || report.strict {
        for group in groups {
            let first = group[0];
            writeln!(f, "Assumption: {} {}", first.explanation, first.suggestion)?;
            for assumption in group {
                writeln!(f, "  {}", heading(assumption))?;
            }
        }
        return Ok(());
    }

    for group in groups.iter().take(MAX_ASSUMPTIONS) {
        writeln!(f, "Assumption: {} ({})", group[0].explanation, names(group))?;
    }
    match groups.len().saturating_sub(MAX_ASSUMPTIONS) {
        0 => Ok(()),
        omitted => writeln!(f, "To see {omitted} more and all findings, use --verbose."),
    }
}

/// Lists the first objects of the findings, without their kinds and namespaces.
fn names(findings: &[&Finding]) -> String {
    let names: BTreeSet<&str> = findings
        .iter()
        .filter_map(|finding| finding.object.rsplit([' ', '/']).next())
        .collect();
    let shown = Vec::from_iter(names.iter().copied().take(MAX_NAMES)).join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => shown,
        omitted => format!("{shown} and {omitted} more"),
    }
}

fn write_summary(f: &mut Formatter<'_>, summary: &Summary, seeds: u64) -> fmt::Result {
    write!(f, "{:5} {} ", summary.status.label(), summary.expectation)?;
    let simulated = format!(
        "{}; {} of {seeds} seeds failed",
        summary.simulated.observed, summary.failed_seeds
    );
    match &summary.live {
        None => writeln!(f, "(worst: {simulated})"),
        Some(live) => writeln!(f, "(live: {}; predicted: {simulated})", live.observed),
    }
}

fn write_service_results(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    for TitledRun { title, run } in report.runs() {
        writeln!(f, "\n{title}:")?;
        for (service, result) in &run.services {
            writeln!(f, "  {service}: {result}")?;
        }
    }
    Ok(())
}

fn write_replay_instructions(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    let run = &report.simulated;
    writeln!(
        f,
        "\nSeed {} fails with {} fault(s). To replay it, use {}",
        run.seed,
        run.faults.len(),
        report.replay
    )?;
    for fault in &run.faults {
        writeln!(f, "  {}. At {}: {fault}", fault.number, fault.at)?;
    }
    Ok(())
}
