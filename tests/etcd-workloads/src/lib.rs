//! Workloads for the etcd API, shared by the simulator and by jepsen, and the client that all tests of that API use.
//!
//! A [`Worker`] runs the steps of one workload, and reports what it saw. [`trireme_check::etcd`] checks the observations.

#![forbid(unsafe_code)]

mod client;

use std::sync::Arc;
use std::time::Duration;

use prost::bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::{sleep, timeout};
use tonic::Status;
use trireme_check::etcd::Observation;
use trireme_check::history::Outcome;
use trireme_check::{append, fencing};

pub use client::{Client, get, put};
use pb::Operation;
use pb::compare::Operand;
pub use trireme_proto_etcd as pb;

const TTL_S: i64 = 2;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a client looks for the expiry of its lease. Each election starts the TTL again.
const MAX_POLLS: u32 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Appends to two copies of a list in a nested transaction, and reads both.
    Txn,
    /// Writes, deletes and compacts one key, and resumes a watch of it.
    Watch,
    /// Renews a lease at any time until just after its expiry, and waits until its key is deleted.
    Lease,
    /// Writes a fencing token under a lock, and sometimes leaves the lock to expire.
    Lock,
}

impl Workload {
    pub const ALL: [Workload; 4] = [
        Workload::Txn,
        Workload::Watch,
        Workload::Lease,
        Workload::Lock,
    ];
}

pub struct Worker {
    /// The percentage of a TTL on which a client relies. It is below 100 if the servers' clocks may run fast.
    pub trusted_percent: u64,
    pub observations: Vec<Observation>,
    prefix: String,
    now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    random: ChaCha8Rng,
    next_revision: i64,
}

async fn call<T>(call: impl Future<Output = Result<T, Status>>) -> Option<T> {
    timeout(CALL_TIMEOUT, call).await.ok()?.ok()
}

fn guarded(compare: pb::Compare, success: impl IntoIterator<Item = Operation>) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![compare],
        success: success.into_iter().map(Into::into).collect(),
        failure: Vec::new(),
    }
}

impl Worker {
    /// The workers of one workload share the key prefix and the clock.
    pub fn new(prefix: String, seed: u64, now_ms: Arc<dyn Fn() -> u64 + Send + Sync>) -> Worker {
        Worker {
            trusted_percent: 100,
            observations: Vec::new(),
            prefix,
            now_ms,
            random: ChaCha8Rng::seed_from_u64(seed),
            next_revision: 1,
        }
    }

    /// Runs one step. Returns `None` if a call has failed.
    pub async fn step(&mut self, workload: Workload, client: &Client) -> Option<()> {
        match workload {
            Workload::Txn => self.append(client).await,
            Workload::Watch => self.watch(client).await,
            Workload::Lease => self.lease(client).await,
            Workload::Lock => self.lock(client).await,
        }
    }

    fn key(&self, name: impl std::fmt::Display) -> Bytes {
        format!("{}/{name}", self.prefix).into()
    }

    /// Returns the time until which a lease must last if it is granted or renewed now.
    fn trusted_until(&self) -> u64 {
        (self.now_ms)() + TTL_S as u64 * 10 * self.trusted_percent
    }

    async fn append(&mut self, client: &Client) -> Option<()> {
        let invoked = (self.now_ms)() as usize;
        let [one, other] = ["a", "b"].map(|it| self.key(it));
        let kvs = call(client.range(pb::RangeRequest {
            range_end: self.key("c"),
            ..get(one.clone())
        }))
        .await?
        .kvs;
        let copies = [0, 1].map(|it| kvs.get(it).cloned().unwrap_or_default());
        let list = copies[0]
            .value
            .as_chunks()
            .0
            .iter()
            .map(|it| u64::from_be_bytes(*it))
            .collect();
        self.observations.push(Observation::Copies(
            copies.each_ref().map(|it| it.mod_revision),
        ));

        // Rounding up keeps operations of the same millisecond concurrent.
        self.observations.push(Observation::List(append::Operation {
            invoked,
            returned: (self.now_ms)() as usize + 1,
            step: append::Step::Read(list),
        }));

        let invoked = (self.now_ms)() as usize;
        let value = self.random.random::<u64>();
        let write = |key| {
            Operation::RequestPut(put(
                key,
                [&copies[0].value[..], &value.to_be_bytes()].concat(),
            ))
        };
        let unchanged =
            pb::Compare::equals(one.clone(), Operand::ModRevision(copies[0].mod_revision));
        let nested = Operation::RequestTxn(guarded(unchanged.clone(), [write(other)]));
        let response = call(client.txn(guarded(unchanged, [write(one), nested]))).await;
        let (outcome, returned) = response
            .as_ref()
            .map_or((Outcome::Unknown, usize::MAX), |it| {
                (
                    if it.succeeded {
                        Outcome::Done
                    } else {
                        Outcome::Failed
                    },
                    (self.now_ms)() as usize + 1,
                )
            });
        self.observations.push(Observation::List(append::Operation {
            invoked,
            returned,
            step: append::Step::Append { value, outcome },
        }));
        response.map(drop)
    }

    async fn watch(&mut self, client: &Client) -> Option<()> {
        let key = self.key("watched");
        let mut responses = call(client.watch(pb::WatchCreateRequest {
            key: key.clone(),
            start_revision: self.next_revision,
            ..Default::default()
        }))
        .await?;
        let written = call(client.put(put(key.clone(), "")))
            .await?
            .header?
            .revision;
        self.observations.push(Observation::Changed(written));

        let deletion = call(client.delete(pb::DeleteRangeRequest {
            key,
            ..Default::default()
        }))
        .await?;
        let revision = deletion.header?.revision;
        self.observations
            .extend((deletion.deleted > 0).then_some(Observation::Changed(revision)));
        while self.next_revision <= written {
            let response = call(responses.message()).await??;
            if response.canceled {
                self.next_revision = response.compact_revision;
                break;
            }
            let revisions: Vec<_> = response
                .events
                .iter()
                .flat_map(|it| &it.kv)
                .map(|it| it.mod_revision)
                .collect();
            let from = std::mem::replace(&mut self.next_revision, revisions.last()? + 1);
            self.observations
                .push(Observation::Watched { from, revisions });
        }

        // A watch that starts at the compacted revision must still get this deletion.
        if self.random.random_ratio(1, 8) {
            call(client.compact(pb::CompactionRequest {
                revision,
                physical: false,
            }))
            .await;
        }
        Some(())
    }

    async fn lease(&mut self, client: &Client) -> Option<()> {
        let mut valid_until_ms = self.trusted_until();
        let id = call(client.grant(pb::LeaseGrantRequest { id: 0, ttl: TTL_S }))
            .await?
            .id;
        call(client.put(pb::PutRequest {
            lease: id,
            ..put(self.key(id), "")
        }))
        .await?;
        sleep(Duration::from_millis(
            self.random.random_range(0..1200 * TTL_S as u64),
        ))
        .await;
        let extended = self.trusted_until();
        if call(client.renew(pb::LeaseId { id })).await?.ttl > 0 {
            valid_until_ms = extended;
        }
        for _ in 0..MAX_POLLS {
            if call(client.range(get(self.key(id)))).await?.count == 0 {
                self.observations.push(Observation::Expired {
                    valid_until_ms,
                    seen_ms: (self.now_ms)(),
                });
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Some(())
    }

    async fn lock(&mut self, client: &Client) -> Option<()> {
        let mut until_ms = self.trusted_until();
        let lease = call(client.grant(pb::LeaseGrantRequest { id: 0, ttl: TTL_S }))
            .await?
            .id;
        let pb::LockResponse { header, key } = call(client.lock(pb::CampaignRequest {
            name: self.key("lock"),
            lease,
            ..Default::default()
        }))
        .await?;
        let from_ms = (self.now_ms)();
        let token = header?.revision as u64;
        let write = guarded(
            pb::Compare::equals(key.clone(), Operand::Lease(lease)),
            [Operation::RequestPut(put(
                self.key("guarded"),
                token.to_string(),
            ))],
        );

        let accepted = call(client.txn(write))
            .await
            .filter(|it| it.succeeded)
            .and_then(|it| it.header);
        self.observations.extend(accepted.map(|it| {
            Observation::Guarded(fencing::Guarded {
                revision: it.revision as u64,
                token,
            })
        }));
        if self.random.random_ratio(15, 16) {
            until_ms = until_ms.min((self.now_ms)());
            call(client.unlock(pb::UnlockRequest { key })).await;
        }

        self.observations.extend((from_ms < until_ms).then(|| {
            Observation::Held(fencing::Tenure {
                holder: lease.to_string(),
                token,
                from_ms,
                until_ms,
            })
        }));
        Some(())
    }
}
