//! The node's end of the [network feed](trireme_network_feed), which delivers Nodes, Services, EndpointSlices,
//! NetworkPolicies and their peers.
//!
//! One task keeps a view of the feed, and publishes snapshots of it. It uses only a client, channels and tokio's clock, so
//! the simulator and the scale benchmark can run it too.

mod cache;
mod fallback;
pub(crate) mod local;

use crate::network::services::Services;
use cache::Cache;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use trireme_backoff::Backoff;
use trireme_client::Client;
use trireme_client::v1::NetworkFeedRequest;
use trireme_network_feed::{ApplyError, Nodes, Policies};

/// Backoff between attempts to open the feed, as in an informer. It resets after a stream has delivered an update.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Asks for the current NetworkPolicies of some namespaces. It replaces all earlier requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyRequest {
    /// Increases with each request.
    pub id: u64,
    pub namespaces: BTreeSet<String>,
}

/// The NetworkPolicies of a request's namespaces, with every change that was acknowledged before the request was made.
#[derive(Clone, Debug)]
pub struct PolicyAnswer {
    pub request_id: u64,
    /// Keeps its `Arc` while the policies and their peers are unchanged.
    pub policies: Arc<Policies>,
}

/// The node's latest state of the NetworkPolicies.
#[derive(Clone, Debug, Default)]
pub enum PolicySnapshot {
    #[default]
    Unknown,
    /// The server runs the first Trireme release, which has no NetworkPolicies.
    NotServed,
    Answer(PolicyAnswer),
}

impl PolicySnapshot {
    pub fn answer(&self) -> Option<&PolicyAnswer> {
        match self {
            PolicySnapshot::Answer(answer) => Some(answer),
            PolicySnapshot::Unknown | PolicySnapshot::NotServed => None,
        }
    }
}

/// The outputs of a [`Feed`]. Each keeps its last value while no server is reachable.
#[derive(Clone)]
pub struct Snapshots {
    pub services: watch::Receiver<Arc<Services>>,
    /// `None` until the first update.
    pub nodes: watch::Receiver<Option<Arc<Nodes>>>,
    pub policies: watch::Receiver<PolicySnapshot>,
}

/// The reason that a stream of the feed has failed.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Client(#[from] trireme_client::Error),
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

/// The task that follows the feed.
pub struct Feed {
    client: Client,
    requests: watch::Receiver<PolicyRequest>,
    has_network_policy: bool,
    cache: Cache,
}

impl Feed {
    /// `requests` is `None` on a node that does not enforce NetworkPolicies.
    pub fn new(
        client: Client,
        requests: Option<watch::Receiver<PolicyRequest>>,
    ) -> (Feed, Snapshots) {
        let (cache, snapshots) = Cache::new();
        let feed = Feed {
            client,
            has_network_policy: requests.is_some(),
            requests: requests.unwrap_or_else(|| watch::Sender::default().subscribe()),
            cache,
        };
        (feed, snapshots)
    }

    /// Follows the feed across failures of servers. Never returns.
    pub async fn run(mut self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let mut has_delivered = false;
            let mut result = self.follow_stream(&mut has_delivered).await;
            if let Err(StreamError::Client(error)) = &result
                && (error.is_unknown_call() || error.is_forbidden())
            {
                tracing::info!(%error, "the network feed is not available; watching the objects instead");
                result = fallback::run(&mut self).await.map_err(StreamError::from);
            }
            // The next update may be far away.
            self.cache.publish_services();

            match &result {
                Ok(()) => tracing::debug!("the network feed has ended, reconnecting"),
                Err(StreamError::Client(error)) if has_delivered => {
                    tracing::debug!(%error, "the network feed has failed, reconnecting");
                }
                Err(StreamError::Client(error)) => {
                    tracing::warn!(%error, "failed to open the network feed");
                }
                Err(StreamError::Apply(error)) => {
                    tracing::error!(%error, "failed to apply an update of the network feed; reloading it");
                }
            }

            // A reload is expensive, so a view that diverges again and again must not reset the backoff.
            if has_delivered && !matches!(result, Err(StreamError::Apply(_))) {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Opens a stream, and applies its updates until it ends.
    async fn follow_stream(&mut self, has_delivered: &mut bool) -> Result<(), StreamError> {
        let first = NetworkFeedRequest {
            digests: self.cache.view().digests(),
            ..self.latest_request()
        };
        let mut stream = self.client.watch_network_feed(first).await?;

        loop {
            tokio::select! {
                update = stream.next() => {
                    let Some(update) = update? else {
                        return Ok(());
                    };
                    self.cache.apply(update.payload, update.end.digest, Some(update.end.request_id))?;
                    *has_delivered = true;
                }
                Ok(()) = self.requests.changed() => stream.send(self.latest_request()),
                () = self.cache.services_due() => self.cache.publish_services(),
            }
        }
    }

    fn latest_request(&mut self) -> NetworkFeedRequest {
        let request = self.requests.borrow_and_update();
        NetworkFeedRequest {
            id: request.id,
            namespaces: request.namespaces.iter().cloned().collect(),
            ..NetworkFeedRequest::default()
        }
    }
}
