//! The limits that keep etcd clients from starving the cluster, with which they share the Raft log and the process.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use trireme_proto_etcd::{Operation, Request, TxnRequest};
use trireme_state::etcd::Error;

use crate::{Result, locked};

/// etcd's default `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// etcd's limit for a gRPC message, which is also the size of a watch fragment.
pub const MAX_MESSAGE_BYTES: usize = 2 << 20;
/// etcd's timeout for a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// A server's writes in the log share this many slots, so a write of the cluster waits for at most one such batch.
const WRITE_SLOTS: usize = 512;
/// A write takes one slot per operation, and one for each this many bytes.
const BYTES_PER_SLOT: usize = 2 << 10;
/// Expensive writes are paced to this cost per second, which is about a tenth of the Raft thread's time.
const COST_PER_SECOND: f64 = (128 << 20) as f64;
/// The slots already cover this cost of an ordinary write.
const FREE_COST: u64 = 64 << 10;
/// Lease renewals may run this far ahead of the pacing, so that an expensive write does not make leases expire.
const RENEWAL_LEAD: Duration = Duration::from_secs(1);
/// The memory of all large requests and unsent responses together.
const MEMORY_BYTES: usize = 1 << 30;
/// Smaller messages are limited only by the number of calls.
const MIN_COUNTED_BYTES: usize = 8 << 10;
const MAX_CALLS: usize = 32_768;
const MAX_WATCHES: usize = 100_000;
/// Large reads and password hashes each take a thread.
const MAX_BLOCKING_TASKS: usize = 2;

pub struct Limits {
    pub calls: Arc<Semaphore>,
    pub watches: Arc<Semaphore>,
    pub snapshots: Arc<Semaphore>,
    blocking: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    renewals: Arc<Semaphore>,
    /// Writes whose cost is unknown in advance take all slots of this semaphore, so they run one at a time.
    scans: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    paused_until: Mutex<Instant>,
}

/// A buffer that counts against [`MEMORY_BYTES`] until it has been sent.
struct Counted {
    bytes: Vec<u8>,
    _memory: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn txn_scans(txn: &TxnRequest) -> bool {
    txn.compare.iter().any(|it| !it.range_end.is_empty())
        || txn.operations().any(|it| match it {
            Operation::RequestRange(range) => !range.range_end.is_empty() || range.revision > 0,
            Operation::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
            Operation::RequestPut(_) => false,
            Operation::RequestTxn(nested) => txn_scans(nested),
        })
}

async fn acquire(semaphore: &Arc<Semaphore>, count: usize) -> Result<OwnedSemaphorePermit> {
    semaphore
        .clone()
        .acquire_many_owned(count as u32)
        .await
        .or(Err(Error::STOPPED))
}

impl Limits {
    pub fn new() -> Limits {
        let of = |permits| Arc::new(Semaphore::new(permits));
        Limits {
            calls: of(MAX_CALLS),
            watches: of(MAX_WATCHES),
            snapshots: of(1),
            blocking: of(MAX_BLOCKING_TASKS),
            writes: of(WRITE_SLOTS),
            renewals: of(WRITE_SLOTS),
            scans: of(WRITE_SLOTS),
            memory: of(MEMORY_BYTES),
            paused_until: Mutex::new(Instant::now()),
        }
    }

    pub fn has_watches(&self) -> bool {
        self.watches.available_permits() < MAX_WATCHES
    }

    /// Waits until a write may be proposed. Hold the permit until it has been applied.
    pub async fn admit(
        &self,
        request: &Request,
        operations: usize,
    ) -> Result<OwnedSemaphorePermit> {
        let slots = WRITE_SLOTS.min(operations + request.encoded_len() / BYTES_PER_SLOT);
        let (semaphore, slots, lead) = match request {
            Request::LeaseRenew(_) => (&self.renewals, 1, RENEWAL_LEAD),
            Request::Put(_) | Request::LeaseGrant(_) => (&self.writes, slots, Duration::ZERO),
            Request::DeleteRange(delete) if delete.range_end.is_empty() => {
                (&self.writes, slots, Duration::ZERO)
            }
            Request::Txn(txn) if !txn_scans(txn) => (&self.writes, slots, Duration::ZERO),
            _ => (&self.scans, WRITE_SLOTS, Duration::ZERO),
        };
        let waiting = async {
            let permit = acquire(semaphore, slots).await?;
            let until = *locked(&self.paused_until);
            if until > Instant::now() + lead {
                sleep_until(until - lead).await;
            }
            Ok(permit)
        };
        tokio::time::timeout(REQUEST_TIMEOUT, waiting)
            .await
            .unwrap_or(Err(Error::TOO_MANY_REQUESTS))
    }

    /// Delays later writes in proportion to the cost of an applied one.
    pub fn charge(&self, cost: u64) {
        if cost > FREE_COST {
            let mut until = locked(&self.paused_until);
            *until = Instant::now().max(*until)
                + Duration::from_secs_f64((cost - FREE_COST) as f64 / COST_PER_SECOND);
        }
    }

    pub fn reserve(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        let reserve = || {
            self.memory
                .clone()
                .try_acquire_many_owned(bytes.try_into().unwrap_or(u32::MAX))
                .or(Err(Error::TOO_MANY_REQUESTS))
        };
        (bytes >= MIN_COUNTED_BYTES).then(reserve).transpose()
    }

    /// Counts a buffer against the memory limit for as long as it exists.
    pub fn hold(&self, bytes: Vec<u8>) -> Result<Bytes> {
        Ok(match self.reserve(bytes.len())? {
            Some(_memory) => Bytes::from_owner(Counted { bytes, _memory }),
            None => bytes.into(),
        })
    }

    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = acquire(&self.blocking, 1).await?;
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        })
        .await
        .unwrap_or(Err(Error::STOPPED))
    }
}
