//! API Priority and Fairness metrics for levels and flows, with the names that Kubernetes uses.

use trireme_metrics::Buckets;

/// Bucket upper bounds for the duration histograms, in microseconds.
pub const DURATION_BOUNDS: [f64; 13] = [
    0.0, 5e3, 20e3, 50e3, 100e3, 200e3, 500e3, 1e6, 2e6, 5e6, 10e6, 15e6, 30e6,
];
/// Bucket upper bounds for the histogram of seats per request.
pub const WIDTH_BOUNDS: [f64; 8] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 100.0];

/// A histogram with the bounds [`DURATION_BOUNDS`] or [`WIDTH_BOUNDS`].
pub type Histogram = Buckets<{ DURATION_BOUNDS.len() }>;

/// The reason that a request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    QueueFull,
    ConcurrencyLimit,
    /// The client disconnected or the queue timeout expired before the request started.
    TimeOut,
}

impl RejectReason {
    pub const ALL: [RejectReason; 3] = [
        RejectReason::QueueFull,
        RejectReason::ConcurrencyLimit,
        RejectReason::TimeOut,
    ];

    pub fn name(self) -> &'static str {
        match self {
            RejectReason::QueueFull => "queue-full",
            RejectReason::ConcurrencyLimit => "concurrency-limit",
            RejectReason::TimeOut => "time-out",
        }
    }
}

/// Metrics for the requests that one FlowSchema assigned to one priority level.
#[derive(Clone, Debug, Default)]
pub struct FlowReport {
    pub schema: String,
    pub level: String,
    pub dispatched: u64,
    /// Rejection counts, in the order of [`RejectReason::ALL`].
    pub rejected: [u64; RejectReason::ALL.len()],
    pub waiting: u64,
    pub waiting_seats: u64,
    pub executing: u64,
    pub executing_seats: u64,
    /// Queue wait times of requests that were executed.
    pub waited: Histogram,
    /// Queue wait times of requests that were never executed.
    pub waited_rejected: Histogram,
    pub executed: Histogram,
    /// Histogram of the time that watch requests took to establish their watch.
    pub watch_setup: Histogram,
    pub widths: Histogram,
}

/// The seat limits of a priority level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LevelReport {
    pub name: String,
    pub nominal: u64,
    pub lower: u64,
    pub upper: u64,
    /// The level's current seat limit, including what it could borrow.
    pub current: u64,
}
