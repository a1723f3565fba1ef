//! The Cluster service, and the status, hash and leader transfer methods of the Maintenance service.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use trireme_proto_etcd as pb;
use trireme_state::etcd::{Error, Store};
use trireme_sync::lock;

use crate::Result;
use crate::message::RpcResponse;
use crate::server::Server;
use crate::session::Session;

/// The etcd release whose behaviour the tests compare against. Clients enable features by this version.
pub const ETCD_VERSION: &str = "3.5.30";
/// The cluster version that this etcd release reports.
pub const ETCD_CLUSTER_VERSION: &str = "3.5.0";
/// A leader change also restarts the cluster's controllers, so a server transfers its leadership at most this often.
const MIN_LEADER_TRANSFER_INTERVAL: Duration = Duration::from_secs(10);
/// The compact revision that etcd reports for a key space that has never been compacted.
const NEVER_COMPACTED: i64 = -1;

/// Handles `Maintenance.Status`.
pub fn status(server: &Server) -> RpcResponse {
    let raft = server.replica.status();
    let state = server.replica.etcd_state();

    let mut errors = Vec::new();
    if raft.leader.is_none() {
        errors.push(Error::NO_LEADER.to_string());
    }
    if state.is_importing() {
        errors.push(Error::IMPORTING.to_string());
    }
    for member in &state.alarms {
        let alarm = member.alarm().as_str_name();
        errors.push(format!("memberID:{} alarm:{alarm} ", member.member_id));
    }

    let status = pb::StatusResponse {
        header: None,
        version: ETCD_VERSION.into(),
        db_size: state.bytes as i64,
        db_size_in_use: state.bytes as i64,
        leader: raft.leader.unwrap_or(0),
        raft_index: raft.applied_index,
        raft_applied_index: raft.applied_index,
        raft_term: raft.term,
        is_learner: raft.learners.contains(&raft.id),
        errors,
    };
    RpcResponse::new(state.revision, status)
}

/// Handles `Cluster.MemberList`. A member that has not advertised its client URL is listed without one.
pub async fn list_members(server: &Server, request: pb::MemberListRequest) -> Result<RpcResponse> {
    if request.linearizable {
        server.read_barrier().await?;
    }

    let raft = server.replica.status();
    let mut members = Vec::new();
    for (id, member) in raft.members {
        let client_url = if id == raft.id {
            Some(server.config.client_url.clone())
        } else {
            server.read(|store| store.client_url(id))?
        };
        members.push(pb::Member {
            id,
            name: member.name,
            peer_ur_ls: vec![format!("https://{}", member.peer_address)],
            client_ur_ls: Vec::from_iter(client_url),
            is_learner: raft.learners.contains(&id),
        });
    }

    let response = pb::MemberListResponse {
        header: None,
        members,
    };
    // As in etcd, the header of a member list has no revision.
    Ok(RpcResponse::new(0, response))
}

/// Handles `Maintenance.Hash` and `Maintenance.HashKV`: hashes the keys that exist at a revision.
pub async fn hash(session: &Session, request: pb::HashRequest) -> Result<RpcResponse> {
    session.require_root()?;
    let server = session.server.clone();
    let read_hash = move || server.read(|store| hash_keys(store, request.revision));
    session.server.limits.run_blocking(read_hash).await
}

fn hash_keys(store: &Store, revision: i64) -> Result<RpcResponse> {
    store.check_revision(revision)?;

    let mut hash = 0;
    // The range from the empty key to a zero byte contains all keys.
    for kv in store.scan(&[], &[0], revision) {
        hash = crc32c::crc32c_append(hash, &kv?.encode_to_vec());
    }

    let response = pb::HashResponse {
        header: None,
        hash,
        compact_revision: match store.state.compacted {
            0 => NEVER_COMPACTED,
            compacted => compacted,
        },
    };
    Ok(RpcResponse::new(store.state.revision, response))
}

/// Handles `Maintenance.MoveLeader`, which the client must send to the current leader.
pub async fn move_leader(session: &Session, request: pb::MoveLeaderRequest) -> Result<RpcResponse> {
    session.require_root()?;
    let server = &session.server;
    let target = request.target_id;

    let raft = server.replica.status();
    if raft.leader != Some(raft.id) {
        return Err(Error::NOT_LEADER);
    }
    if !raft.voters.contains(&target) || raft.unresponsive.contains(&target) {
        return Err(Error::BAD_TRANSFEREE);
    }

    if target != raft.id {
        admit_leader_transfer(server)?;
        let transfer = server.replica.transfer_leader(target);
        transfer.await.map_err(|_| Error::TIMEOUT)?;
    }
    Ok(RpcResponse::header_only(server.revision()))
}

/// Records the start of a leader transfer, or returns an error if the previous one was too recent.
fn admit_leader_transfer(server: &Server) -> Result<()> {
    let mut last_transfer = lock(&server.last_leader_transfer);
    if last_transfer.is_some_and(|started| started.elapsed() < MIN_LEADER_TRANSFER_INTERVAL) {
        return Err(Error::TOO_MANY_REQUESTS);
    }
    *last_transfer = Some(Instant::now());
    Ok(())
}
