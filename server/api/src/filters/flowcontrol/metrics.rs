//! API Priority and Fairness metrics in the Prometheus text format, using kube-apiserver's names.

use trireme_flowcontrol::{
    DURATION_BOUNDS, Dispatcher, FlowReport, Histogram, LevelReport, RejectReason, WIDTH_BOUNDS,
};
use trireme_metrics::{Encoder, Family, Labels, MetricType};

const MICROSECONDS: f64 = 1e6;

type Counter<T> = (&'static str, MetricType, &'static str, fn(&T) -> u64);

const LEVEL_METRICS: [Counter<LevelReport>; 4] = [
    (
        "apiserver_flowcontrol_nominal_limit_seats",
        MetricType::Gauge,
        "Nominal number of seats of a priority level, derived from its shares.",
        |level| level.nominal,
    ),
    (
        "apiserver_flowcontrol_lower_limit_seats",
        MetricType::Gauge,
        "Number of seats that a priority level never lends.",
        |level| level.lower,
    ),
    (
        "apiserver_flowcontrol_upper_limit_seats",
        MetricType::Gauge,
        "Maximum number of seats of a priority level, including borrowed ones.",
        |level| level.upper,
    ),
    (
        "apiserver_flowcontrol_current_limit_seats",
        MetricType::Gauge,
        "Number of seats currently available to a priority level.",
        |level| level.current,
    ),
];

const FLOW_METRICS: [Counter<FlowReport>; 5] = [
    (
        "apiserver_flowcontrol_dispatched_requests_total",
        MetricType::Counter,
        "Number of requests dispatched for execution.",
        |level| level.dispatched,
    ),
    (
        "apiserver_flowcontrol_current_inqueue_requests",
        MetricType::Gauge,
        "Number of requests currently queued.",
        |level| level.waiting,
    ),
    (
        "apiserver_flowcontrol_current_inqueue_seats",
        MetricType::Gauge,
        "Number of seats needed by the requests currently queued.",
        |level| level.waiting_seats,
    ),
    (
        "apiserver_flowcontrol_current_executing_requests",
        MetricType::Gauge,
        "Number of requests currently executing.",
        |level| level.executing,
    ),
    (
        "apiserver_flowcontrol_current_executing_seats",
        MetricType::Gauge,
        "Number of seats occupied by the requests currently executing.",
        |level| level.executing_seats,
    ),
];

pub(super) fn render(dispatcher: &Dispatcher) -> String {
    let mut out = String::new();
    write(&mut Encoder::new(&mut out), dispatcher);
    out
}

fn labels(flow: &FlowReport) -> Labels {
    Labels::new()
        .with("priority_level", &flow.level)
        .with("flow_schema", &flow.schema)
}

fn write(encoder: &mut Encoder<'_>, dispatcher: &Dispatcher) {
    for (name, kind, help, value) in LEVEL_METRICS {
        let mut family = encoder.family(name, kind, help);
        for level in dispatcher.levels() {
            let labels = Labels::new().with("priority_level", &level.name);
            family.sample(&labels, value(&level));
        }
    }

    for (name, kind, help, value) in FLOW_METRICS {
        let mut family = encoder.family(name, kind, help);
        for flow in dispatcher.flows() {
            family.sample(&labels(flow), value(flow));
        }
    }

    let mut family = encoder.family(
        "apiserver_flowcontrol_rejected_requests_total",
        MetricType::Counter,
        "Number of requests rejected by API Priority and Fairness.",
    );
    for flow in dispatcher.flows() {
        for (reason, count) in RejectReason::ALL.into_iter().zip(flow.rejected) {
            if count > 0 {
                family.sample(&labels(flow).with("reason", reason.name()), count);
            }
        }
    }

    let mut family = encoder.family(
        "apiserver_flowcontrol_request_wait_duration_seconds",
        MetricType::Histogram,
        "Time that requests spent in a queue.",
    );
    for flow in dispatcher.flows() {
        for (execute, waited) in [("true", &flow.waited), ("false", &flow.waited_rejected)] {
            let labels = labels(flow).with("execute", execute);
            histogram(&mut family, &labels, waited, &DURATION_BOUNDS, MICROSECONDS);
        }
    }

    let mut family = encoder.family(
        "apiserver_flowcontrol_request_execution_seconds",
        MetricType::Histogram,
        "Execution time of requests. For watches, only initialization is measured.",
    );
    for flow in dispatcher.flows() {
        for (kind, executed) in [("regular", &flow.executed), ("watch", &flow.watch_setup)] {
            let labels = labels(flow).with("type", kind);
            histogram(
                &mut family,
                &labels,
                executed,
                &DURATION_BOUNDS,
                MICROSECONDS,
            );
        }
    }

    let mut family = encoder.family(
        "apiserver_flowcontrol_work_estimated_seats",
        MetricType::Histogram,
        "Estimated number of seats per request.",
    );
    for flow in dispatcher.flows() {
        histogram(&mut family, &labels(flow), &flow.widths, &WIDTH_BOUNDS, 1.0);
    }
}

/// Writes a histogram unless it is empty. There are many label combinations, and most are never used.
fn histogram(
    family: &mut Family<'_>,
    labels: &Labels,
    observed: &Histogram,
    bounds: &[f64],
    unit: f64,
) {
    if observed.count() == 0 {
        return;
    }
    let buckets = observed
        .by_bound(bounds)
        .map(|(bound, count)| (bound / unit, count));
    family.histogram(labels, buckets, observed.sum() / unit, observed.count());
}
