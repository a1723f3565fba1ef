//! The store quota, like etcd's `--quota-backend-bytes`: a limit on the size of the objects and their history on disk.
//!
//! Every replica measures its own store and raises [`Alarm::QuotaExceeded`], but only the leader's alarm rejects writes
//! (`writes/admission.rs`). Applying an entry never depends on the quota, because the size on disk differs between
//! replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::storage::engine::Engine;
use crate::storage::etcd_feed::EtcdFeed;
use crate::types::alarm::{Alarm, Alarms};
use crate::types::measurements::Recorder;

/// The start of the reason for a rejection at the quota. Earlier releases cannot decode a new kind of response, so the
/// leader sends `ProposeResponse::DiskFull`, and the recipient recognizes the quota by this prefix.
pub const REASON_PREFIX: &str = "the store has reached its quota";
/// The alarm clears below this percentage of the quota. The margin keeps the alarm from flapping.
const CLEAR_PERCENT: u64 = 95;
/// Interval between two measurements of the store's size.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The leader also measures the store after this many proposed bytes, so that a burst cannot overshoot the quota by much.
const MEASURE_BYTES: u64 = 1 << 20;

/// Measures the store and compares its size with the quota.
pub struct Quota {
    engine: Arc<dyn Engine>,
    etcd: Arc<EtcdFeed>,
    alarms: Arc<Alarms>,
    measurements: Arc<Recorder>,
    /// The quota, or 0 if there is none.
    quota_bytes: u64,
    exceeded: AtomicBool,
    /// The size of the proposals since the last measurement.
    unmeasured_bytes: AtomicU64,
}

impl Quota {
    pub fn new(
        engine: &Arc<dyn Engine>,
        etcd: &Arc<EtcdFeed>,
        alarms: &Arc<Alarms>,
        measurements: &Arc<Recorder>,
        quota_bytes: u64,
    ) -> Self {
        Self {
            engine: engine.clone(),
            etcd: etcd.clone(),
            alarms: alarms.clone(),
            measurements: measurements.clone(),
            quota_bytes,
            exceeded: AtomicBool::new(false),
            unmeasured_bytes: AtomicU64::new(0),
        }
    }

    /// Returns true if the store was at its quota when it was last measured.
    pub fn is_exceeded(&self) -> bool {
        self.exceeded.load(Ordering::Relaxed)
    }

    /// Measures the store periodically. Runs until the replica stops.
    pub async fn monitor(self: Arc<Self>, stop: CancellationToken) {
        self.measurements.current().quota_bytes = self.quota_bytes;
        let measuring = async {
            while self.measure_store() {
                tokio::time::sleep(MEASURE_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(measuring).await;
    }

    /// Updates the store's size and the alarm. Returns false if the storage engine does not report a size.
    fn measure_store(&self) -> bool {
        let Some(bytes) = self.engine.state_bytes() else {
            return false;
        };
        self.unmeasured_bytes.store(0, Ordering::Relaxed);
        self.measurements.current().store_bytes = bytes;

        // The etcd key space must not use up the cluster's quota. Its deleted data stays in the files for a while, so
        // allow it twice its largest size.
        let bytes = bytes.saturating_sub(2 * self.etcd.state().peak_bytes);
        let limit = match self.is_exceeded() {
            true => self.clear_bytes(),
            false => self.quota_bytes,
        };
        let exceeded = self.quota_bytes > 0 && bytes >= limit;
        self.exceeded.store(exceeded, Ordering::Relaxed);
        self.alarms.set(Alarm::QuotaExceeded, exceeded);
        true
    }

    fn clear_bytes(&self) -> u64 {
        self.quota_bytes / 100 * CLEAR_PERCENT
    }

    /// Accounts for a proposal of `bytes`, and returns the reason if writes that grow the store must be rejected.
    pub fn rejection_reason(&self, bytes: u64) -> Option<String> {
        let unmeasured = &self.unmeasured_bytes;
        if unmeasured.fetch_add(bytes, Ordering::Relaxed) >= MEASURE_BYTES {
            self.measure_store();
        }
        self.is_exceeded().then(|| {
            format!(
                "{REASON_PREFIX} of {} MiB and holds {} MiB; delete objects until it is below {} MiB, or restart the \
                 servers with a higher --store-quota-mib",
                self.quota_bytes >> 20,
                self.measurements.current().store_bytes >> 20,
                self.clear_bytes() >> 20,
            )
        })
    }
}
