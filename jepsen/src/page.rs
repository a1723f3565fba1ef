//! HTML reports: an index of all rounds, and one latency chart per round. The chart shows the outcome of each operation
//! and the period during which the fault was active.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, Result};
use trireme_check::history::Outcome;

use crate::history::{self, Event};
use crate::round::{Round, WorkloadResult};
use crate::workload::Verdict;

const WIDTH: u64 = 1_000;
const HEIGHT: u64 = 140;
/// Number of decades on the logarithmic latency axis, which spans 0.1 ms to 10 s.
const DECADES: u64 = 5;
const MIN_LATENCY_NS: f64 = 100_000.0;

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:1040px;margin:2rem auto;padding:0 1rem;\
color:#222}h1{font-size:1.4rem}h2{font-size:1.05rem;margin:1.6rem 0 .3rem}table{border-collapse:collapse;width:100%}\
td,th{text-align:left;padding:.25rem .8rem .25rem 0;border-bottom:1px solid #ddd;vertical-align:top}\
svg{width:100%;height:auto;background:#fafafa}text{font-size:11px;fill:#777}.valid{color:#17692f}\
.unknown{color:#8a5a00}.invalid{color:#b3121d;font-weight:600}";

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

fn document(title: &str, body: &str) -> String {
    let title = escape(title);
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>{title}</title><style>{STYLE}</style><h1>{title}</h1>{body}</html>\n"
    )
}

fn verdict(verdict: &Verdict) -> String {
    let (class, text) = match verdict {
        Verdict::Valid(text) => ("valid", text),
        Verdict::Unknown(text) => ("unknown", text),
        Verdict::Invalid(text) => ("invalid", text),
    };
    format!("<span class={class}>{class}</span> {}", escape(text))
}

/// Renders an SVG chart of operation latency over time, with the fault window shaded.
fn chart(events: &[Event]) -> String {
    let end = events.last().map_or(1, |event| event.time_ns.max(1));
    let x = |time_ns: u64| time_ns * WIDTH / end;
    // Round the points to a grid and draw only one point per grid cell and outcome, so that the page size does not grow
    // with the length of the history.
    let mut marks: [BTreeSet<(u64, u64)>; 3] = Default::default();
    for operation in history::operations(events).into_values().flatten() {
        let kind = match operation.outcome {
            Outcome::Failed => 1,
            Outcome::Unknown => 2,
            _ => 0,
        };
        let latency = operation.ended_ns.unwrap_or(end) - operation.began_ns;
        let decades = (latency as f64 / MIN_LATENCY_NS).max(1.0).log10() / DECADES as f64;
        let y = HEIGHT - (decades.min(1.0) * HEIGHT as f64) as u64;
        marks[kind].insert((x(operation.began_ns) / 2 * 2, y / 2 * 2));
    }

    let mut svg = format!("<svg viewBox=\"0 0 {WIDTH} {}\">", HEIGHT + 16);
    let fault = |f: &str| {
        events
            .iter()
            .find(|event| event.process.is_none() && event.f == f)
    };
    if let Some(begin) = fault("begin") {
        let from = x(begin.time_ns);
        let until = fault("heal").map_or(WIDTH, |heal| x(heal.time_ns));
        svg.push_str(&format!(
            "<rect x={from} width={} height={HEIGHT} fill=#f3dcdc />",
            until - from
        ));
    }

    for (decade, label) in (0..).zip(["10 s", "1 s", "100 ms", "10 ms", "1 ms"]) {
        let y = decade * HEIGHT / DECADES;
        svg.push_str(&format!(
            "<path d=\"M0 {y}h{WIDTH}\" stroke=#e4e4e4 /><text x=2 y={}>{label}</text>",
            y + 11
        ));
    }

    for (points, colour) in marks.iter().zip(["#2b7a4b", "#e08a00", "#c1121f"]) {
        let path: String = points.iter().map(|(x, y)| format!("M{x} {y}h2")).collect();
        svg.push_str(&format!(
            "<path d=\"{path}\" stroke={colour} stroke-width=2 />"
        ));
    }

    svg.push_str(&format!(
        "<text x=0 y={0}>0 s</text><text x={WIDTH} y={0} text-anchor=end>{1:.1} s</text></svg>",
        HEIGHT + 13,
        end as f64 / 1e9
    ));
    svg
}

fn section(result: &WorkloadResult) -> String {
    let mut text = format!(
        "<h2>{}</h2><p>{}</p>",
        result.workload,
        verdict(&result.verdict)
    );
    if !result.events.is_empty() {
        text.push_str(&chart(&result.events));
        let name = result.workload;
        text.push_str(&format!(
            "<p><a href={name}.json>{name}.json</a> <a href={name}.edn>{name}.edn</a></p>"
        ));
    }
    text
}

/// Writes a round's histories and HTML report. Returns the name of the round's directory.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn write_round(output: &Path, number: usize, round: &Round) -> Result<String> {
    let name = format!("{number:03}-{}", round.fault);
    let folder = output.join(&name);
    std::fs::create_dir_all(&folder)
        .with_context(|| format!("failed to create {}", folder.display()))?;
    let write = |file: &str, text: &str| {
        let path = folder.join(file);
        std::fs::write(&path, text).with_context(|| format!("failed to write {}", path.display()))
    };
    for result in round
        .tried
        .iter()
        .filter(|result| !result.events.is_empty())
    {
        let name = result.workload;
        write(
            &format!("{name}.json"),
            &history::to_json_lines(&result.events)?,
        )?;
        write(&format!("{name}.edn"), &history::to_edn(&result.events))?;
    }

    let legend = "<p>Each point is an operation, plotted by start time and latency. Green: succeeded. Orange: failed. Red: \
         unknown outcome. The shaded area is the fault window.</p>";
    let sections: String = round.tried.iter().map(section).collect();
    let title = format!("{}: {}", round.fault, round.what);
    write(
        "index.html",
        &document(&title, &format!("{legend}{sections}")),
    )?;
    Ok(name)
}

/// Copies the tail of each machine's log into a round's directory for debugging.
///
/// # Errors
/// Fails if a log cannot be copied.
pub fn write_logs(folder: &Path, logs: &Path) -> Result<()> {
    /// Maximum number of bytes that are copied from the end of each server's or node's log.
    const MAX_LOG_BYTES: u64 = 8 << 20;
    let to = folder.join("logs");
    std::fs::create_dir_all(&to).with_context(|| format!("failed to create {}", to.display()))?;
    for entry in std::fs::read_dir(logs).with_context(|| logs.display().to_string())? {
        let path = entry?.path();
        let copy = || -> std::io::Result<()> {
            let mut log = File::open(&path)?;
            let length = log.metadata()?.len();
            log.seek(SeekFrom::Start(length.saturating_sub(MAX_LOG_BYTES)))?;
            let mut destination = File::create(to.join(path.file_name().unwrap_or_default()))?;
            std::io::copy(&mut log, &mut destination).map(drop)
        };
        copy().with_context(|| format!("failed to copy {}", path.display()))?;
    }
    Ok(())
}

/// Writes the index page of all rounds so far.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_index(output: &Path, rounds: &[(String, String)]) -> Result<()> {
    let rows: String = rounds.iter().map(|(_, row)| row.as_str()).collect();
    let table = format!("<table><tr><th>Fault<th>Workload<th>Verdict</tr>{rows}</table>");
    let path = output.join("index.html");
    std::fs::write(&path, document("Jepsen: Trireme", &table))
        .with_context(|| format!("failed to write {}", path.display()))
}

/// Renders the HTML table rows of one test round for the index page, with one row for each workload's verdict.
pub fn rows(folder: &str, round: &Round) -> String {
    let rows = round.tried.iter().enumerate().map(|(index, result)| {
        let fault = if index == 0 {
            let what = escape(&round.what);
            format!("<a href={folder}/index.html>{}</a> {what}", round.fault)
        } else {
            String::new()
        };
        format!(
            "<tr><td>{fault}<td>{}<td>{}</tr>",
            result.workload,
            verdict(&result.verdict)
        )
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::Recorder;

    #[test]
    fn writes_round_report() {
        let recorder = Recorder::default();
        let mut process = recorder.process("server-1");
        process.invoke("write", "x", json!(1));
        recorder.fault("begin", "kill-leader");
        process.ok("write", "x", json!(1));
        process.invoke("write", "x", json!(2));
        process.info("write", "x", json!(2), "no answer".into());

        let result = WorkloadResult {
            workload: "register",
            verdict: Verdict::Invalid("1 < 2 & so on".into()),
            events: recorder.events(),
        };
        let round = Round {
            fault: "kill-leader",
            what: "server-1".into(),
            tried: vec![result],
        };
        let folder = tempfile::tempdir().unwrap();
        let name = write_round(folder.path(), 7, &round).unwrap();
        assert_eq!(name, "007-kill-leader");
        write_index(folder.path(), &[(name.clone(), rows(&name, &round))]).unwrap();

        let read = |file: &str| std::fs::read_to_string(folder.path().join(file)).unwrap();
        let page = read("007-kill-leader/index.html");
        assert!(page.contains("1 &lt; 2 &amp; so on"));
        assert!(page.contains("<rect") && page.contains("stroke=#c1121f"));
        assert!(read("index.html").contains("href=007-kill-leader/index.html"));
        assert_eq!(read("007-kill-leader/register.edn").lines().count(), 5);
        let events = history::from_json_lines(&read("007-kill-leader/register.json")).unwrap();
        assert_eq!(events, round.tried[0].events);
    }
}
