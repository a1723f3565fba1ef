//! Renders a report as one HTML file, without scripts or external resources.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use super::{Report, Run, pass_or_fail};
use crate::timeline::{self, EJECTED, OVERFLOWS, Requests};
use crate::{Lane, Millis, Second, Verdict};

/// A chart shows the series that vary most. The style sheet has a colour for each.
const MAX_SERIES: usize = 6;
/// A longer run has several seconds per point.
const MAX_POINTS: usize = 600;
const MAX_LANE_ROWS: usize = 12;

struct Escaped<T>(T);

impl<T: Display> Display for Escaped<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.to_string().chars().try_for_each(|it| match it {
            '<' | '>' | '&' | '"' | '\'' => write!(f, "&#{};", u32::from(it)),
            _ => write!(f, "{it}"),
        })
    }
}

struct Chart {
    title: &'static str,
    unit: &'static str,
    /// The vertical axis reaches at least this value.
    least_top: f64,
    value: fn(&[Second], &str) -> Option<f64>,
}

fn if_meshed(seconds: &[Second], service: &str, names: &[&str]) -> Option<f64> {
    let is_meshed = seconds.iter().any(|it| it.mesh.contains_key(service));
    is_meshed.then(|| timeline::count(seconds, service, names) as f64 / seconds.len() as f64)
}

const CHARTS: [Chart; 6] = [
    Chart {
        title: "Success rate",
        unit: "%",
        least_top: 100.0,
        value: |seconds, name| Requests::sum(seconds, name).success_percent(),
    },
    Chart {
        title: "Latency, p99",
        unit: " ms",
        least_top: 10.0,
        value: |seconds, name| Requests::sum(seconds, name).p99_ms(),
    },
    Chart {
        title: "Ready pods",
        unit: "",
        least_top: 1.0,
        value: |seconds, name| {
            Some(*seconds.iter().filter_map(|it| it.ready.get(name)).min()? as f64)
        },
    },
    Chart {
        title: "Retry amplification",
        unit: "×",
        least_top: 2.0,
        value: timeline::amplification,
    },
    Chart {
        title: "Circuit breaker overflows",
        unit: "/s",
        least_top: 1.0,
        value: |seconds, name| if_meshed(seconds, name, &OVERFLOWS),
    },
    Chart {
        title: "Ejected hosts",
        unit: "",
        least_top: 1.0,
        value: |seconds, name| if_meshed(seconds, name, &[EJECTED]),
    },
];

struct Page<'a> {
    report: &'a Report,
    /// All runs share one time axis of this many seconds.
    length_s: usize,
}

impl Report {
    pub fn html(&self) -> String {
        let length_s = self
            .runs()
            .map(|it| it.1.timeline.seconds.len())
            .max()
            .unwrap_or(0)
            .max(1);
        Page {
            report: self,
            length_s,
        }
        .to_string()
    }
}

fn badge(passed: bool) -> String {
    format!("<b class='badge {0}'>{0}</b>", pass_or_fail(passed))
}

fn cell(verdict: &Verdict) -> String {
    format!(
        "<td>{} {}",
        badge(verdict.passed),
        Escaped(&verdict.observed)
    )
}

impl Page<'_> {
    fn percent(&self, time: Millis) -> f64 {
        (time.0 as f64 / 10.0 / self.length_s as f64).min(100.0)
    }

    /// Writes one cell for each run, side by side.
    fn row(
        &self,
        f: &mut Formatter<'_>,
        cell: impl Fn(&mut Formatter<'_>, &str, &Run) -> fmt::Result,
    ) -> fmt::Result {
        write!(f, "<div class=runs>")?;
        for (title, run) in self.report.runs() {
            write!(f, "<div>")?;
            cell(f, &title, run)?;
            write!(f, "</div>")?;
        }
        writeln!(f, "</div>")
    }

    fn verdicts(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let report = self.report;
        let live = if report.live.is_some() {
            "<th>Live"
        } else {
            ""
        };
        write!(
            f,
            "<section><table><tr><th>Expectation<th>Simulated, worst seed<th>Failed seeds{live}"
        )?;
        for it in &report.expectations {
            let live = it.live.as_ref().map(cell).unwrap_or_default();
            writeln!(
                f,
                "<tr><td>{}{}<td>{} of {}{live}",
                Escaped(&it.expectation),
                cell(&it.simulated),
                it.failed_seeds,
                report.seeds
            )?;
        }
        writeln!(f, "</table></section>")
    }

    fn lane(&self, f: &mut Formatter<'_>, run: &Run, lane: Lane) -> fmt::Result {
        let events: Vec<_> = run
            .timeline
            .events
            .iter()
            .filter(|it| it.lane == lane)
            .collect();
        let mut row_ends = vec![0.0];
        let mut bars = String::new();
        for (index, event) in events.iter().enumerate() {
            let left = self.percent(event.at);
            let right = match lane {
                Lane::Leadership => events
                    .get(index + 1)
                    .map_or(100.0, |it| self.percent(it.at)),
                _ => self.percent(Millis(event.at.0 + event.length.0)),
            };
            let row = row_ends
                .iter()
                .position(|end| *end <= left)
                .unwrap_or(row_ends.len().min(MAX_LANE_ROWS - 1));
            row_ends.resize(row_ends.len().max(row + 1), 0.0);
            row_ends[row] = right;
            let text = Escaped(&event.text);
            let width = right - left;
            bars += &format!(
                "<span style='left:{left:.2}%;width:{width:.2}%;--row:{row}' title='{}: {text}'>{text}</span>",
                event.at
            );
        }

        write!(
            f,
            "<div class='lane {lane:?}' style='--rows:{}'>{bars}</div>",
            row_ends.len()
        )
    }

    fn chart(&self, f: &mut Formatter<'_>, chart: &Chart) -> fmt::Result {
        let step_s = self.length_s.div_ceil(MAX_POINTS);
        let points = |run: &Run, name: &str| -> Vec<_> {
            run.timeline
                .seconds
                .chunks(step_s)
                .map(|it| (chart.value)(it, name))
                .collect()
        };
        let seconds = self.report.runs().flat_map(|it| &it.1.timeline.seconds);
        let names: BTreeSet<_> = seconds
            .flat_map(|it| {
                it.requests
                    .keys()
                    .chain(it.ready.keys())
                    .chain(it.mesh.keys())
            })
            .collect();

        let mut series: Vec<_> = names
            .into_iter()
            .filter_map(|name| {
                let values = self
                    .report
                    .runs()
                    .flat_map(|it| points(it.1, name))
                    .flatten()
                    .map(|it| (it, it));
                let (low, high) =
                    values.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))?;
                Some((name, high - low, high))
            })
            .collect();
        series.sort_by(|one, other| other.1.total_cmp(&one.1));

        let hidden = series.split_off(MAX_SERIES.min(series.len())).len();
        series.sort_by_key(|it| it.0);
        write!(f, "<h3>{}", chart.title)?;
        series.iter().enumerate().try_for_each(|(index, it)| {
            write!(f, " <small class='key s{index}'>{}</small>", Escaped(it.0))
        })?;
        match (series.len(), hidden) {
            (0, _) => return write!(f, " <small>No data</small></h3>"),
            (_, 0) => write!(f, "</h3>")?,
            _ => write!(f, " <small>and {hidden} that vary less</small></h3>")?,
        }

        let top = series
            .iter()
            .map(|it| it.2)
            .fold(chart.least_top, f64::max)
            .ceil();
        self.row(f, |f, title, run| {
            write!(f, "<div class=chart data-top='{top}{}'><svg viewBox='0 0 100 100' preserveAspectRatio=none role=img aria-label='{}: {title}'>", chart.unit, chart.title)?;
            for fault in run.timeline.events.iter().filter(|it| it.lane == Lane::Faults) {
                write!(f, "<rect x={:.2} width={:.2} height=100 />", self.percent(fault.at), self.percent(fault.length).max(0.2))?;
            }
            let width = self.percent(Millis(1000 * step_s as u64));
            for (index, (name, ..)) in series.iter().enumerate() {
                write!(f, "<path class=s{index} d='")?;
                let mut command = 'M';
                for (step, value) in points(run, name).into_iter().enumerate() {
                    if let Some(value) = value {
                        write!(f, "{command}{:.2} {:.1}h{width:.2}", step as f64 * width, 100.0 - 100.0 * value / top)?;
                    }
                    command = if value.is_some() { 'L' } else { 'M' };
                }
                write!(f, "'><title>{}</title></path>", Escaped(name))?;
            }
            write!(f, "</svg></div>")
        })
    }

    fn axis(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let ticks: String = (0..=5)
            .map(|it| format!("<small>{}</small>", Millis(200 * it * self.length_s as u64)))
            .collect();
        self.row(f, |f, _, _| write!(f, "<div class=axis>{ticks}</div>"))
    }

    fn timeline(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "<section>")?;
        self.row(f, |f, title, run| {
            write!(f, "<h2>{title}</h2>")?;
            let mut services: Vec<_> = run.services.iter().collect();
            services
                .sort_by(|one, other| one.1.success_percent.total_cmp(&other.1.success_percent));
            services
                .iter()
                .take(MAX_SERIES)
                .try_for_each(|(name, result)| write!(f, "<p>{}: {result}</p>", Escaped(name)))
        })?;
        self.axis(f)?;
        for lane in [Lane::Faults, Lane::Leadership, Lane::Pods] {
            write!(f, "<h3>{lane:?}</h3>")?;
            self.row(f, |f, _, run| self.lane(f, run, lane))?;
        }
        CHARTS.iter().try_for_each(|it| self.chart(f, it))?;
        self.axis(f)?;
        write!(f, "</section><section><details><summary>Events</summary>")?;
        self.row(f, |f, _, run| {
            run.timeline
                .events
                .iter()
                .try_for_each(|it| write!(f, "<p><time>{}</time>{}</p>", it.at, Escaped(&it.text)))
        })?;
        writeln!(f, "</details></section>")
    }
}

impl Display for Page<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let report = self.report;
        let title = Escaped(&self.report.title);
        writeln!(
            f,
            "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>"
        )?;
        writeln!(
            f,
            "<meta http-equiv=Content-Security-Policy content=\"default-src 'none'; style-src 'unsafe-inline'\">"
        )?;
        writeln!(
            f,
            "<title>{title}</title><style>{}</style><main>",
            include_str!("style.css")
        )?;
        writeln!(f, "<h1>{} {title}</h1>", badge(report.passed))?;
        report
            .problems()
            .try_for_each(|it| writeln!(f, "<section class=finding>{}</section>", Escaped(it)))?;
        if !report.expectations.is_empty() {
            self.verdicts(f)?;
        }

        for it in &report.findings {
            let [object, field, location, explanation, suggestion] = [
                &it.object,
                &it.field,
                &it.location,
                &it.explanation,
                &it.suggestion,
            ]
            .map(Escaped);
            writeln!(
                f,
                "<section class=finding><h2>{object} <code>{field}</code> <small>{location}</small></h2>"
            )?;
            writeln!(
                f,
                "<p>{explanation}<p><b>Suggested change:</b> {suggestion}</section>"
            )?;
        }

        self.timeline(f)?;
        writeln!(
            f,
            "<section><p>To replay the simulated run, use <code>{}</code>.",
            Escaped(&report.replay)
        )?;
        report
            .notes
            .iter()
            .try_for_each(|it| writeln!(f, "<p>{}", Escaped(it)))?;
        writeln!(f, "</section></main>")
    }
}
