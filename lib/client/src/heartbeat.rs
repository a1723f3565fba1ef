//! Node heartbeats; see [`trireme_model::heartbeat`].

use futures_util::future::BoxFuture;

use crate::call::Repeat;
use crate::client::{Client, with_timeout};
use crate::error::Error;
use crate::v1;
use crate::v1::heartbeats_client::HeartbeatsClient;

impl Client {
    /// Reports that the node whose certificate this client uses is alive.
    pub fn send_heartbeat(&self) -> BoxFuture<'_, Result<v1::HeartbeatReply, Error>> {
        Box::pin(
            self.servers
                .call("send a heartbeat", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(v1::SendHeartbeatRequest {}, timeout);
                    async move { HeartbeatsClient::new(channel).send(request).await }
                }),
        )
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
