//! The `NetworkFeed` gRPC service; see [`trireme_network_feed`].
//!
//! Every server publishes the feed from its own replica, once a node has asked for it. A stream reads the published batches
//! when its node can receive them, so a slow node holds at most one update and delays no other node.

mod source;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use trireme_api::{Permission, unbuffered};
use trireme_network_feed::{Subscription, Update};
use trireme_proto::v1::network_feed_server::NetworkFeed;
use trireme_proto::v1::{NetworkFeedRequest, NetworkFeedResponse, NetworkUpdateEnd};
use trireme_raft::Replica;

use source::Source;

/// Size limit of the payload in one response. A response then fits a TLS record.
const MAX_RESPONSE_BYTES: usize = 15 << 10;
/// Limit of the namespaces in a request. It is far more than the pods that a node can run.
const MAX_NAMESPACES: usize = 4096;
/// Like a watch, a stream ends after a random time, so that the node is authorized again and nodes spread over all servers.
const STREAM_LIFETIME: Range<Duration> = Duration::from_secs(1800)..Duration::from_secs(3600);

pub struct NetworkFeedService {
    replica: Arc<Replica>,
    source: Mutex<Option<Arc<Source>>>,
    /// Ends the streams, which would otherwise delay a graceful shutdown.
    shutdown: CancellationToken,
}

impl NetworkFeedService {
    pub fn new(replica: Arc<Replica>, shutdown: CancellationToken) -> NetworkFeedService {
        NetworkFeedService {
            replica,
            source: Mutex::default(),
            shutdown,
        }
    }

    /// Returns the running source. Starts one for the first stream, and after a source has lost its watches.
    fn source(&self) -> Arc<Source> {
        let mut current = trireme_sync::lock(&self.source);
        let running = current.take().filter(|source| source.is_running());
        let source =
            running.unwrap_or_else(|| Source::start(self.replica.clone(), self.shutdown.clone()));
        current.insert(source).clone()
    }
}

#[tonic::async_trait]
impl NetworkFeed for NetworkFeedService {
    type WatchStream = BoxStream<'static, Result<NetworkFeedResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<NetworkFeedRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Permission::WatchNetworkFeed.require(&request).await?;
        let source = self.source();
        let node = NodeStream {
            batches: source.batches(),
            source,
            requests: request.into_inner(),
            subscription: None,
            request_id: 0,
            unsent: VecDeque::new(),
            end: None,
        };

        let responses = stream::try_unfold(Box::new(node), async |mut node| {
            let response = node.next_response().await?;
            Ok(response.map(|response| (response, node)))
        });
        let responses = responses
            .take_until(tokio::time::sleep(rand::random_range(STREAM_LIFETIME)))
            .take_until(self.shutdown.child_token().cancelled_owned());
        Ok(unbuffered(Response::new(responses.boxed())))
    }
}

/// The stream of one node.
struct NodeStream {
    source: Arc<Source>,
    batches: watch::Receiver<()>,
    requests: Streaming<NetworkFeedRequest>,
    /// `None` until the first request.
    subscription: Option<Subscription>,
    /// The latest request that has been processed.
    request_id: u64,
    /// The rest of the current update's payload.
    unsent: VecDeque<Bytes>,
    /// Set while an update is being sent.
    end: Option<NetworkUpdateEnd>,
}

impl NodeStream {
    /// Returns `None` when the node has closed its side of the stream.
    async fn next_response(&mut self) -> Result<Option<NetworkFeedResponse>, Status> {
        if self.end.is_some() {
            // The first update of a large cluster has hundreds of parts, and must not delay other clients.
            tokio::task::yield_now().await;
        }
        while self.end.is_none() {
            let update = tokio::select! {
                request = self.requests.message() => match request? {
                    Some(request) => Some(self.answer(request).await?),
                    None => return Ok(None),
                },
                published = self.source.next_batch(&mut self.batches) => {
                    published?;
                    self.poll().await?.filter(|update| !update.parts.is_empty())
                }
            };
            if let Some(Update { parts, digest }) = update {
                let request_id = self.request_id;
                self.unsent = parts.into();
                self.end = Some(NetworkUpdateEnd { digest, request_id });
            }
        }

        let payload = take_bytes(&mut self.unsent, MAX_RESPONSE_BYTES);
        let end = self.end.take_if(|_| self.unsent.is_empty());
        Ok(Some(NetworkFeedResponse { payload, end }))
    }

    async fn answer(&mut self, request: NetworkFeedRequest) -> Result<Update, Status> {
        if request.namespaces.len() > MAX_NAMESPACES {
            return Err(Status::invalid_argument(format!(
                "a request for the network feed may name at most {MAX_NAMESPACES} namespaces"
            )));
        }
        let namespaces: BTreeSet<String> = request.namespaces.into_iter().collect();
        self.request_id = request.id;

        if let Some(subscription) = &mut self.subscription {
            self.source.wait_for_policies().await?;
            subscription.set_namespaces(namespaces);
            return poll(subscription, &self.source).await;
        }

        // A node that comes from another server must not receive an older state than it has.
        self.source.wait_for_all().await?;
        let publisher = self.source.publisher().await?;
        let (subscription, update) = Subscription::start(&publisher, namespaces, request.digests);
        self.subscription = Some(subscription);
        Ok(update)
    }

    async fn poll(&mut self) -> Result<Option<Update>, Status> {
        match &mut self.subscription {
            Some(subscription) => poll(subscription, &self.source).await.map(Some),
            None => Ok(None),
        }
    }
}

async fn poll(subscription: &mut Subscription, source: &Source) -> Result<Update, Status> {
    let update = subscription.poll(&*source.publisher().await?);
    update.map_err(|lagged| Status::aborted(lagged.to_string()))
}

/// Removes at most `limit` bytes from the front of `parts`, without copying them.
fn take_bytes(parts: &mut VecDeque<Bytes>, mut limit: usize) -> Vec<Bytes> {
    let mut taken = Vec::new();
    while limit > 0
        && let Some(first) = parts.front_mut()
    {
        let part = first.split_to(first.len().min(limit));
        if first.is_empty() {
            parts.pop_front();
        }
        limit -= part.len();
        taken.push(part);
    }
    taken
}
