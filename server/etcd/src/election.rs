//! The Lock and Election services. Each candidate puts the key `NAME/LEASE`, and the oldest key wins. etcd's client
//! libraries use the same keys, so both kinds of clients exclude each other.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use trireme_proto_etcd::compare::Operand;
use trireme_proto_etcd::{self as pb, Operation, Request, SortOrder};
use trireme_state::Revision;
use trireme_state::etcd::{self, Code, Error};

use crate::server::{Answer, Session};
use crate::{Messages, Result, lease};

/// The TTL of the lease that a candidate without one gets, as in etcd.
const DEFAULT_TTL_S: i64 = 60;

fn failure(message: &str) -> Error {
    Error::new(Code::UNKNOWN, message)
}

/// Selects the oldest or the newest candidate.
fn candidate(name: &[u8], order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, b"0"].concat().into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: pb::SortTarget::Create.into(),
        ..Default::default()
    }
}

fn put(leader: &pb::LeaderKey, value: Bytes) -> Operation {
    Operation::RequestPut(pb::PutRequest {
        key: leader.key.clone(),
        value,
        lease: leader.lease,
        ..Default::default()
    })
}

fn leader_key(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey> {
    leader.ok_or_else(|| failure("\"leader\" field must be provided"))
}

impl Session {
    async fn first(&self, range: pb::RangeRequest) -> Result<(i64, Option<pb::KeyValue>)> {
        let answer = self.execute(Request::Range(range)).await?;
        Ok((
            answer.revision,
            answer.decode::<pb::RangeResponse>()?.kvs.pop(),
        ))
    }

    /// Runs an operation if the key was created at the leader's revision. Returns the revision, and whether it ran.
    async fn guarded(&self, leader: &pb::LeaderKey, operation: Operation) -> Result<(i64, bool)> {
        let compare = vec![pb::Compare::equals(
            leader.key.clone(),
            Operand::CreateRevision(leader.rev),
        )];
        let answer = self
            .execute(Request::Txn(pb::TxnRequest {
                compare,
                success: vec![operation.into()],
                failure: Vec::new(),
            }))
            .await?;
        Ok((
            answer.revision,
            answer.decode::<pb::TxnResponse>()?.succeeded,
        ))
    }

    /// Waits for the next change in a range, and returns its revision, or 0 if that has been compacted.
    async fn next_change(&self, key: &[u8], end: &[u8], after: i64) -> i64 {
        let Ok(mut watch) = self
            .server
            .replica
            .watch_etcd(etcd::bounds(key, end), after as Revision)
        else {
            return 0;
        };
        while let Ok((batches, has_more)) = watch.take_until(Revision::MAX) {
            match batches.first() {
                Some(first) => return first.revision as i64,
                None if has_more => tokio::task::yield_now().await,
                None => watch.changed().await,
            }
        }
        0
    }

    /// Becomes a candidate, and waits until all older candidates have left.
    async fn acquire(
        &self,
        pb::CampaignRequest {
            name,
            mut lease,
            value,
        }: pb::CampaignRequest,
    ) -> Result<(i64, pb::LeaderKey)> {
        if lease == 0 {
            lease = lease::new_id();
            self.execute(Request::LeaseGrant(pb::LeaseGrantRequest {
                id: lease,
                ttl: DEFAULT_TTL_S,
            }))
            .await?;
        }

        let suffix = format!(
            "/{}{:x}",
            if lease < 0 { "-" } else { "" },
            lease.unsigned_abs()
        );
        let mut leader = pb::LeaderKey {
            key: [&name, suffix.as_bytes()].concat().into(),
            name,
            lease,
            rev: 0,
        };

        // etcd reports a missing lease without its usual code here.
        let created = self.guarded(&leader, put(&leader, value.clone())).await;
        let (_, is_new) = created.map_err(|it| {
            if it == Error::LEASE_NOT_FOUND {
                failure(&it.message)
            } else {
                it
            }
        })?;
        let own = pb::RangeRequest {
            key: leader.key.clone(),
            ..Default::default()
        };
        let expired = || failure("mutex: session is expired");
        let kv = self.first(own.clone()).await?.1.ok_or_else(expired)?;
        leader.rev = kv.create_revision;
        if !is_new && kv.value != value {
            self.guarded(&leader, put(&leader, value)).await?;
        }

        let mut withdrawal = Withdrawal(self, is_new.then(|| leader.clone()));
        let older = pb::RangeRequest {
            max_create_revision: leader.rev - 1,
            ..candidate(&leader.name, SortOrder::Descend)
        };
        while let (revision, Some(kv)) = self.first(older.clone()).await? {
            self.next_change(&kv.key, &[], revision).await;
        }

        let (revision, kv) = self.first(own).await?;
        withdrawal.1 = None;
        kv.filter(|it| it.create_revision == leader.rev)
            .map(|_| (revision, leader))
            .ok_or_else(expired)
    }

    pub async fn lock(&self, request: pb::CampaignRequest) -> Result<Answer> {
        let (revision, leader) = self.acquire(request).await?;
        Ok(Answer::new(
            revision,
            pb::LockResponse {
                header: None,
                key: leader.key,
            },
        ))
    }

    pub async fn unlock(&self, key: Bytes) -> Result<Answer> {
        let answer = self
            .execute(Request::DeleteRange(pb::DeleteRangeRequest {
                key,
                ..Default::default()
            }))
            .await?;
        Ok(Answer::new(answer.revision, ()))
    }

    pub async fn campaign(&self, request: pb::CampaignRequest) -> Result<Answer> {
        let (revision, leader) = self.acquire(request).await?;
        Ok(Answer::new(
            revision,
            pb::CampaignResponse {
                header: None,
                leader: Some(leader),
            },
        ))
    }

    pub async fn proclaim(&self, request: pb::ProclaimRequest) -> Result<Answer> {
        let leader = leader_key(request.leader)?;
        let (revision, succeeded) = self.guarded(&leader, put(&leader, request.value)).await?;
        succeeded
            .then(|| Answer::new(revision, ()))
            .ok_or_else(|| failure("election: not leader"))
    }

    pub async fn resign(&self, request: pb::ProclaimRequest) -> Result<Answer> {
        let leader = leader_key(request.leader)?;
        let delete = Operation::RequestDeleteRange(pb::DeleteRangeRequest {
            key: leader.key.clone(),
            ..Default::default()
        });
        Ok(Answer::new(self.guarded(&leader, delete).await?.0, ()))
    }

    pub async fn leader(&self, request: pb::CampaignRequest) -> Result<Answer> {
        match self
            .first(candidate(&request.name, SortOrder::Ascend))
            .await?
        {
            (_, None) => Err(failure("election: no leader")),
            (revision, kv) => Ok(Answer::new(
                revision,
                pb::LeaderResponse { header: None, kv },
            )),
        }
    }

    /// Streams each leader and each of its values.
    pub fn observe(self, request: pb::CampaignRequest) -> Messages {
        let start = (self, candidate(&request.name, SortOrder::Ascend), None);
        stream::try_unfold(start, |(session, mut range, last)| async move {
            loop {
                if range.revision > 0 {
                    range.revision = session
                        .next_change(&range.key, &range.range_end, range.revision)
                        .await;
                }
                let (newest, kv) = match session.first(range.clone()).await {
                    Err(error) if error == Error::COMPACTED => {
                        range.revision = 0;
                        continue;
                    }
                    result => result?,
                };
                if range.revision == 0 {
                    range.revision = newest;
                }
                if kv.is_some() && kv != last {
                    let message = session.server.frame(Answer::new(
                        range.revision,
                        pb::LeaderResponse {
                            header: None,
                            kv: kv.clone(),
                        },
                    ))?;
                    return Ok(Some((message, (session, range, kv))));
                }
            }
        })
        .boxed_local()
    }
}

/// Removes a candidate whose call ends before it has won.
struct Withdrawal<'a>(&'a Session, Option<pb::LeaderKey>);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        if let Some((leader, runtime)) = self
            .1
            .take()
            .zip(tokio::runtime::Handle::try_current().ok())
        {
            let session = self.0.clone();
            // If this fails, the key goes with its lease.
            self.0.server.tasks.spawn_on(
                async move {
                    session
                        .resign(pb::ProclaimRequest {
                            leader: Some(leader),
                            value: Bytes::new(),
                        })
                        .await
                        .ok()
                },
                &runtime,
            );
        }
    }
}
