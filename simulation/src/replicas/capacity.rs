//! The capacity phase: a large snapshot must cross a slow link that keeps breaking, and deletes must free a store that
//! has reached its quota. The clients keep writing throughout.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures_util::FutureExt;
use trireme_raft::{ProposeError, Replica};
use trireme_state::{Command, Operation, Txn};

use super::world::{Remedy, World};
use crate::determinism::elapsed_ms;
use crate::disk::Damage;
use crate::machine::name;

/// Size of each value that fills the store.
const FILLER_BYTES: usize = 64 << 10;
/// Number of values in the large snapshot. They take half of the quota.
const SNAPSHOT_FILLERS: u64 = 8;
/// Number of values at which a write must have been rejected. They take three times the quota, because the leader
/// measures the store only periodically.
const MAX_FILLERS: u64 = 48;
/// The link of the server that needs the snapshot carries less than half of the snapshot between two resets.
const LINK_BYTES_PER_S: u64 = 80_000;
const RESET_INTERVAL_MS: u64 = 3_000;
/// Number of resets within which the snapshot must be installed.
const MAX_RESETS: u64 = 20;
/// Time within which a request must be answered, and within which deletes must make room for new values.
const REQUEST_MS: u64 = 30_000;
const RETRY_INTERVAL_MS: u64 = 500;

fn filler_key(number: u64) -> Bytes {
    format!("/filler/{number}").into()
}

impl World {
    pub fn check_capacity(&mut self) -> Result<()> {
        for number in 0..SNAPSHOT_FILLERS {
            self.put_filler(number)?;
        }
        if self.cluster.plan.minority() > 0 {
            self.refill_over_bad_link()?;
            self.wait_until_healthy()?;
        }
        let fillers = self.fill_to_quota()?;
        for key in (0..fillers).map(filler_key) {
            let is_deleted = self.write(&Operation::Delete { key })?;
            ensure!(is_deleted, "a delete was rejected at the quota");
        }
        let end_ms = elapsed_ms() + REQUEST_MS;
        while !self.put_filler(fillers)? {
            if elapsed_ms() >= end_ms {
                bail!("deletes did not free space at the quota");
            }
            self.run_for(RETRY_INTERVAL_MS)?;
        }
        Ok(())
    }

    /// Writes values until one is rejected, and returns the number of values that the store holds.
    fn fill_to_quota(&mut self) -> Result<u64> {
        let quota_bytes = self.cluster.plan.timing.quota_bytes;
        for number in SNAPSHOT_FILLERS..MAX_FILLERS {
            let disks = self.cluster.machines.disks();
            let largest = disks.iter().map(|(_, disk)| disk.state_bytes()).max();
            if !self.put_filler(number)? {
                let is_full = largest >= Some(quota_bytes * 9 / 10);
                ensure!(is_full, "a write was rejected below the quota");
                return Ok(number);
            }
        }
        bail!("no write was rejected at the quota")
    }

    /// Damages a follower's store, and resets that follower's connections until it has installed a snapshot.
    fn refill_over_bad_link(&mut self) -> Result<()> {
        // Without a new snapshot, the values would be replicated as log entries.
        let _ = self.request(|leader| async move { leader.snapshot_now().await })?;
        // A new member needs no snapshot until the start of the log has been purged.
        let status = self.leader_status();
        let is_purged = status.is_some_and(|status| status.purged_index > 0);
        let Some(leader) = self.cluster.machines.leader().filter(|_| is_purged) else {
            return Ok(());
        };
        let follower = self.choose(&self.others(leader));
        let host = name(follower);
        let old_disk = self.cluster.disk(follower)?;
        self.power_cycle(follower, 0);
        self.damage(follower, Damage::TableBitRot)?;
        for other in self.others(follower).into_iter().map(name) {
            self.sim
                .set_link_bandwidth(&host, other, Some(LINK_BYTES_PER_S));
        }

        self.schedule(u64::MAX, Remedy::RestoreLinks(follower));
        for _ in 0..MAX_RESETS {
            self.run_for(RESET_INTERVAL_MS)?;
            let disk = self.cluster.disk(follower)?;
            if !Arc::ptr_eq(&disk, &old_disk) && disk.installed() > 0 {
                self.heal();
                return Ok(());
            }
            self.record_fault(format_args!("reset the connections of {host}"));
            self.sim.reset_connections(&host);
        }
        bail!("an interrupted snapshot transfer did not complete")
    }

    /// Returns false if the value is rejected at the quota.
    fn put_filler(&mut self, number: u64) -> Result<bool> {
        let key = filler_key(number);
        let value = vec![b'x'; FILLER_BYTES].into();
        self.write(&Operation::Put { key, value })
    }

    /// Retries an operation until it is applied. Returns false if it is rejected at the quota.
    fn write(&mut self, operation: &Operation) -> Result<bool> {
        let end_ms = elapsed_ms() + REQUEST_MS;
        loop {
            let command = Command::Txn(Txn {
                success: vec![operation.clone()],
                ..Txn::default()
            });
            match self.request(|leader| async move { leader.propose(command).await })? {
                Some(Ok(_)) => return Ok(true),
                Some(Err(ProposeError::QuotaExceeded(_))) => return Ok(false),
                _ if elapsed_ms() < end_ms => self.run_for(RETRY_INTERVAL_MS)?,
                result => bail!("a write failed: {result:?}"),
            }
        }
    }

    /// Runs a request in the leader's process and waits for its result. Returns `None` if there is no leader.
    fn request<F>(&mut self, request: impl FnOnce(Arc<Replica>) -> F) -> Result<Option<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let Some(task) = self.cluster.on_leader(request) else {
            return Ok(None);
        };
        let failure = "a request was not answered";
        self.wait(REQUEST_MS, failure, |_| task.is_finished())?;
        Ok(task.now_or_never().and_then(Result::ok))
    }
}
