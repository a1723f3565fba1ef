//! Compaction and defragmentation.
//!
//! A compaction only makes old revisions unreadable. `Sweep` commands then delete them, a limited amount at a time.

use tokio::time::sleep;
use trireme_proto_etcd::{self as pb, Request};

use crate::Result;
use crate::message::RpcResponse;
use crate::session::Session;

/// The revision of an empty key space, which has no history to compact.
const FIRST_REVISION: i64 = 1;

/// Handles `KV.Compact`. A physical compaction responds only after the history has been deleted.
pub async fn compact(session: &Session, request: pb::CompactionRequest) -> Result<RpcResponse> {
    let response = session.execute(Request::Compact(request)).await?;
    if request.physical {
        delete_compacted_history(session).await?;
    }
    Ok(response)
}

/// Handles `Maintenance.Defragment`: waits until compacted history no longer counts against the quota. RocksDB shrinks its
/// files by itself.
pub async fn defragment(session: &Session) -> Result<RpcResponse> {
    session.require_root()?;
    session.server.read_barrier().await?;
    delete_compacted_history(session).await?;
    Ok(RpcResponse::header_only(session.server.revision()))
}

/// Deletes all history that has been compacted so far.
pub async fn delete_compacted_history(session: &Session) -> Result<()> {
    let replica = &session.server.replica;
    let pb::State {
        compacted,
        generation,
        ..
    } = replica.etcd_state();
    while replica.etcd_state().swept < compacted && session.server.generation() == generation {
        session.execute(Request::Sweep(pb::Empty {})).await?;
    }
    Ok(())
}

/// Compacts history that is older than the retention period, like etcd's periodic auto-compaction. Returns only if no
/// retention period is configured.
pub async fn compact_periodically(session: &Session) {
    let server = &session.server;
    let Some(retention) = server.config.retention else {
        return;
    };

    loop {
        let pb::State {
            revision,
            generation,
            ..
        } = server.replica.etcd_state();
        sleep(retention).await;

        let compacted = server.replica.etcd_state().compacted;
        if revision <= compacted.max(FIRST_REVISION) || server.generation() != generation {
            continue;
        }
        let request = pb::CompactionRequest {
            revision,
            physical: false,
        };
        if let Err(error) = compact(session, request).await {
            tracing::debug!(%error, revision, "failed to compact the etcd key space");
        }
    }
}
