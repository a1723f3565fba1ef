//! Node heartbeats; see [`trireme_model::heartbeat`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream;
use tokio::sync::{Mutex, mpsc};
use tonic::{Response, Status, Streaming};

use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::pool::{Connection, Scope};
use crate::rpc::with_timeout;
use crate::v1;
use crate::v1::heartbeats_client::HeartbeatsClient;

/// A stream is replaced if a reply takes longer than this. A server replies or fails within 5 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(6);

/// Sends a node's heartbeats on one stream, which costs a server less than one call for each.
pub struct HeartbeatSender {
    client: Client,
    /// The stream is taken out during a heartbeat, so a concurrent heartbeat opens another one.
    idle: Mutex<Option<(HeartbeatStream, Arc<Connection>)>>,
}

struct HeartbeatStream {
    requests: mpsc::Sender<v1::SendHeartbeatRequest>,
    replies: Streaming<v1::HeartbeatReply>,
}

impl HeartbeatStream {
    async fn send(&mut self) -> Result<v1::HeartbeatReply, Status> {
        // If the stream has ended, reading the reply returns the reason.
        let _ = self.requests.send(v1::SendHeartbeatRequest {}).await;
        let reply = self.replies.message().await?;
        reply.ok_or_else(|| Status::unavailable("the server has ended the heartbeat stream"))
    }
}

impl HeartbeatSender {
    /// `client` must use the node's certificate.
    pub fn new(client: Client) -> HeartbeatSender {
        HeartbeatSender {
            client,
            idle: Mutex::new(None),
        }
    }

    /// Reports that the node is alive. Opens a new stream if the last one has ended or the client has failed over.
    pub fn send(&self) -> BoxFuture<'_, Result<v1::HeartbeatReply, Error>> {
        Box::pin(async {
            match self.send_on_idle_stream().await {
                Some(reply) => Ok(reply),
                None => self.send_on_new_stream().await,
            }
        })
    }

    async fn send_on_idle_stream(&self) -> Option<v1::HeartbeatReply> {
        let (mut stream, connection) = self.idle.lock().await.take()?;
        let current = self.client.servers.pool.first(Scope::Cluster).ok()?;
        if !Arc::ptr_eq(&connection, &current) {
            return None;
        }
        let reply = tokio::time::timeout(REPLY_TIMEOUT, stream.send()).await;
        let reply = reply.ok()?.ok()?;
        *self.idle.lock().await = Some((stream, connection));
        Some(reply)
    }

    async fn send_on_new_stream(&self) -> Result<v1::HeartbeatReply, Error> {
        let attempt = |channel, _| async move {
            let (requests, mut receiver) = mpsc::channel(1);
            let body = stream::poll_fn(move |context| receiver.poll_recv(context));
            let replies = HeartbeatsClient::new(channel)
                .send(body)
                .await?
                .into_inner();
            let mut stream = HeartbeatStream { requests, replies };
            Ok(Response::new((stream.send().await?, stream)))
        };
        let call =
            self.client
                .servers
                .call_in(Scope::Cluster, "send a heartbeat", Repeat::Safe, attempt);
        let ((reply, stream), connection) = call.await?;
        *self.idle.lock().await = Some((stream, connection));
        Ok(reply)
    }
}

impl Client {
    /// Sends a single heartbeat for the node whose certificate this client uses.
    pub fn send_heartbeat(&self) -> BoxFuture<'_, Result<v1::HeartbeatReply, Error>> {
        Box::pin(async { HeartbeatSender::new(self.clone()).send().await })
    }

    /// Passes the heartbeats of these nodes on to the leader, which must be this client's only server.
    pub fn relay_heartbeats(
        &self,
        nodes: Vec<String>,
    ) -> BoxFuture<'_, Result<v1::HeartbeatReply, Error>> {
        let message = v1::RelayHeartbeatsRequest { nodes };
        Box::pin(
            self.servers
                .call("relay heartbeats", Repeat::Safe, move |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { HeartbeatsClient::new(channel).relay(request).await }
                }),
        )
    }
}
