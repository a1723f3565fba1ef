//! Measures the fsync latency of the Raft log, and the age of the oldest write that is not durable yet.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use trireme_sync::lock;

use crate::types::measurements::{Measurements, SYNC_BUCKETS_MS};

/// The number of recent syncs from which the median latency is taken. Two slow syncs in a row do not change the median.
const RECENT_SYNCS: usize = 5;
/// Writes that complete within this time of each other are counted as one sync (group commit).
const GROUP_COMMIT_GAP: Duration = Duration::from_micros(50);

#[derive(Default)]
pub struct SyncLatency(Mutex<State>);

#[derive(Default)]
struct State {
    /// The submission times of the pending writes, by sequence number.
    pending: BTreeMap<u64, Instant>,
    next_sequence: u64,
    /// The start and the end of the last sync.
    last_sync: Option<(Instant, Instant)>,
    recent: VecDeque<Duration>,
    median: Duration,
    counts: [u64; SYNC_BUCKETS_MS.len() + 1],
    total: Duration,
}

/// A write that is not durable yet. Drop it when the write completes.
pub struct PendingWrite {
    latency: Arc<SyncLatency>,
    sequence: u64,
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        lock(&self.latency.0).complete(self.sequence);
    }
}

impl State {
    fn complete(&mut self, sequence: u64) {
        let Some(mut start) = self.pending.remove(&sequence) else {
            return;
        };
        let now = Instant::now();
        if let Some((last_start, last_end)) = self.last_sync
            && start < last_end
        {
            // This write was submitted before the last sync ended. It was either part of that sync, which has already
            // been counted, or its own sync started when that sync ended.
            if start <= last_start || now - last_end < GROUP_COMMIT_GAP {
                return;
            }
            start = last_end;
        }
        self.last_sync = Some((start, now));
        self.record(now - start);
    }

    fn record(&mut self, latency: Duration) {
        let bucket = SYNC_BUCKETS_MS.partition_point(|ms| Duration::from_millis(*ms) < latency);
        self.counts[bucket] += 1;
        self.total += latency;
        if self.recent.len() == RECENT_SYNCS {
            self.recent.pop_front();
        }
        self.recent.push_back(latency);
        let mut sorted = [Duration::ZERO; RECENT_SYNCS];
        for (slot, latency) in sorted.iter_mut().zip(&self.recent) {
            *slot = *latency;
        }
        sorted.sort_unstable();
        self.median = sorted[RECENT_SYNCS / 2];
    }

    fn oldest_pending(&self) -> Option<Duration> {
        self.pending.values().next().map(Instant::elapsed)
    }
}

impl SyncLatency {
    /// Records that a write is being submitted to the storage engine.
    pub fn begin(self: &Arc<Self>) -> PendingWrite {
        let mut state = lock(&self.0);
        let sequence = state.next_sequence;
        state.next_sequence += 1;
        state.pending.insert(sequence, Instant::now());
        PendingWrite {
            latency: self.clone(),
            sequence,
        }
    }

    /// Returns the age of the oldest write that is not durable yet, if there is one.
    pub fn oldest_pending(&self) -> Option<Duration> {
        lock(&self.0).oldest_pending()
    }

    /// Returns the median latency of the recent syncs.
    pub fn median(&self) -> Duration {
        lock(&self.0).median
    }

    /// Returns a pessimistic estimate for the next sync: the largest of the median latency, the last latency and the
    /// age of the oldest pending write.
    pub fn expected(&self) -> Duration {
        let state = lock(&self.0);
        let worst = state.recent.back().copied().max(state.oldest_pending());
        state.median.max(worst.unwrap_or_default())
    }

    /// Copies the latency histogram to `measurements`.
    pub fn export(&self, measurements: &mut Measurements) {
        let state = lock(&self.0);
        measurements.sync_counts = state.counts;
        measurements.sync_total = state.total;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_group_commit_counts_once_and_without_its_queueing_time() {
        let ms = Duration::from_millis;
        let latency = Arc::new(SyncLatency::default());
        let first = latency.begin();
        advance(ms(1)).await;
        let group = [latency.begin(), latency.begin()];
        advance(ms(3)).await;
        drop(first);
        advance(ms(4)).await;
        assert_eq!(latency.oldest_pending(), Some(ms(7)));
        drop(group);
        assert_eq!(latency.oldest_pending(), None);
        let mut measurements = Measurements::default();
        latency.export(&mut measurements);
        assert_eq!(measurements.sync_counts[..4], [0, 0, 2, 0]);
        assert_eq!(measurements.sync_total, ms(8));
    }

    #[test]
    fn only_repeated_slow_syncs_raise_the_median() {
        let ms = Duration::from_millis;
        let mut state = State::default();
        for latency in [2, 2, 2, 900, 900] {
            state.record(ms(latency));
        }
        assert_eq!(state.median, ms(2));
        state.record(ms(900));
        assert_eq!(state.median, ms(900));
    }
}
