//! Draws the measurements of a run as SVG step charts, with one series for each Service or workload.

use std::collections::BTreeSet;
use std::fmt::{self, Formatter};

use super::layout::{Columns, escape};
use crate::mesh::{self, EJECTED_HOSTS, OVERFLOWS};
use crate::report::TitledRun;
use crate::timeline::{ready_counts, total_requests};
use crate::{Lane, Millis, Second, Timeline};

/// A chart shows the series that vary most. The style sheet has a colour for each.
pub(super) const MAX_SERIES: usize = 6;
/// A longer run has several seconds per point.
const MAX_POINTS: usize = 600;
/// Keeps a fault without a duration visible.
const MIN_FAULT_WIDTH_PERCENT: f64 = 0.2;

/// The quantity that a chart shows.
struct Metric {
    title: &'static str,
    unit: &'static str,
    /// The vertical axis reaches at least this value.
    min_axis_top: f64,
    /// Returns the value of one point, from its seconds and the ID of a Service or workload.
    value: fn(&[Second], &str) -> Option<f64>,
}

const METRICS: [Metric; 6] = [
    Metric {
        title: "Success rate",
        unit: "%",
        min_axis_top: 100.0,
        value: |seconds, service| total_requests(seconds, service).success_percent(),
    },
    Metric {
        title: "Latency, p99",
        unit: " ms",
        min_axis_top: 10.0,
        value: latency_p99_ms,
    },
    Metric {
        title: "Ready pods",
        unit: "",
        min_axis_top: 1.0,
        value: fewest_ready_pods,
    },
    Metric {
        title: "Retry amplification",
        unit: "×",
        min_axis_top: 2.0,
        value: mesh::retry_amplification,
    },
    Metric {
        title: "Circuit breaker overflows",
        unit: "/s",
        min_axis_top: 1.0,
        value: |seconds, service| mesh_average(seconds, service, &OVERFLOWS),
    },
    Metric {
        title: "Ejected hosts",
        unit: "",
        min_axis_top: 1.0,
        value: |seconds, service| mesh_average(seconds, service, &[EJECTED_HOSTS]),
    },
];

fn latency_p99_ms(seconds: &[Second], service: &str) -> Option<f64> {
    let p99 = total_requests(seconds, service).latency_p99()?;
    Some(p99.0 as f64)
}

fn fewest_ready_pods(seconds: &[Second], workload: &str) -> Option<f64> {
    let fewest = ready_counts(seconds, workload).min()?;
    Some(fewest as f64)
}

/// Returns the average per second of the named statistics, or `None` if no proxy has called the Service.
fn mesh_average(seconds: &[Second], service: &str, names: &[&str]) -> Option<f64> {
    let is_meshed = seconds
        .iter()
        .any(|second| second.mesh.contains_key(service));
    is_meshed.then(|| mesh::total(seconds, service, names) as f64 / seconds.len() as f64)
}

/// Writes the chart of each metric.
pub(super) fn write_charts(f: &mut Formatter<'_>, columns: &Columns) -> fmt::Result {
    for metric in &METRICS {
        let chart = Chart {
            metric,
            columns,
            seconds_per_point: columns.length_s.div_ceil(MAX_POINTS),
        };
        chart.write(f)?;
    }
    Ok(())
}

/// The range of one Service's or workload's values over all runs.
struct Series<'a> {
    id: &'a str,
    min: f64,
    max: f64,
}

impl Series<'_> {
    fn variation(&self) -> f64 {
        self.max - self.min
    }
}

struct Chart<'a> {
    metric: &'a Metric,
    columns: &'a Columns<'a>,
    seconds_per_point: usize,
}

impl<'a> Chart<'a> {
    fn write(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut shown = self.all_series();
        let hidden_count = shown.len().saturating_sub(MAX_SERIES);
        shown.sort_by(|one, other| other.variation().total_cmp(&one.variation()));
        shown.truncate(MAX_SERIES);
        shown.sort_by_key(|series| series.id);

        self.write_heading(f, &shown, hidden_count)?;
        if shown.is_empty() {
            return Ok(());
        }

        let axis_top = shown
            .iter()
            .map(|series| series.max)
            .fold(self.metric.min_axis_top, f64::max)
            .ceil();
        self.columns
            .write_row(f, |f, column| self.write_plot(f, column, &shown, axis_top))
    }

    /// Returns the series that have data, ordered by ID.
    fn all_series(&self) -> Vec<Series<'a>> {
        let mut ids = BTreeSet::new();
        for column in &self.columns.runs {
            for second in &column.run.timeline.seconds {
                ids.extend(second.requests.keys());
                ids.extend(second.ready.keys());
                ids.extend(second.mesh.keys());
            }
        }
        ids.into_iter().filter_map(|id| self.series(id)).collect()
    }

    fn series(&self, id: &'a str) -> Option<Series<'a>> {
        let runs = self.columns.runs.iter();
        let points = runs.flat_map(|column| self.points(&column.run.timeline, id));
        let values: Vec<f64> = points.flatten().collect();
        Some(Series {
            id,
            min: values.iter().copied().reduce(f64::min)?,
            max: values.iter().copied().reduce(f64::max)?,
        })
    }

    /// Returns the points of a series in one run. A point without data is `None`.
    fn points(&self, timeline: &Timeline, id: &str) -> Vec<Option<f64>> {
        timeline
            .seconds
            .chunks(self.seconds_per_point)
            .map(|seconds| (self.metric.value)(seconds, id))
            .collect()
    }

    /// Writes the title and the legend.
    fn write_heading(
        &self,
        f: &mut Formatter<'_>,
        shown: &[Series],
        hidden_count: usize,
    ) -> fmt::Result {
        write!(f, "<h3>{}", self.metric.title)?;
        for (index, series) in shown.iter().enumerate() {
            let id = escape(series.id);
            write!(f, " <small class='key s{index}'>{id}</small>")?;
        }

        if shown.is_empty() {
            write!(f, " <small>No data</small>")?;
        } else if hidden_count > 0 {
            write!(f, " <small>and {hidden_count} that vary less</small>")?;
        }
        write!(f, "</h3>")
    }

    fn write_plot(
        &self,
        f: &mut Formatter<'_>,
        column: &TitledRun,
        shown: &[Series],
        axis_top: f64,
    ) -> fmt::Result {
        let Metric { title, unit, .. } = self.metric;
        write!(f, "<div class=chart data-top='{axis_top}{unit}'>")?;
        write!(
            f,
            "<svg viewBox='0 0 100 100' preserveAspectRatio=none role=img aria-label='{title}: {}'>",
            column.title
        )?;

        let timeline = &column.run.timeline;
        for fault in timeline.events_in(Lane::Faults) {
            let x = self.columns.percent(fault.at);
            let width = self
                .columns
                .percent(fault.length)
                .max(MIN_FAULT_WIDTH_PERCENT);
            write!(f, "<rect x={x:.2} width={width:.2} height=100 />")?;
        }

        for (index, series) in shown.iter().enumerate() {
            write!(f, "<path class=s{index} d='")?;
            self.write_path_data(f, &self.points(timeline, series.id), axis_top)?;
            write!(f, "'><title>{}</title></path>", escape(series.id))?;
        }
        write!(f, "</svg></div>")
    }

    /// Writes the SVG path commands of a step line. The line has a gap at each point without data.
    fn write_path_data(
        &self,
        f: &mut Formatter<'_>,
        points: &[Option<f64>],
        axis_top: f64,
    ) -> fmt::Result {
        let width = self
            .columns
            .percent(Millis::from_secs(self.seconds_per_point as u64));
        let mut continues_line = false;
        for (index, point) in points.iter().enumerate() {
            if let Some(value) = point {
                let command = if continues_line { 'L' } else { 'M' };
                let x = index as f64 * width;
                let y = 100.0 - 100.0 * value / axis_top;
                write!(f, "{command}{x:.2} {y:.1}h{width:.2}")?;
            }
            continues_line = point.is_some();
        }
        Ok(())
    }
}
