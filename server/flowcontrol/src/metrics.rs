//! What there is to tell of levels and flows, as Kubernetes' metrics name it.

/// Upper bounds of the histograms of times, in microseconds.
pub const DURATION_BOUNDS: [u64; 13] = [
    0, 5_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000, 2_000_000, 5_000_000,
    10_000_000, 15_000_000, 30_000_000,
];
/// Upper bounds of the histogram of seats that requests take.
pub const WIDTH_BOUNDS: [u64; 8] = [1, 2, 4, 8, 16, 32, 64, 100];

/// How often values were up to a bound and above the one before.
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

/// Why a request did not begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    QueueFull,
    ConcurrencyLimit,
    /// Its client, or the server's patience, came to an end first.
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

/// Of the requests that one schema sent to one level.
#[derive(Clone, Debug, Default)]
pub struct FlowReport {
    pub schema: String,
    pub level: String,
    pub dispatched: u64,
    /// By [`RejectReason::ALL`].
    pub rejected: [u64; RejectReason::ALL.len()],
    pub waiting: u64,
    pub waiting_seats: u64,
    pub executing: u64,
    pub executing_seats: u64,
    /// Of those that began.
    pub waited: Histogram,
    /// Of those that did not.
    pub waited_rejected: Histogram,
    pub executed: Histogram,
    /// Watches, until they have begun.
    pub watch_setup: Histogram,
    pub widths: Histogram,
}

/// A level's seats.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LevelReport {
    pub name: String,
    pub nominal: u64,
    pub lower: u64,
    pub upper: u64,
    /// What it could have at this moment.
    pub current: u64,
}
