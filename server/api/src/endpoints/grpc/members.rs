//! `trireme.v1.Members`: streams the member list and this server's quorum status to clients.
//!
//! The member list is sent only after a linearizable read, so a stale or isolated server never reports a member list.
//! While any stream is open, one background task, the monitor, repeats the linearizable read on behalf of all streams.
//! An idle stream has no timer of its own and sends nothing.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};
use trireme_proto::v1::members_server::{Members, MembersServer};
use trireme_proto::v1::{MemberList, WatchMembersRequest};
use trireme_raft::Replica;
use trireme_sync::lock;

/// Interval between quorum checks. A check costs one Raft heartbeat round.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of a quorum check. The timeout is longer than a leader election. It is still short enough that, when a check
/// times out, a node has most of its 10 s heartbeat lease left to fail over to another server.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Service {
    replica: Arc<Replica>,
    /// Cancelled when the server shuts down, which ends open streams.
    closing: CancellationToken,
    monitor: Mutex<Weak<Monitor>>,
}

pub(super) fn server(replica: Arc<Replica>, closing: CancellationToken) -> MembersServer<Service> {
    MembersServer::new(Service {
        replica,
        closing,
        monitor: Mutex::default(),
    })
}

/// Returns the API addresses of the current Raft voters. If this replica cannot confirm that it is up to date, returns
/// an empty list with `has_quorum` set to false.
async fn check(replica: &Replica) -> MemberList {
    let read = tokio::time::timeout(CHECK_TIMEOUT, replica.read_barrier()).await;
    let status = replica.status();
    if !matches!(read, Ok(Ok(_))) || !status.voters.contains(&status.id) {
        return MemberList::default();
    }
    let voters = status.api_voters();
    MemberList {
        has_quorum: true,
        addresses: voters
            .map(|(_, member)| member.api_address.clone())
            .collect(),
    }
}

/// A background task that runs [`check`] repeatedly until the `Monitor` is dropped.
struct Monitor {
    /// The member list from the most recent quorum check, or `None` until the first check has finished.
    latest: watch::Receiver<Option<MemberList>>,
    _task: AbortOnDropHandle<()>,
}

impl Monitor {
    fn start(replica: Arc<Replica>) -> Monitor {
        let (sender, latest) = watch::channel(None);
        let task = tokio::spawn(async move {
            loop {
                let list = Some(check(&replica).await);
                if *sender.borrow() != list {
                    sender.send_replace(list);
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        });
        Monitor {
            latest,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

struct Subscription {
    replica: Arc<Replica>,
    latest: watch::Receiver<Option<MemberList>>,
    sent: Option<MemberList>,
    _monitor: Arc<Monitor>,
}

impl Subscription {
    /// Returns the next member list that differs from the list that this stream sent last.
    async fn next(&mut self) -> Option<MemberList> {
        loop {
            if self.sent.is_some() {
                let is_unchanged = *self.latest.borrow_and_update() == self.sent;
                if is_unchanged {
                    self.latest.changed().await.ok()?;
                } else {
                    // The member list from the background quorum monitor differs from the list that this stream sent
                    // last. Either list may be the older one. The monitor may never publish the list that the stream
                    // sent, so limit the wait for the monitor's next update.
                    let _ = tokio::time::timeout(CHECK_INTERVAL, self.latest.changed()).await;
                }
            }
            let has_quorum = self.latest.borrow().as_ref().map(|list| list.has_quorum);
            let list = match has_quorum {
                Some(false) => MemberList::default(),
                // Run a new quorum check instead of reusing the member list from the background monitor. That list may
                // be older than one that the client has already received from another server. Concurrent checks share
                // one linearizable read.
                _ => check(&self.replica).await,
            };
            if self.sent.as_ref() != Some(&list) {
                self.sent = Some(list.clone());
                return Some(list);
            }
        }
    }
}

impl Service {
    fn subscribe(&self) -> Subscription {
        let replica = self.replica.clone();
        let mut shared = lock(&self.monitor);
        let running = shared.upgrade();
        let monitor = running.unwrap_or_else(|| Arc::new(Monitor::start(replica.clone())));
        *shared = Arc::downgrade(&monitor);
        Subscription {
            replica,
            latest: monitor.latest.clone(),
            sent: None,
            _monitor: monitor,
        }
    }
}

#[tonic::async_trait]
impl Members for Service {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<MemberList, Status>> + Send>>;

    async fn watch(
        &self,
        _: Request<WatchMembersRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let start = (self.subscribe(), self.closing.clone());
        let lists = futures_util::stream::unfold(start, |(mut subscription, closing)| async move {
            let list = closing.run_until_cancelled(subscription.next()).await??;
            Some((Ok(list), (subscription, closing)))
        });
        Ok(Response::new(Box::pin(lists)))
    }
}
