//! The Lease service and lease expiry.
//!
//! Renewals go through the log. Each server counts a lease's TTL from the moment at which it applied the last renewal, which
//! is never before the client sent it. An expiry names that renewal, and has no effect if a later one precedes it in the log.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use tokio::time::{Instant, sleep};
use trireme_proto_etcd::{self as pb, Request};
use trireme_state::etcd::Error;
use trireme_sync::lock;

use crate::Result;
use crate::message::{MessageStream, RpcResponse, decode};
use crate::server::Server;
use crate::session::Session;

/// The lease ID with which a request specifies no lease, or leaves the choice of the ID to the server.
pub const NO_LEASE: i64 = 0;
/// The interval between checks for expired leases.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Followers expire leases this much later, in case the leader does not serve the etcd API.
const FOLLOWER_EXPIRY_DELAY: Duration = Duration::from_secs(1);
const MAX_EXPIRIES_PER_COMMAND: usize = 256;
/// The number of renewals of one stream that may be in the log at once.
const MAX_PIPELINED_RENEWALS: usize = 128;

/// Returns a random lease ID. It is chosen before the command is proposed, because applying must be deterministic.
pub fn random_id() -> i64 {
    rand::random_range(1..=i64::MAX)
}

/// Returns the request for `Lease.LeaseGrant`, with a random ID if the client did not specify one.
pub fn grant_request(mut grant: pb::LeaseGrantRequest) -> Request {
    if grant.id == NO_LEASE {
        grant.id = random_id();
    }
    Request::LeaseGrant(grant)
}

/// Handles `Lease.LeaseRevoke`. Responds when all keys of the lease have been deleted.
pub async fn revoke(session: &Session, request: pb::LeaseId) -> Result<RpcResponse> {
    let server = &session.server;
    let mut response = session.execute(Request::LeaseRevoke(request)).await?;

    // If the lease has too many keys for one command, its expiry deletes the rest.
    while is_being_revoked(server, request.id)? {
        sleep(EXPIRY_CHECK_INTERVAL).await;
        server.read_barrier().await?;
        response.revision = server.revision();
    }
    Ok(response)
}

fn is_being_revoked(server: &Server, lease_id: i64) -> Result<bool> {
    let lease = server.read(|store| store.lease(lease_id))?;
    Ok(lease.is_some_and(|lease| lease.revoking))
}

/// Handles `Lease.LeaseTimeToLive`. The store has only the granted TTL; the remaining time comes from the local deadline.
pub async fn time_to_live(
    session: &Session,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<RpcResponse> {
    let server = &session.server;
    let stored = session.execute(Request::LeaseGet(request)).await?;
    let mut response: pb::LeaseTimeToLiveResponse = stored.decode()?;

    server.dispatch_changes();
    let deadline = lock(&server.lease_deadlines).get(request.id);
    let remaining = deadline.map_or(Duration::ZERO, |deadline| deadline - Instant::now());
    response.ttl = response.ttl.min(remaining.as_secs() as i64);
    Ok(RpcResponse::new(stored.revision, response))
}

/// Handles `Lease.LeaseKeepAlive`: renews a lease for each request, and responds in the order of the requests.
pub fn keep_alive(session: Session, requests: MessageStream) -> MessageStream {
    let renewals = requests.map(move |request| {
        // A client that stops reading also stops this stream. In a task of its own, the renewal still releases its slot.
        let renewal = session.server.tasks.spawn(renew(session.clone(), request));
        async { renewal.await.unwrap_or(Err(Error::STOPPED)) }
    });
    renewals.buffered(MAX_PIPELINED_RENEWALS).boxed_local()
}

async fn renew(session: Session, request: Result<Bytes>) -> Result<Bytes> {
    let lease = decode(request?)?;
    let response = session.execute(Request::LeaseRenew(lease)).await?;
    session.server.frame(response)
}

/// Proposes the expiry of each lease whose deadline passes. Failures are retried at the next check. Never returns.
pub async fn expire_periodically(session: &Session) {
    loop {
        sleep(EXPIRY_CHECK_INTERVAL).await;
        expire_due_leases(session).await.ok();
    }
}

async fn expire_due_leases(session: &Session) -> Result<()> {
    let server = &session.server;
    while !due_leases(server).is_empty() {
        // The barrier reveals an election or a renewal that this server has not noticed yet.
        server.read_barrier().await?;
        server.dispatch_changes();

        let leases = due_leases(server);
        if leases.is_empty() {
            break;
        }
        session
            .execute(Request::LeaseExpire(pb::Leases { leases }))
            .await?;
    }
    Ok(())
}

/// Returns the leases for the next expiry command. No lease expires while the cluster has no leader.
fn due_leases(server: &Server) -> Vec<pb::Lease> {
    let leadership = *server.leadership.borrow();
    let mut deadlines = lock(&server.lease_deadlines);
    if !server.has_leader() {
        deadlines.observe_no_leader();
        return Vec::new();
    }
    deadlines.observe_leader(leadership.term);

    let delay = if leadership.is_leader {
        Duration::ZERO
    } else {
        FOLLOWER_EXPIRY_DELAY
    };
    deadlines
        .expired(delay)
        .take(MAX_EXPIRIES_PER_COMMAND)
        .collect()
}
