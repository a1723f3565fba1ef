//! The limits that keep etcd clients from starving the cluster, with which they share the Raft log and the process.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};
use trireme_state::etcd::Error;
use trireme_state::etcd::admission::{Charge, SLOT_COST, SLOTS, WriteClass};
use trireme_sync::lock;

use crate::Result;

/// etcd's default `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// etcd's limit for a gRPC message, which is also the size of a watch fragment.
pub const MAX_MESSAGE_BYTES: usize = 2 << 20;
/// etcd's timeout for a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Expensive writes are paced to this cost per second, which is about a tenth of the Raft thread's time.
const COST_PER_SECOND: f64 = (128 << 20) as f64;
/// Lease renewals may run this far ahead of the pacing, so that an expensive write does not make leases expire.
const RENEWAL_LEAD: Duration = Duration::from_secs(1);
/// The memory of all large requests and unsent responses together.
const MAX_MEMORY_BYTES: usize = 1 << 30;
/// The part of that memory for which large reads queue. A read that needs more runs alone.
const MAX_LARGE_READ_BYTES: usize = 512 << 20;
/// The time for which a large read waits for memory. Several of the largest responses can be sent in it.
const LARGE_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Smaller messages are limited only by the number of calls.
const MIN_TRACKED_BYTES: usize = 8 << 10;
/// The number of calls in progress, including open streams.
const MAX_CALLS: usize = 32_768;
/// The number of watches of all streams together.
const MAX_WATCHES: usize = 100_000;
/// A snapshot takes a thread, and holds the names of all keys in memory.
const MAX_SNAPSHOTS: usize = 1;
/// Large reads and password hashes each take a thread.
const MAX_BLOCKING_TASKS: usize = 2;

/// The resources that all clients of a server share. Each is in use until its permit is dropped.
pub struct Limits {
    calls: Arc<Semaphore>,
    watches: Arc<Semaphore>,
    snapshots: Arc<Semaphore>,
    blocking_tasks: Arc<Semaphore>,
    write_slots: Arc<Semaphore>,
    renewal_slots: Arc<Semaphore>,
    scan_slots: Arc<Semaphore>,
    memory_bytes: Arc<Semaphore>,
    large_read_bytes: Arc<Semaphore>,
    /// The time until which writes wait because of the cost of earlier ones.
    writes_paused_until: Mutex<Instant>,
}

impl Limits {
    /// Returns the limits of an idle server.
    pub fn new() -> Limits {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Limits {
            calls: semaphore(MAX_CALLS),
            watches: semaphore(MAX_WATCHES),
            snapshots: semaphore(MAX_SNAPSHOTS),
            blocking_tasks: semaphore(MAX_BLOCKING_TASKS),
            write_slots: semaphore(SLOTS),
            renewal_slots: semaphore(SLOTS),
            scan_slots: semaphore(SLOTS),
            memory_bytes: semaphore(MAX_MEMORY_BYTES),
            large_read_bytes: semaphore(MAX_LARGE_READ_BYTES),
            writes_paused_until: Mutex::new(Instant::now()),
        }
    }

    /// Returns the permit for a call, or an error if there are too many.
    pub fn admit_call(&self) -> Result<OwnedSemaphorePermit> {
        try_acquire(&self.calls, 1).ok_or(Error::TOO_MANY_REQUESTS)
    }

    /// Returns the permit for a watch, or an error if there are too many.
    pub fn admit_watch(&self) -> Result<OwnedSemaphorePermit> {
        try_acquire(&self.watches, 1).ok_or(Error::TOO_MANY_WATCHES)
    }

    /// Returns the permit for a snapshot, or an error if another one is in progress.
    pub fn admit_snapshot(&self) -> Result<OwnedSemaphorePermit> {
        try_acquire(&self.snapshots, 1).ok_or(Error::TOO_MANY_REQUESTS)
    }

    /// Returns true if any client has a watch.
    pub fn has_watches(&self) -> bool {
        self.watch_count() > 0
    }

    /// Returns the number of watches of all clients.
    pub fn watch_count(&self) -> usize {
        MAX_WATCHES - self.watches.available_permits()
    }

    /// Waits until a write may be proposed, and returns its slots. The caller keeps them until the write has been applied.
    ///
    /// The stored values can change during the wait, so `update_charge` is called after it. If the charge has risen above
    /// the free slots, the write waits again.
    pub async fn admit_write(
        &self,
        mut charge: Charge,
        update_charge: impl Fn(Charge) -> Charge,
    ) -> Result<OwnedSemaphorePermit> {
        let semaphore = match charge.class {
            WriteClass::Renewal => &self.renewal_slots,
            WriteClass::Bounded => &self.write_slots,
            WriteClass::Scan => &self.scan_slots,
        };
        let admission = async {
            loop {
                let mut slots = acquire(semaphore, charge.slots).await?;
                self.wait_for_pacing(charge.class).await;

                charge = update_charge(charge);
                let missing = charge.slots.saturating_sub(slots.num_permits());
                if let Some(more) = try_acquire(semaphore, missing as u32) {
                    slots.merge(more);
                    return Ok(slots);
                }
            }
        };
        timeout(REQUEST_TIMEOUT, admission)
            .await
            .unwrap_or(Err(Error::TOO_MANY_REQUESTS))
    }

    async fn wait_for_pacing(&self, class: WriteClass) {
        let lead = match class {
            WriteClass::Renewal => RENEWAL_LEAD,
            WriteClass::Bounded | WriteClass::Scan => Duration::ZERO,
        };
        let paused_until = *lock(&self.writes_paused_until);
        if paused_until > Instant::now() + lead {
            sleep_until(paused_until - lead).await;
        }
    }

    /// Delays later writes in proportion to the cost of an applied one.
    pub fn charge_write(&self, cost: u64) {
        if cost > SLOT_COST {
            let pause = Duration::from_secs_f64((cost - SLOT_COST) as f64 / COST_PER_SECOND);
            let mut paused_until = lock(&self.writes_paused_until);
            *paused_until = Instant::now().max(*paused_until) + pause;
        }
    }

    /// Reserves the memory for a buffer. Returns `None` if the buffer is too small to be tracked.
    pub fn reserve_memory(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes < MIN_TRACKED_BYTES {
            return Ok(None);
        }
        let permits = bytes.try_into().unwrap_or(u32::MAX);
        match try_acquire(&self.memory_bytes, permits) {
            Some(memory) => Ok(Some(memory)),
            None => Err(Error::TOO_MANY_REQUESTS),
        }
    }

    /// Waits until the memory for a large read is available, and reserves it.
    pub async fn admit_large_read(&self, bytes: usize) -> Result<Reservation> {
        let queued = acquire(&self.large_read_bytes, bytes.min(MAX_LARGE_READ_BYTES));
        let share = timeout(LARGE_READ_TIMEOUT, queued)
            .await
            .unwrap_or(Err(Error::TOO_MANY_REQUESTS))?;
        // Waiting here would make all smaller messages fail in the meantime.
        let memory = try_acquire(&self.memory_bytes, bytes.min(MAX_MEMORY_BYTES) as u32);
        Ok(Reservation {
            memory: memory.ok_or(Error::TOO_MANY_REQUESTS)?,
            large_read: Some(share),
        })
    }

    /// Counts a buffer against the memory limit for as long as any part of it is in use.
    pub fn track_buffer(&self, bytes: Vec<u8>) -> Result<Bytes> {
        Ok(match self.reserve_memory(bytes.len())? {
            Some(memory) => Reservation {
                memory,
                large_read: None,
            }
            .attach(bytes),
            None => bytes.into(),
        })
    }

    /// Runs `work` on a blocking thread, as soon as fewer than [`MAX_BLOCKING_TASKS`] are in use.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = acquire(&self.blocking_tasks, 1).await?;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.unwrap_or(Err(Error::STOPPED))
    }
}

/// Memory that counts against the limits until it is dropped.
pub struct Reservation {
    memory: OwnedSemaphorePermit,
    /// The share of [`MAX_LARGE_READ_BYTES`], if the memory is for a large read.
    large_read: Option<OwnedSemaphorePermit>,
}

impl Reservation {
    /// Keeps as much of the reservation as `bytes` needs, for as long as any part of that buffer is in use.
    pub fn attach(mut self, bytes: Vec<u8>) -> Bytes {
        for permit in std::iter::once(&mut self.memory).chain(&mut self.large_read) {
            let excess = permit.num_permits().saturating_sub(bytes.len());
            drop(permit.split(excess));
        }
        Bytes::from_owner(TrackedBuffer {
            bytes,
            _memory: self,
        })
    }
}

/// A buffer that counts against [`MAX_MEMORY_BYTES`] until it is dropped.
struct TrackedBuffer {
    bytes: Vec<u8>,
    _memory: Reservation,
}

impl AsRef<[u8]> for TrackedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn try_acquire(semaphore: &Arc<Semaphore>, permits: u32) -> Option<OwnedSemaphorePermit> {
    semaphore.clone().try_acquire_many_owned(permits).ok()
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: usize) -> Result<OwnedSemaphorePermit> {
    let acquired = semaphore.clone().acquire_many_owned(permits as u32).await;
    acquired.map_err(|_| Error::STOPPED)
}
