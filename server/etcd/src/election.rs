//! The Lock and Election services.
//!
//! Each candidate puts the key `NAME/LEASE`, and the key with the lowest create revision wins. etcd's client libraries
//! (`clientv3/concurrency`) use the same keys, so both kinds of clients exclude each other. A lock is an election whose
//! candidates have no value.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use trireme_proto_etcd::compare::Operand;
use trireme_proto_etcd::{self as pb, Operation, Request, SortOrder};
use trireme_state::Revision;
use trireme_state::etcd::{self, Code, Error};

use crate::message::{MessageStream, RpcResponse};
use crate::server::Server;
use crate::session::Session;
use crate::{Result, lease};

/// The TTL of the lease that is granted to a candidate without one, as in etcd.
const DEFAULT_LEASE_TTL_S: i64 = 60;
/// The create revision that a comparison sees for a key that does not exist.
const NOT_CREATED: i64 = 0;

/// Handles `Lock.Lock`: waits until the client holds the lock.
pub async fn lock(session: &Session, request: pb::CampaignRequest) -> Result<RpcResponse> {
    let elected = run_for_leader(session, request).await?;
    let response = pb::LockResponse {
        header: None,
        key: elected.leader.key,
    };
    Ok(RpcResponse::new(elected.revision, response))
}

/// Handles `Lock.Unlock`.
pub async fn unlock(session: &Session, request: pb::UnlockRequest) -> Result<RpcResponse> {
    let delete = Request::DeleteRange(delete_request(request.key));
    let deleted = session.execute(delete).await?;
    Ok(RpcResponse::header_only(deleted.revision))
}

/// Handles `Election.Campaign`: waits until the client is the leader.
pub async fn campaign(session: &Session, request: pb::CampaignRequest) -> Result<RpcResponse> {
    let elected = run_for_leader(session, request).await?;
    let response = pb::CampaignResponse {
        header: None,
        leader: Some(elected.leader),
    };
    Ok(RpcResponse::new(elected.revision, response))
}

/// Handles `Election.Proclaim`: replaces the leader's value without another election.
pub async fn proclaim(session: &Session, request: pb::ProclaimRequest) -> Result<RpcResponse> {
    let leader = required_leader(request.leader)?;
    let outcome = put_value(session, &leader, request.value).await?;
    if !outcome.succeeded {
        return Err(election_error("election: not leader"));
    }
    Ok(RpcResponse::header_only(outcome.revision))
}

/// Handles `Election.Resign`. It also succeeds if the client is no longer a candidate.
pub async fn resign(session: &Session, request: pb::ProclaimRequest) -> Result<RpcResponse> {
    let leader = required_leader(request.leader)?;
    let outcome = remove_candidate(session, &leader).await?;
    Ok(RpcResponse::header_only(outcome.revision))
}

/// Handles `Election.Leader`: returns the key and the value of the current leader.
pub async fn leader(session: &Session, request: pb::CampaignRequest) -> Result<RpcResponse> {
    let oldest = read_first(session, oldest_candidate(&request.name)).await?;
    match oldest.kv {
        Some(kv) => Ok(leader_response(oldest.revision, kv)),
        None => Err(election_error("election: no leader")),
    }
}

/// Handles `Election.Observe`: streams each leader and each value that it proclaims.
pub fn observe(session: Session, request: pb::CampaignRequest) -> MessageStream {
    let observer = Observer {
        session,
        leader_query: oldest_candidate(&request.name),
        examined_revision: None,
        reported_leader: None,
    };
    let responses = stream::try_unfold(observer, |mut observer| async move {
        let response = observer.next_response().await?;
        Ok(Some((response, observer)))
    });
    responses.boxed_local()
}

/// A candidate that has won its election.
struct Elected {
    leader: pb::LeaderKey,
    /// The store revision at which the candidate was found to be the leader.
    revision: i64,
}

/// Becomes a candidate, and waits until all older candidates have left.
async fn run_for_leader(session: &Session, request: pb::CampaignRequest) -> Result<Elected> {
    let lease_id = match request.lease {
        lease::NO_LEASE => grant_default_lease(session).await?,
        lease_id => lease_id,
    };
    let mut candidate = pb::LeaderKey {
        key: candidate_key(&request.name, lease_id),
        name: request.name,
        lease: lease_id,
        rev: NOT_CREATED,
    };

    // The key already exists if an earlier call with the same lease created it.
    let is_new = create_candidate(session, &candidate, request.value.clone()).await?;
    let stored = read_key(session, &candidate.key).await?;
    let stored = stored.kv.ok_or_else(session_expired)?;
    candidate.rev = stored.create_revision;
    if !is_new && stored.value != request.value {
        put_value(session, &candidate, request.value).await?;
    }

    let withdrawal = Withdrawal {
        session,
        candidate: is_new.then(|| candidate.clone()),
    };
    wait_for_older_candidates(session, &candidate).await?;
    let current = read_key(session, &candidate.key).await?;
    withdrawal.cancel();

    // The candidate's own lease may have expired during the wait.
    match current.kv {
        Some(kv) if kv.create_revision == candidate.rev => Ok(Elected {
            leader: candidate,
            revision: current.revision,
        }),
        _ => Err(session_expired()),
    }
}

/// Grants a lease with the default TTL, and returns its ID.
async fn grant_default_lease(session: &Session) -> Result<i64> {
    let id = lease::random_id();
    let grant = pb::LeaseGrantRequest {
        id,
        ttl: DEFAULT_LEASE_TTL_S,
    };
    session.execute(Request::LeaseGrant(grant)).await?;
    Ok(id)
}

/// Returns the key `NAME/LEASE`. The lease ID is in signed hexadecimal, as Go formats it.
fn candidate_key(election: &[u8], lease_id: i64) -> Bytes {
    let sign = if lease_id < 0 { "-" } else { "" };
    let suffix = format!("/{sign}{:x}", lease_id.unsigned_abs());
    [election, suffix.as_bytes()].concat().into()
}

/// Creates the key of a candidate whose revision is [`NOT_CREATED`]. Returns false if the key already exists.
async fn create_candidate(
    session: &Session,
    candidate: &pb::LeaderKey,
    value: Bytes,
) -> Result<bool> {
    match put_value(session, candidate, value).await {
        Ok(outcome) => Ok(outcome.succeeded),
        // etcd reports a missing lease without its usual code here.
        Err(error) if error == Error::LEASE_NOT_FOUND => Err(election_error(&error.message)),
        Err(error) => Err(error),
    }
}

/// Waits until no candidate is older than `candidate`. Each candidate watches only its predecessor, so a release wakes one.
async fn wait_for_older_candidates(session: &Session, candidate: &pb::LeaderKey) -> Result<()> {
    let predecessor_query = pb::RangeRequest {
        max_create_revision: candidate.rev - 1,
        ..first_candidate(&candidate.name, SortOrder::Descend)
    };
    loop {
        let predecessor = read_first(session, predecessor_query.clone()).await?;
        let Some(kv) = predecessor.kv else {
            return Ok(());
        };
        wait_for_change(&session.server, &kv.key, &[], predecessor.revision).await;
    }
}

/// A guard that removes a candidate whose call fails or is cancelled before it has won.
struct Withdrawal<'a> {
    session: &'a Session,
    /// `None` if there is nothing to remove: the guard was cancelled, or another call created the key.
    candidate: Option<pb::LeaderKey>,
}

impl Withdrawal<'_> {
    /// Keeps the candidate's key.
    fn cancel(mut self) {
        self.candidate = None;
    }
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        let Some(candidate) = self.candidate.take() else {
            return;
        };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        let session = self.session.clone();
        let removal = async move {
            // If this fails, the key is deleted when its lease expires.
            remove_candidate(&session, &candidate).await.ok();
        };
        self.session.server.tasks.spawn_on(removal, &runtime);
    }
}

/// The state of an `Observe` call, which examines each revision that changes the election.
struct Observer {
    session: Session,
    leader_query: pb::RangeRequest,
    /// The last revision that was examined. `None` makes the observer start at the current revision.
    examined_revision: Option<i64>,
    reported_leader: Option<pb::KeyValue>,
}

impl Observer {
    /// Waits until the leader or its value changes, and returns the framed response.
    async fn next_response(&mut self) -> Result<Bytes> {
        loop {
            let changed_at = self.wait_for_next_revision().await;
            let mut query = self.leader_query.clone();
            if let Some(revision) = changed_at {
                query.revision = revision;
            }

            let oldest = match read_first(&self.session, query).await {
                Err(error) if error == Error::COMPACTED => {
                    self.examined_revision = None;
                    continue;
                }
                result => result?,
            };
            let revision = changed_at.unwrap_or(oldest.revision);
            self.examined_revision = Some(revision);

            if let Some(leader) = oldest.kv
                && self.reported_leader.as_ref() != Some(&leader)
            {
                self.reported_leader = Some(leader.clone());
                return self.session.server.frame(leader_response(revision, leader));
            }
        }
    }

    /// Returns the next revision that changes a candidate, or `None` if the observer must read the current revision.
    async fn wait_for_next_revision(&self) -> Option<i64> {
        let after = self.examined_revision?;
        let query = &self.leader_query;
        wait_for_change(&self.session.server, &query.key, &query.range_end, after).await
    }
}

/// Waits for the first change to a range after revision `after`, and returns the revision of that change. Returns `None` if
/// the history is unavailable, usually because it has been compacted.
async fn wait_for_change(server: &Server, key: &[u8], range_end: &[u8], after: i64) -> Option<i64> {
    let range = etcd::bounds(key, range_end);
    let mut watch = server.replica.watch_etcd(range, after as Revision).ok()?;
    loop {
        let (batches, has_more) = watch.take_until(Revision::MAX).ok()?;
        match batches.first() {
            Some(batch) => return Some(batch.revision as i64),
            None if has_more => tokio::task::yield_now().await,
            None => watch.changed().await,
        }
    }
}

/// The result of a read that selects at most one key.
struct FirstKey {
    kv: Option<pb::KeyValue>,
    /// The current store revision, even if the read was for an earlier one.
    revision: i64,
}

async fn read_first(session: &Session, query: pb::RangeRequest) -> Result<FirstKey> {
    let response = session.execute(Request::Range(query)).await?;
    Ok(FirstKey {
        kv: response.decode::<pb::RangeResponse>()?.kvs.pop(),
        revision: response.revision,
    })
}

async fn read_key(session: &Session, key: &Bytes) -> Result<FirstKey> {
    let query = pb::RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    read_first(session, query).await
}

/// Returns the query for the leader of an election.
fn oldest_candidate(election: &[u8]) -> pb::RangeRequest {
    first_candidate(election, SortOrder::Ascend)
}

/// Returns the query for the first candidate of an election, in the given order of create revisions.
fn first_candidate(election: &[u8], order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [election, b"/"].concat().into(),
        // `0` is the byte after `/`, so the range has all keys with the prefix.
        range_end: [election, b"0"].concat().into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: pb::SortTarget::Create.into(),
        ..Default::default()
    }
}

/// The result of [`execute_as_candidate`].
struct TxnOutcome {
    /// True if the operation ran.
    succeeded: bool,
    revision: i64,
}

/// Runs an operation only if the create revision of the candidate's key is `candidate.rev`.
async fn execute_as_candidate(
    session: &Session,
    candidate: &pb::LeaderKey,
    operation: Operation,
) -> Result<TxnOutcome> {
    let is_same_candidate = pb::Compare::equals(
        candidate.key.clone(),
        Operand::CreateRevision(candidate.rev),
    );
    let txn = pb::TxnRequest {
        compare: vec![is_same_candidate],
        success: vec![operation.into()],
        failure: Vec::new(),
    };

    let response = session.execute(Request::Txn(txn)).await?;
    Ok(TxnOutcome {
        succeeded: response.decode::<pb::TxnResponse>()?.succeeded,
        revision: response.revision,
    })
}

async fn put_value(
    session: &Session,
    candidate: &pb::LeaderKey,
    value: Bytes,
) -> Result<TxnOutcome> {
    let put = Operation::RequestPut(pb::PutRequest {
        key: candidate.key.clone(),
        value,
        lease: candidate.lease,
        ..Default::default()
    });
    execute_as_candidate(session, candidate, put).await
}

async fn remove_candidate(session: &Session, candidate: &pb::LeaderKey) -> Result<TxnOutcome> {
    let delete = Operation::RequestDeleteRange(delete_request(candidate.key.clone()));
    execute_as_candidate(session, candidate, delete).await
}

fn delete_request(key: Bytes) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key,
        ..Default::default()
    }
}

fn leader_response(revision: i64, leader: pb::KeyValue) -> RpcResponse {
    let response = pb::LeaderResponse {
        header: None,
        kv: Some(leader),
    };
    RpcResponse::new(revision, response)
}

fn required_leader(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey> {
    leader.ok_or_else(|| election_error("\"leader\" field must be provided"))
}

fn session_expired() -> Error {
    election_error("mutex: session is expired")
}

/// Returns an error with the code `Unknown`, which etcd uses for the errors of these two services.
fn election_error(message: &str) -> Error {
    Error::new(Code::UNKNOWN, message)
}
