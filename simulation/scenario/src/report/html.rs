//! Renders a report as one HTML file, without scripts or external resources.

mod chart;
mod lane;
mod layout;

use std::fmt::{self, Display, Formatter};

use super::group::Group;
use super::{MODEL_NOTE, Report, Status, TitledRun, pass_or_fail};
use crate::{Finding, Lane, Verdict};
use layout::Columns;
pub(super) use layout::Escaped;

impl Report {
    /// Returns the report as a self-contained HTML page. All text from the inputs is escaped.
    pub fn html(&self) -> String {
        Page { report: self }.to_string()
    }
}

struct Page<'a> {
    report: &'a Report,
}

impl Display for Page<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let report = self.report;
        self.write_header(f)?;
        for failure in report.other_failures() {
            writeln!(f, "<section class=error>{}</section>", Escaped(failure))?;
        }
        for group in report.finding_groups() {
            write_group(f, &group)?;
        }
        if !report.summaries().is_empty() {
            self.write_verdicts(f)?;
        }

        let evidence = report.evidence_runs();
        if evidence.is_empty()
            || report.live.is_some()
            || !report.simulated.timeline.violations.is_empty()
        {
            write_timeline(f, &Columns::new(report.runs()))?;
        }
        for run in evidence.into_iter().filter(|_| report.live.is_none()) {
            write_timeline(f, &Columns::new(vec![run]))?;
        }

        self.write_assumptions(f)?;
        self.write_footer(f)
    }
}

impl Page<'_> {
    fn write_header(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let title = Escaped(&self.report.title);
        let style = include_str!("style.css");
        writeln!(
            f,
            "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>"
        )?;
        writeln!(
            f,
            "<meta http-equiv=Content-Security-Policy content=\"default-src 'none'; style-src 'unsafe-inline'\">"
        )?;
        writeln!(f, "<title>{title}</title><style>{style}</style><main>")?;
        writeln!(f, "<h1>{} {title}</h1>", badge(self.report.passed))?;
        writeln!(f, "<p>{}", self.report.totals())
    }

    fn write_assumptions(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "<section><p>{}<p>{MODEL_NOTE}", self.report.profile)?;
        for group in self.report.assumption_groups() {
            write!(
                f,
                "<details><summary>Assumption: {}</summary>",
                Escaped(&group[0].explanation)
            )?;
            for assumption in &group {
                let position = Escaped(assumption.position());
                write!(
                    f,
                    "<p>{} <code>{}</code> <small>{position}</small>",
                    Escaped(&assumption.object),
                    Escaped(&assumption.field)
                )?;
            }
            write!(f, "<p>{}</details>", Escaped(&group[0].suggestion))?;
        }
        writeln!(f, "</section>")
    }

    fn write_verdicts(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let report = self.report;
        write!(
            f,
            "<section><table><tr><th>Expectation<th>Simulated, worst seed<th>Failed seeds"
        )?;
        if report.live.is_some() {
            write!(f, "<th>Live")?;
        }

        for summary in report.summaries() {
            write!(f, "<tr><td>{}", Escaped(&summary.expectation))?;
            if matches!(summary.status, Status::Known | Status::Warn) {
                write!(f, " <b class=badge>{}</b>", summary.status.label())?;
            }
            write_verdict_cell(f, &summary.simulated)?;
            write!(f, "<td>{} of {}", summary.failed_seeds, report.seeds)?;
            if let Some(live) = &summary.live {
                write_verdict_cell(f, live)?;
            }
            writeln!(f)?;
        }
        writeln!(f, "</table></section>")
    }

    fn write_footer(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let replay = Escaped(&self.report.replay);
        writeln!(
            f,
            "<section><p>To replay the simulated run, use <code>{replay}</code>."
        )?;
        for note in self.report.other_notes() {
            writeln!(f, "<p>{}", Escaped(note))?;
        }
        writeln!(f, "</section></main>")
    }
}

fn write_timeline(f: &mut Formatter<'_>, columns: &Columns) -> fmt::Result {
    write!(f, "<section>")?;
    columns.write_row(f, write_run_heading)?;
    columns.write_time_axis(f)?;

    for lane in [Lane::Faults, Lane::Leadership, Lane::Pods] {
        write!(f, "<h3>{lane:?}</h3>")?;
        columns.write_row(f, |f, column| {
            lane::write_lane(f, columns, &column.run.timeline, lane)
        })?;
    }

    chart::write_charts(f, columns)?;
    columns.write_time_axis(f)?;

    write!(f, "<details><summary>Events</summary>")?;
    columns.write_row(f, |f, column| {
        for event in &column.run.timeline.events {
            write!(
                f,
                "<p><time>{}</time>{}</p>",
                event.at,
                Escaped(&event.text)
            )?;
        }
        Ok(())
    })?;
    writeln!(f, "</details></section>")
}

fn badge(passed: bool) -> String {
    let result = pass_or_fail(passed);
    format!("<b class='badge {result}'>{result}</b>")
}

fn write_verdict_cell(f: &mut Formatter<'_>, verdict: &Verdict) -> fmt::Result {
    write!(
        f,
        "<td>{} {}",
        badge(verdict.passed),
        Escaped(&verdict.observed)
    )
}

fn write_group(f: &mut Formatter<'_>, group: &Group) -> fmt::Result {
    let label = group.label();
    let rule = group.first().rule;
    write!(
        f,
        "<section class={label}><h2><b class=badge>{label}</b> <code>{rule}</code>"
    )?;
    let [finding] = group.findings[..] else {
        let open = if group.is_error() { " open" } else { "" };
        write!(
            f,
            "</h2><details{open}><summary>{}</summary>",
            Escaped(group.title())
        )?;
        for finding in &group.findings {
            write_finding(f, finding)?;
        }
        return writeln!(f, "</details></section>");
    };
    write!(f, "</h2>")?;
    write_finding(f, finding)?;
    writeln!(f, "</section>")
}

fn write_finding(f: &mut Formatter<'_>, finding: &Finding) -> fmt::Result {
    writeln!(
        f,
        "<h3>{} <code>{}</code> <small>{}</small></h3>",
        Escaped(&finding.object),
        Escaped(&finding.field),
        Escaped(finding.position())
    )?;
    if let Some(reason) = &finding.suppressed {
        write!(f, "<p><b>Suppressed:</b> {}", Escaped(reason))?;
    }
    write!(f, "<p>{}", Escaped(&finding.explanation))?;
    if let Some(evidence) = finding.evidence_line() {
        write!(f, "<p>{}", Escaped(evidence))?;
    }
    writeln!(
        f,
        "<p><b>Suggested change:</b> {}",
        Escaped(&finding.suggestion)
    )
}

/// Writes the title of a run, and the results of the Services with the lowest success rates.
fn write_run_heading(f: &mut Formatter<'_>, column: &TitledRun) -> fmt::Result {
    write!(f, "<h2>{}</h2>", Escaped(&column.title))?;

    let mut services: Vec<_> = column.run.services.iter().collect();
    services.sort_by(|(_, one), (_, other)| one.success_percent.total_cmp(&other.success_percent));
    for (service, result) in services.into_iter().take(chart::MAX_SERIES) {
        write!(f, "<p>{}: {result}</p>", Escaped(service))?;
    }
    Ok(())
}
