//! Renders a report as plain text.

use std::fmt::{self, Display, Formatter};

use super::{Report, ServiceResult, Summary, TitledRun, pass_or_fail};
use crate::Millis;
use crate::verdict::format_percent;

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

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for summary in &self.expectations {
            write_summary(f, summary, self.seeds)?;
        }
        for failure in self.other_failures() {
            writeln!(f, "FAIL  {failure}")?;
        }

        for finding in &self.findings {
            writeln!(f)?;
            writeln!(
                f,
                "{}: {} ({})",
                finding.object, finding.field, finding.location
            )?;
            writeln!(f, "  {}", finding.explanation)?;
            writeln!(f, "  {}", finding.suggestion)?;
        }

        if self.live.is_some() {
            write_service_results(f, self)?;
        } else if !self.passed {
            write_replay_instructions(f, self)?;
        }

        for note in &self.notes {
            writeln!(f, "Note: {note}")?;
        }
        Ok(())
    }
}

fn write_summary(f: &mut Formatter<'_>, summary: &Summary, seeds: u64) -> fmt::Result {
    let expectation = &summary.expectation;
    let simulated = format!(
        "{}; {} of {seeds} seeds failed",
        summary.simulated.observed, summary.failed_seeds
    );
    match &summary.live {
        None => {
            let result = pass_or_fail(summary.simulated.passed);
            writeln!(f, "{result}  {expectation} (worst: {simulated})")
        }
        Some(live) => {
            let result = pass_or_fail(live.passed);
            let observed = &live.observed;
            writeln!(
                f,
                "{result}  {expectation} (live: {observed}; predicted: {simulated})"
            )
        }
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
