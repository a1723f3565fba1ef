//! Mesh calls: the xDS status of proxies, and route explanations.

use futures_util::future::BoxFuture;

use crate::authentication::Channel;
use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::pool::Scope;
use crate::rpc::with_timeout;
use crate::v1;
use crate::v1::mesh_client::MeshClient;

/// Maximum message size, enough for thousands of workloads with their NACK messages.
const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

fn mesh(channel: Channel) -> MeshClient<Channel> {
    MeshClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

impl Client {
    /// Returns the mesh workloads that are connected to any server, or, if `only_this_server` is set, those connected
    /// to the responding server.
    pub fn mesh_status(
        &self,
        only_this_server: bool,
    ) -> BoxFuture<'_, Result<v1::MeshStatusReply, Error>> {
        Box::pin(async move {
            let message = v1::MeshStatusRequest { only_this_server };
            let scope = match only_this_server {
                true => Scope::Configured,
                false => Scope::Cluster,
            };
            let calling =
                self.servers
                    .call_in(scope, "mesh status", Repeat::Safe, |channel, timeout| {
                        let request = with_timeout(message, timeout);
                        async move { mesh(channel).status(request).await }
                    });
            Ok(calling.await?.0)
        })
    }

    /// Explains how the mesh would route a request.
    pub fn explain_route(
        &self,
        message: v1::ExplainRouteRequest,
    ) -> BoxFuture<'_, Result<v1::ExplainRouteReply, Error>> {
        Box::pin(async move {
            self.servers
                .call("explain route", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { mesh(channel).explain_route(request).await }
                })
                .await
        })
    }
}
