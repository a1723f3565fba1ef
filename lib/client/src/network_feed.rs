//! The transport of the network feed, which only node agents use.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::watch;
use tonic::{Response, Streaming};

use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::pool::{Connection, Scope};
use crate::v1::network_feed_client::NetworkFeedClient;
use crate::v1::{NetworkFeedRequest, NetworkFeedResponse, NetworkUpdateEnd};
use crate::watch::{moved, stream_error};

const OPERATION: &str = "watch the network feed";

/// A complete update of the network feed.
pub struct NetworkUpdate {
    pub payload: Bytes,
    pub end: NetworkUpdateEnd,
}

/// A stream of the network feed from one server.
pub struct NetworkFeed {
    connection: Arc<Connection>,
    confirmed: watch::Receiver<Option<Arc<Connection>>>,
    /// Holds only the latest request, because each replaces the earlier ones.
    requests: watch::Sender<NetworkFeedRequest>,
    responses: Streaming<NetworkFeedResponse>,
    /// The parts of the next update that have arrived.
    payload: BytesMut,
}

impl Client {
    /// Opens the network feed. Fails with [`Error::is_unknown_call`] if the server's release does not have it.
    #[doc(hidden)]
    pub fn watch_network_feed(
        &self,
        first: NetworkFeedRequest,
    ) -> BoxFuture<'_, Result<NetworkFeed, Error>> {
        let attempt = move |channel, _| {
            let (requests, receiver) = watch::channel(NetworkFeedRequest::default());
            let body = request_stream(first.clone(), receiver);
            async move {
                let responses = NetworkFeedClient::new(channel).watch(body).await?;
                Ok(Response::new((requests, responses.into_inner())))
            }
        };

        Box::pin(async move {
            let confirmed = self.servers.pool.confirmed.subscribe();
            let call = self
                .servers
                .call_in(Scope::Cluster, OPERATION, Repeat::Safe, attempt);
            let ((requests, responses), connection) = call.await?;
            Ok(NetworkFeed {
                connection,
                confirmed,
                requests,
                responses,
                payload: BytesMut::new(),
            })
        })
    }
}

fn request_stream(
    first: NetworkFeedRequest,
    later: watch::Receiver<NetworkFeedRequest>,
) -> impl Stream<Item = NetworkFeedRequest> + Send + 'static {
    let later = stream::unfold(later, |mut receiver| async move {
        receiver.changed().await.ok()?;
        let request = receiver.borrow_and_update().clone();
        Some((request, receiver))
    });
    stream::iter([first]).chain(later)
}

impl NetworkFeed {
    /// Sends a request. If the stream has ended, [`next`](Self::next) reports that.
    pub fn send(&self, request: NetworkFeedRequest) {
        self.requests.send_replace(request);
    }

    /// Returns the next update, or `None` if the stream has ended normally or the client has failed over. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<NetworkUpdate>, Error> {
        loop {
            let response = tokio::select! {
                biased;
                response = self.responses.message() => response,
                () = moved(&mut self.confirmed, &self.connection) => Ok(None),
            };
            let response =
                response.map_err(|error| stream_error(OPERATION, &self.connection, &error))?;
            let Some(response) = response else {
                return Ok(None);
            };

            self.payload.extend(response.payload);
            if let Some(end) = response.end {
                let payload = std::mem::take(&mut self.payload).freeze();
                return Ok(Some(NetworkUpdate { payload, end }));
            }
        }
    }
}
