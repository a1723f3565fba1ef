//! Leases. The state has no deadlines: a server proposes the expiry of a lease that it has seen unchanged for its TTL.

use bytes::Bytes;

use super::store::{ATTACHMENT, LEASE};
use super::{Error, MAX_COST, Store, pb};
use crate::View;

/// etcd's limits with its default timeouts.
pub(super) const MIN_TTL_S: i64 = 2;
pub(super) const MAX_TTL_S: i64 = 9_000_000_000;
/// Every server keeps a deadline for each lease in memory.
const MAX_LEASES: u64 = 1_000_000;
/// A revocation must never fail, so it pauses while one more key still fits within the limit.
const MAX_REVOCATION_COST: u64 = MAX_COST - (8 << 20);

pub(super) fn attachment_key(lease: i64, key: &[u8]) -> Bytes {
    [&[ATTACHMENT][..], &lease.to_be_bytes(), key]
        .concat()
        .into()
}

impl Store<'_> {
    pub(super) fn attached_keys(&self, id: i64) -> impl Iterator<Item = Result<Bytes, Error>> {
        self.attached_keys_from(id, &[])
    }

    /// Returns the keys of a lease in order, without those before `first`.
    pub(super) fn attached_keys_from(
        &self,
        id: i64,
        first: &[u8],
    ) -> impl Iterator<Item = Result<Bytes, Error>> + use<'_> {
        let start = attachment_key(id, first);
        let prefix_bytes = start.len() - first.len();
        // IDs sort as unsigned numbers, so -1 is the last.
        let end = if id == -1 {
            Bytes::from_static(&[ATTACHMENT + 1])
        } else {
            attachment_key(id.wrapping_add(1), &[])
        };
        self.pairs
            .scan(&start, &end)
            .map(move |pair| Ok(pair?.0.slice(prefix_bytes..)))
    }

    pub(super) fn start_epoch(&mut self, mut lease: pb::Lease) -> Result<pb::LeaseResponse, Error> {
        self.state.lease_epoch += 1;
        lease.epoch = self.state.lease_epoch;
        self.save(LEASE, &lease.id.to_be_bytes(), &lease)?;
        self.leases.push(lease);
        Ok(pb::LeaseResponse {
            header: None,
            id: lease.id,
            ttl: lease.ttl,
        })
    }

    pub(super) fn grant(
        &mut self,
        &pb::LeaseGrantRequest { id, ttl }: &pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseResponse, Error> {
        if ttl > MAX_TTL_S {
            return Err(Error::TTL_TOO_LARGE);
        }
        if self.lease(id)?.is_some() {
            return Err(Error::LEASE_EXISTS);
        }
        if self.state.leases >= MAX_LEASES {
            return Err(Error::TOO_MANY_LEASES);
        }
        self.state.leases += 1;
        self.start_epoch(pb::Lease {
            id,
            ttl: ttl.max(MIN_TTL_S),
            ..Default::default()
        })
    }

    /// Returns a TTL of 0 if the lease does not exist.
    pub(super) fn renew(&mut self, id: i64) -> Result<pb::LeaseResponse, Error> {
        match self.lease(id)?.filter(|lease| !lease.revoking) {
            Some(lease) => self.start_epoch(lease),
            None => Ok(pb::LeaseResponse {
                id,
                ..Default::default()
            }),
        }
    }

    /// Deletes a lease and its keys. If it has too many keys for one command, it stays, marked as being revoked.
    pub(super) fn revoke(&mut self, id: i64) -> Result<(), Error> {
        let lease = self.lease(id)?.ok_or(Error::LEASE_NOT_FOUND)?;
        let mut found = Vec::new();
        let mut is_complete = true;
        for key in self.attached_keys(id) {
            is_complete = self.space.cost() < MAX_REVOCATION_COST;
            if !is_complete {
                break;
            }
            found.extend(self.current(&key?)?);
        }
        found.into_iter().for_each(|kv| self.delete(kv));
        self.finish_revision();
        if !is_complete {
            return self
                .start_epoch(pb::Lease {
                    revoking: true,
                    ..lease
                })
                .map(drop);
        }
        self.state.leases = self.state.leases.saturating_sub(1);
        self.leases.push(pb::Lease { ttl: 0, ..lease });
        self.erase(LEASE, &id.to_be_bytes())
    }

    /// Skips a lease that was renewed after the expiry was proposed, so that no lease ever expires early.
    pub(super) fn expire(&mut self, leases: &[pb::Lease]) -> Result<(), Error> {
        for lease in leases {
            // Leave the rest to the next command, where each lease again has nearly the whole limit.
            if self.space.cost() > MAX_COST / 16 {
                break;
            }
            if self
                .lease(lease.id)?
                .is_some_and(|stored| stored.epoch == lease.epoch)
            {
                self.revoke(lease.id)?;
            }
        }
        Ok(())
    }

    /// The caller replaces the TTL of an existing lease with its remaining time.
    pub(super) fn describe_lease(
        &self,
        &pb::LeaseTimeToLiveRequest { id, keys }: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        let ttl = self.lease(id)?.map(|lease| lease.ttl);
        let keys = self
            .attached_keys(id)
            .take_while(|_| keys)
            .collect::<Result<_, _>>()?;
        Ok(pb::LeaseTimeToLiveResponse {
            header: None,
            id,
            ttl: ttl.unwrap_or(-1),
            granted_ttl: ttl.unwrap_or(0),
            keys,
        })
    }
}
