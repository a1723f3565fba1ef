//! Renders a report as one HTML file, without scripts or external resources.

mod chart;
mod lane;
mod layout;

use std::fmt::{self, Formatter};

use super::group::Group;
use super::{MODEL_NOTE, Report, Status, TitledRun, pass_or_fail};
use crate::{Finding, Lane, Verdict};
use layout::Columns;
pub(super) use layout::escape;

impl Report {
    /// Returns the report as a self-contained HTML page. All text from the inputs is escaped.
    pub fn html(&self) -> String {
        fmt::from_fn(|f| write_page(f, self)).to_string()
    }
}

fn write_page(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    write_header(f, report)?;
    for failure in report.other_failures() {
        writeln!(f, "<section class=error>{}</section>", escape(&failure))?;
    }
    for group in report.finding_groups() {
        write_group(f, &group)?;
    }
    if !report.summaries().is_empty() {
        write_verdicts(f, report)?;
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

    write_assumptions(f, report)?;
    write_footer(f, report)
}

fn write_header(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    let title = escape(&report.title);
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
    writeln!(f, "<h1>{} {title}</h1>", badge(report.passed))?;
    writeln!(f, "<p>{}", report.totals())
}

fn write_assumptions(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    write!(f, "<section><p>{}<p>{MODEL_NOTE}", report.profile)?;
    for group in report.assumption_groups() {
        let explanation = escape(&group[0].explanation);
        write!(f, "<details><summary>Assumption: {explanation}</summary>")?;
        for assumption in &group {
            write!(f, "<p>{}", heading(assumption))?;
        }
        write!(f, "<p>{}</details>", escape(&group[0].suggestion))?;
    }
    writeln!(f, "</section>")
}

fn write_verdicts(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    write!(
        f,
        "<section><table><tr><th>Expectation<th>Simulated, worst seed<th>Failed seeds"
    )?;
    if report.live.is_some() {
        write!(f, "<th>Live")?;
    }

    for summary in report.summaries() {
        write!(f, "<tr><td>{}", escape(&summary.expectation))?;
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

fn write_footer(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    let replay = escape(&report.replay);
    writeln!(
        f,
        "<section><p>To replay the simulated run, use <code>{replay}</code>."
    )?;
    for note in report.other_notes() {
        writeln!(f, "<p>{}", escape(note))?;
    }
    writeln!(f, "</section></main>")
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
            write!(f, "<p><time>{}</time>{}</p>", event.at, escape(&event.text))?;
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
    let observed = escape(&verdict.observed);
    write!(f, "<td>{} {observed}", badge(verdict.passed))
}

fn write_group(f: &mut Formatter<'_>, group: &Group) -> fmt::Result {
    let label = group.label();
    let rule = group.first().rule;
    write!(
        f,
        "<section class={label}><h2><b class=badge>{label}</b> <code>{rule}</code></h2>"
    )?;
    if let [finding] = group.findings[..] {
        write_finding(f, finding)?;
    } else {
        let open = if group.is_error() { " open" } else { "" };
        let title = escape(&group.title());
        write!(f, "<details{open}><summary>{title}</summary>")?;
        for finding in &group.findings {
            write_finding(f, finding)?;
        }
        write!(f, "</details>")?;
    }
    writeln!(f, "</section>")
}

fn heading(finding: &Finding) -> String {
    let object = escape(&finding.object);
    let field = escape(&finding.field);
    let position = escape(&finding.position());
    format!("{object} <code>{field}</code> <small>{position}</small>")
}

fn write_finding(f: &mut Formatter<'_>, finding: &Finding) -> fmt::Result {
    writeln!(f, "<h3>{}</h3>", heading(finding))?;
    if let Some(reason) = &finding.suppressed {
        write!(f, "<p><b>Suppressed:</b> {}", escape(reason))?;
    }
    write!(f, "<p>{}", escape(&finding.explanation))?;
    if let Some(evidence) = finding.evidence_line() {
        write!(f, "<p>{}", escape(&evidence))?;
    }
    let suggestion = escape(&finding.suggestion);
    writeln!(f, "<p><b>Suggested change:</b> {suggestion}")
}

/// Writes the title of a run, and the results of the Services with the lowest success rates.
fn write_run_heading(f: &mut Formatter<'_>, column: &TitledRun) -> fmt::Result {
    write!(f, "<h2>{}</h2>", escape(&column.title))?;

    let mut services: Vec<_> = column.run.services.iter().collect();
    services.sort_by(|(_, one), (_, other)| one.success_percent.total_cmp(&other.success_percent));
    for (service, result) in services.into_iter().take(chart::MAX_SERIES) {
        write!(f, "<p>{}: {result}</p>", escape(service))?;
    }
    Ok(())
}
