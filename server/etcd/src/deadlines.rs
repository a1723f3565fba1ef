//! Lease deadlines. They are not replicated: each server measures them with its own clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use trireme_proto_etcd as pb;

/// The time at which each lease expires unless it is renewed.
#[derive(Default)]
pub struct LeaseDeadlines {
    by_id: BTreeMap<i64, TrackedLease>,
    by_deadline: BTreeSet<Expiry>,
    /// The Raft term in which all TTLs were last restarted. `None` if there has been no leader since.
    term: Option<u64>,
}

struct TrackedLease {
    lease: pb::Lease,
    deadline: Instant,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Expiry {
    deadline: Instant,
    lease_id: i64,
}

impl LeaseDeadlines {
    /// Returns the deadline of a lease, or `None` if the lease does not exist.
    pub fn get(&self, lease_id: i64) -> Option<Instant> {
        self.by_id.get(&lease_id).map(|tracked| tracked.deadline)
    }

    /// Starts the TTL of a granted or renewed lease. A lease without a TTL has been deleted, and is removed.
    pub fn update(&mut self, lease: pb::Lease) {
        let lease_id = lease.id;
        if let Some(TrackedLease { deadline, .. }) = self.by_id.remove(&lease_id) {
            self.by_deadline.remove(&Expiry { deadline, lease_id });
        }
        if lease.ttl <= 0 {
            return;
        }

        // A partly revoked lease is due immediately, so that its expiry deletes the remaining keys.
        let remaining = if lease.revoking {
            Duration::ZERO
        } else {
            Duration::from_secs(lease.ttl as u64)
        };
        let deadline = Instant::now() + remaining;
        self.by_id
            .insert(lease_id, TrackedLease { lease, deadline });
        self.by_deadline.insert(Expiry { deadline, lease_id });
    }

    /// Replaces all leases. Those that were not renewed, and so have the same epoch, keep their deadlines.
    pub fn replace_all(&mut self, leases: Vec<pb::Lease>) {
        let epochs: BTreeSet<_> = leases.iter().map(|lease| lease.epoch).collect();
        self.by_id
            .retain(|_, tracked| epochs.contains(&tracked.lease.epoch));
        self.by_deadline
            .retain(|expiry| self.by_id.contains_key(&expiry.lease_id));

        for lease in leases {
            if !self.by_id.contains_key(&lease.id) {
                self.update(lease);
            }
        }
    }

    /// Records that the cluster has no leader. The next [`LeaseDeadlines::observe_leader`] then restarts all TTLs.
    pub fn observe_no_leader(&mut self) {
        self.term = None;
    }

    /// Records that the cluster has a leader in `term`. As in etcd, a new leader restarts all TTLs, because clients could
    /// not renew their leases during the election.
    pub fn observe_leader(&mut self, term: u64) {
        if self.term == Some(term) {
            return;
        }
        self.term = Some(term);

        self.by_deadline.clear();
        for tracked in std::mem::take(&mut self.by_id).into_values() {
            self.update(tracked.lease);
        }
    }

    /// Returns the leases whose deadline passed at least `delay` ago, the earliest first.
    pub fn expired(&self, delay: Duration) -> impl Iterator<Item = pb::Lease> {
        let now = Instant::now();
        self.by_deadline
            .iter()
            .take_while(move |expiry| expiry.deadline + delay <= now)
            .filter_map(|expiry| self.by_id.get(&expiry.lease_id))
            .map(|tracked| tracked.lease)
    }
}
