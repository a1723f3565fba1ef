//! The Maintenance and Cluster services, health, and compaction.

use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep};
use trireme_proto_etcd::{self as pb, Request};
use trireme_state::etcd::{CLUSTER_VERSION, Error};

use crate::server::{Answer, Session};
use crate::{Result, Server, locked};

/// The etcd release whose behaviour the tests compare against. Clients enable features by this version.
pub const VERSION: &str = "3.5.30";
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A change of the leader also restarts the cluster's controllers, so a server gives up its leadership at most this often.
const MIN_MOVE_INTERVAL: Duration = Duration::from_secs(10);

impl Server {
    pub(crate) fn status(&self) -> Answer {
        let raft = self.replica.status();
        let state = self.replica.etcd_state();
        let alarms = state.alarms.iter().map(|it| {
            format!(
                "memberID:{} alarm:{} ",
                it.member_id,
                it.alarm().as_str_name()
            )
        });
        let status = pb::StatusResponse {
            header: None,
            version: VERSION.into(),
            db_size: state.bytes as i64,
            db_size_in_use: state.bytes as i64,
            leader: raft.leader.unwrap_or(0),
            raft_index: raft.applied_index,
            raft_applied_index: raft.applied_index,
            raft_term: raft.term,
            is_learner: raft.learners.contains(&raft.id),
            errors: raft
                .leader
                .is_none()
                .then(|| Error::NO_LEADER.to_string())
                .into_iter()
                .chain(alarms)
                .collect(),
        };
        Answer::new(state.revision, status)
    }

    pub(crate) async fn health_problem(&self, query: &str) -> Option<String> {
        let has = |name, value| {
            query
                .split('&')
                .any(|it| it.split_once('=') == Some((name, value)))
        };
        if let Some(alarm) = self
            .replica
            .etcd_state()
            .alarms
            .iter()
            .map(|it| it.alarm().as_str_name())
            .find(|it| !has("exclude", it))
        {
            return Some(format!("ALARM {alarm}"));
        }
        if !has("serializable", "true") && self.barrier().await.is_err() {
            return Some("RAFT NO LEADER".into());
        }
        Some(self.check_finalized().await.err()?.to_string())
    }
}

impl Session {
    pub async fn members(&self, request: pb::MemberListRequest) -> Result<Answer> {
        if request.linearizable {
            self.server.barrier().await?;
        }
        let raft = self.server.replica.status();
        let members = raft.members.into_iter().map(|(id, member)| {
            let url = if id == raft.id {
                Some(self.server.config.client_url.clone())
            } else {
                self.server.read(|store| store.client_url(id))?
            };
            Ok(pb::Member {
                id,
                name: member.name,
                peer_ur_ls: vec![format!("https://{}", member.peer_address)],
                client_ur_ls: Vec::from_iter(url),
                is_learner: raft.learners.contains(&id),
            })
        });
        Ok(Answer::new(
            0,
            pb::MemberListResponse {
                header: None,
                members: members.collect::<Result<_>>()?,
            },
        ))
    }

    /// Hashes the keys that exist at a revision.
    pub async fn hash(&self, request: pb::HashRequest) -> Result<Answer> {
        self.require_root()?;
        let server = self.server.clone();
        self.server
            .limits
            .run_blocking(move || {
                server.read(|store| {
                    store.check_revision(request.revision)?;
                    let hash = store
                        .scan(&[], &[0], request.revision)
                        .try_fold(0, |hash, kv| {
                            kv.map(|kv| crc32c::crc32c_append(hash, &kv.encode_to_vec()))
                        })?;
                    let compact_revision = if store.state.compacted == 0 {
                        -1
                    } else {
                        store.state.compacted
                    };
                    Ok(Answer::new(
                        store.state.revision,
                        pb::HashResponse {
                            header: None,
                            hash,
                            compact_revision,
                        },
                    ))
                })
            })
            .await
    }

    pub async fn move_leader(&self, request: pb::MoveLeaderRequest) -> Result<Answer> {
        self.require_root()?;
        let raft = self.server.replica.status();
        if raft.leader != Some(raft.id) {
            return Err(Error::NOT_LEADER);
        }
        if !raft.voters.contains(&request.target_id)
            || raft.unresponsive.contains(&request.target_id)
        {
            return Err(Error::BAD_TRANSFEREE);
        }
        if request.target_id != raft.id {
            match &mut *locked(&self.server.leader_moved_at) {
                Some(last) if last.elapsed() < MIN_MOVE_INTERVAL => {
                    return Err(Error::TOO_MANY_REQUESTS);
                }
                last => *last = Some(Instant::now()),
            }
            self.server
                .replica
                .transfer_leader(request.target_id)
                .await
                .or(Err(Error::TIMEOUT))?;
        }
        Ok(Answer::new(self.server.revision(), ()))
    }

    pub async fn compact(&self, request: pb::CompactionRequest) -> Result<Answer> {
        let answer = self.execute(Request::Compact(request)).await?;
        if request.physical {
            self.sweep().await?;
        }
        Ok(answer)
    }

    /// Waits until compacted history no longer counts against the quota. RocksDB shrinks its files by itself.
    pub async fn defragment(&self) -> Result<Answer> {
        self.require_root()?;
        self.server.barrier().await?;
        self.sweep().await?;
        Ok(Answer::new(self.server.revision(), ()))
    }

    async fn sweep(&self) -> Result<()> {
        let compacted = self.server.replica.etcd_state().compacted;
        while self.server.replica.etcd_state().swept < compacted {
            self.execute(Request::Sweep(pb::Empty {})).await?;
        }
        Ok(())
    }

    /// Publishes this server's client URL, and deletes compacted history. Errors are retried at the next check.
    pub async fn maintain(&self) {
        let server = &self.server;
        let mut is_advertised = false;
        loop {
            if server.replica.cluster_version() >= CLUSTER_VERSION && server.has_leader() {
                is_advertised = is_advertised
                    || self
                        .execute(Request::Advertise(server.config.client_url.clone()))
                        .await
                        .is_ok();
                self.sweep().await.ok();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub async fn compact_periodically(&self) {
        let Some(retention) = self.server.config.retention else {
            return;
        };
        loop {
            let revision = self.server.revision();
            sleep(retention).await;
            if revision > self.server.replica.etcd_state().compacted.max(1)
                && let Err(error) = self
                    .compact(pb::CompactionRequest {
                        revision,
                        physical: false,
                    })
                    .await
            {
                tracing::debug!(%error, revision, "failed to compact the etcd key space");
            }
        }
    }
}
