//! API Priority and Fairness metrics for levels and flows, with the names that Kubernetes uses.

/// Bucket upper bounds for the duration histograms, in microseconds.
pub const DURATION_BOUNDS: [u64; 13] = [
    0, 5_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000, 2_000_000, 5_000_000,
    10_000_000, 15_000_000, 30_000_000,
];
/// Bucket upper bounds for the histogram of seats per request.
pub const WIDTH_BOUNDS: [u64; 8] = [1, 2, 4, 8, 16, 32, 64, 100];

/// A histogram with non-cumulative bucket counts.
#[derive(Clone, Debug, Default)]
pub struct Histogram {
    pub counts: [u64; DURATION_BOUNDS.len()],
    pub sum: u64,
    pub total: u64,
}

impl Histogram {
    pub(crate) fn observe(&mut self, bounds: &[u64], value: u64) {
        let bucket = bounds.partition_point(|bound| *bound < value);
        if bucket < bounds.len() {
            self.counts[bucket] += 1;
        }
        self.sum += value;
        self.total += 1;
    }
}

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
