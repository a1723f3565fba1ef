//! The Lease service and the expiry of leases.
//!
//! Renewals go through the log. Each server counts a lease's TTL from the moment at which it applied the last renewal, which
//! is never before the client sent it. An expiry names that renewal, and has no effect if a later one precedes it in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::{Instant, sleep};
use trireme_proto_etcd::{self as pb, Request};
use trireme_state::etcd::Error;

use crate::server::{Answer, Session};
use crate::{Messages, Result, Server, grpc, locked};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Followers expire leases this much later, in case the leader does not serve the etcd API.
const FOLLOWER_DELAY: Duration = Duration::from_secs(1);
const MAX_EXPIRIES_PER_COMMAND: usize = 256;
/// The renewals of one stream that may be in the log at once.
const MAX_PIPELINED_RENEWALS: usize = 128;

#[derive(Default)]
pub struct Deadlines {
    by_id: BTreeMap<i64, (Instant, pb::Lease)>,
    by_time: BTreeSet<(Instant, i64)>,
    /// The Raft term in which the deadlines were last reset.
    term: u64,
}

pub fn new_id() -> i64 {
    rand::random_range(1..=i64::MAX)
}

impl Deadlines {
    fn set(&mut self, lease: pb::Lease) {
        if let Some((old, _)) = self.by_id.remove(&lease.id) {
            self.by_time.remove(&(old, lease.id));
        }
        if lease.ttl > 0 {
            let deadline = Instant::now()
                + Duration::from_secs(if lease.revoking { 0 } else { lease.ttl as u64 });
            self.by_id.insert(lease.id, (deadline, lease));
            self.by_time.insert((deadline, lease.id));
        }
    }

    /// Replaces all leases. Those that were not renewed keep their deadlines.
    fn replace(&mut self, leases: Vec<pb::Lease>) {
        let epochs: BTreeSet<_> = leases.iter().map(|it| it.epoch).collect();
        self.by_id.retain(|_, it| epochs.contains(&it.1.epoch));
        self.by_time.retain(|it| self.by_id.contains_key(&it.1));
        for lease in leases {
            if !self.by_id.contains_key(&lease.id) {
                self.set(lease);
            }
        }
    }
}

impl Server {
    /// Brings the watches and the deadlines up to date with the applied state.
    pub(crate) fn dispatch(&self) {
        let mut deadlines = locked(&self.deadlines);
        match self.replica.dispatch_etcd() {
            Some(changed) => changed.into_iter().for_each(|it| deadlines.set(it)),
            None => match self.read(|store| store.all_leases()) {
                Ok(all) => deadlines.replace(all),
                Err(error) => tracing::error!(%error, "failed to read the etcd leases"),
            },
        }
    }

    fn expired_leases(&self) -> Vec<pb::Lease> {
        let (leadership, mut deadlines) = (*self.leadership.borrow(), locked(&self.deadlines));
        if !self.has_leader() {
            deadlines.term = 0;
            return Vec::new();
        }
        // As in etcd, a new leader starts every TTL again, because clients could not renew during the election.
        if std::mem::replace(&mut deadlines.term, leadership.term) != leadership.term {
            let all = std::mem::take(&mut deadlines.by_id)
                .into_values()
                .map(|it| it.1)
                .collect();
            deadlines.replace(all);
        }
        let now = Instant::now();
        let delay = if leadership.is_leader {
            Duration::ZERO
        } else {
            FOLLOWER_DELAY
        };
        let due = deadlines
            .by_time
            .iter()
            .take_while(|it| it.0 + delay <= now)
            .take(MAX_EXPIRIES_PER_COMMAND);
        due.filter_map(|it| Some(deadlines.by_id.get(&it.1)?.1))
            .collect()
    }
}

impl Session {
    pub async fn expire_leases(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            // The barrier reveals an election that this server has not noticed yet.
            while !self.server.expired_leases().is_empty() && self.server.barrier().await.is_ok() {
                self.server.dispatch();
                let leases = self.server.expired_leases();
                if leases.is_empty()
                    || self
                        .execute(Request::LeaseExpire(pb::Leases { leases }))
                        .await
                        .is_err()
                {
                    break;
                }
            }
        }
    }

    pub async fn revoke(&self, lease: pb::LeaseId) -> Result<Answer> {
        let mut answer = self.execute(Request::LeaseRevoke(lease)).await?;
        // The expiry deletes the rest of a lease that has too many keys for one command.
        while self
            .server
            .read(|store| store.lease(lease.id))?
            .is_some_and(|it| it.revoking)
        {
            sleep(CHECK_INTERVAL).await;
            self.server.barrier().await?;
            answer.revision = self.server.revision();
        }
        Ok(answer)
    }

    pub async fn time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<Answer> {
        let answer = self.execute(Request::LeaseGet(request)).await?;
        let mut response: pb::LeaseTimeToLiveResponse = answer.decode()?;
        self.server.dispatch();
        let deadline = locked(&self.server.deadlines)
            .by_id
            .get(&request.id)
            .map(|it| it.0);
        response.ttl = response
            .ttl
            .min(deadline.map_or(0, |it| (it - Instant::now()).as_secs() as i64));
        Ok(Answer::new(answer.revision, response))
    }

    pub fn keep_alive(self, requests: Messages) -> Messages {
        let renewals = requests.map(move |request| {
            let session = self.clone();
            // A client that stops reading also stops this stream, which must not keep the permits of its renewals.
            let renewal = self.server.tasks.spawn(async move {
                let answer = session
                    .execute(Request::LeaseRenew(grpc::decode(request?)?))
                    .await?;
                session.server.frame(answer)
            });
            async { renewal.await.unwrap_or(Err(Error::STOPPED)) }
        });
        renewals.buffered(MAX_PIPELINED_RENEWALS).boxed_local()
    }
}
