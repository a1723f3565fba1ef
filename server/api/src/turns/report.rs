//! Levels and flows in Prometheus' text form, under kube-apiserver's names.

use std::fmt::{Result, Write};

use trireme_flowcontrol::{
    DURATION_BOUNDS, Fairness, FlowReport, Histogram, LevelReport, Refusal, WIDTH_BOUNDS,
};

const PREFIX: &str = "apiserver_flowcontrol";
const MICROSECONDS: f64 = 1e6;

type Counter<T> = (&'static str, &'static str, &'static str, fn(&T) -> u64);

const OF_LEVELS: [Counter<LevelReport>; 4] = [
    (
        "nominal_limit_seats",
        "gauge",
        "Seats that are a level's by its shares.",
        |it| it.nominal,
    ),
    (
        "lower_limit_seats",
        "gauge",
        "Seats that a level never lends.",
        |it| it.lower,
    ),
    (
        "upper_limit_seats",
        "gauge",
        "Seats that a level has at most.",
        |it| it.upper,
    ),
    (
        "current_limit_seats",
        "gauge",
        "Seats that a level could have now.",
        |it| it.current,
    ),
];

const OF_FLOWS: [Counter<FlowReport>; 5] = [
    (
        "dispatched_requests_total",
        "counter",
        "Requests begun.",
        |it| it.dispatched,
    ),
    (
        "current_inqueue_requests",
        "gauge",
        "Requests that wait.",
        |it| it.waiting,
    ),
    (
        "current_inqueue_seats",
        "gauge",
        "Seats that these will take.",
        |it| it.waiting_seats,
    ),
    (
        "current_executing_requests",
        "gauge",
        "Requests worked on.",
        |it| it.executing,
    ),
    (
        "current_executing_seats",
        "gauge",
        "Seats that these take.",
        |it| it.executing_seats,
    ),
];

pub(super) fn render(fairness: &Fairness) -> String {
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = write(&mut out, fairness);
    out
}

fn head(out: &mut String, name: &str, kind: &str, help: &str) -> Result {
    writeln!(
        out,
        "# HELP {PREFIX}_{name} {help}\n# TYPE {PREFIX}_{name} {kind}"
    )
}

fn labels(flow: &FlowReport) -> String {
    let FlowReport { schema, level, .. } = flow;
    format!("priority_level=\"{level}\",flow_schema=\"{schema}\"")
}

fn write(out: &mut String, fairness: &Fairness) -> Result {
    for (name, kind, help, value) in OF_LEVELS {
        head(out, name, kind, help)?;
        for level in fairness.levels() {
            let value = value(&level);
            writeln!(
                out,
                "{PREFIX}_{name}{{priority_level=\"{}\"}} {value}",
                level.name
            )?;
        }
    }
    for (name, kind, help, value) in OF_FLOWS {
        head(out, name, kind, help)?;
        for flow in fairness.flows() {
            writeln!(out, "{PREFIX}_{name}{{{}}} {}", labels(flow), value(flow))?;
        }
    }
    let name = "rejected_requests_total";
    head(out, name, "counter", "Requests that did not begin.")?;
    for flow in fairness.flows() {
        for (reason, count) in Refusal::ALL.into_iter().zip(flow.refused) {
            if count > 0 {
                let (labels, reason) = (labels(flow), reason.name());
                writeln!(
                    out,
                    "{PREFIX}_{name}{{{labels},reason=\"{reason}\"}} {count}"
                )?;
            }
        }
    }
    let name = "request_wait_duration_seconds";
    head(out, name, "histogram", "Time that requests waited.")?;
    for flow in fairness.flows() {
        for (execute, waited) in [("true", &flow.waited), ("false", &flow.waited_in_vain)] {
            let labels = format!("{},execute=\"{execute}\"", labels(flow));
            histogram(out, name, &labels, waited, &DURATION_BOUNDS, MICROSECONDS)?;
        }
    }
    let name = "request_execution_seconds";
    head(
        out,
        name,
        "histogram",
        "Time that requests were worked on; of watches, until they have begun.",
    )?;
    for flow in fairness.flows() {
        for (kind, executed) in [("regular", &flow.executed), ("watch", &flow.watches_begun)] {
            let labels = format!("{},type=\"{kind}\"", labels(flow));
            histogram(out, name, &labels, executed, &DURATION_BOUNDS, MICROSECONDS)?;
        }
    }
    let name = "work_estimated_seats";
    head(out, name, "histogram", "Seats of a request.")?;
    for flow in fairness.flows() {
        histogram(out, name, &labels(flow), &flow.widths, &WIDTH_BOUNDS, 1.0)?;
    }
    Ok(())
}

/// Nothing where nothing was seen: there are many, and most stay empty.
fn histogram(
    out: &mut String,
    name: &str,
    labels: &str,
    seen: &Histogram,
    bounds: &[u64],
    unit: f64,
) -> Result {
    if seen.total == 0 {
        return Ok(());
    }
    let mut below = 0;
    for (count, bound) in seen.counts.iter().zip(bounds) {
        below += count;
        let bound = *bound as f64 / unit;
        writeln!(
            out,
            "{PREFIX}_{name}_bucket{{{labels},le=\"{bound}\"}} {below}"
        )?;
    }
    let (total, sum) = (seen.total, seen.sum as f64 / unit);
    writeln!(
        out,
        "{PREFIX}_{name}_bucket{{{labels},le=\"+Inf\"}} {total}"
    )?;
    writeln!(out, "{PREFIX}_{name}_sum{{{labels}}} {sum}")?;
    writeln!(out, "{PREFIX}_{name}_count{{{labels}}} {total}")
}
