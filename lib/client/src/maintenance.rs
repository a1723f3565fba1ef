//! The calls of `trireme reboot` and `trireme upgrade`. Their JSON documents are internal to Trireme.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use trireme_proto::raft::MaintenanceDocument;
use trireme_proto::raft::maintenance_client::MaintenanceClient;

use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::rpc::{MAX_MESSAGE_BYTES, with_timeout};

/// A method of the gRPC service `trireme.raft.Maintenance`. Each can be repeated.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum MaintenanceCall {
    Get,
    InspectServers,
    Change,
}

impl Client {
    #[doc(hidden)]
    pub fn maintenance(
        &self,
        call: MaintenanceCall,
        json: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, Error>> {
        Box::pin(async move {
            let message = MaintenanceDocument { json };
            let calling = self
                .servers
                .call("maintenance", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    let mut client = MaintenanceClient::new(channel)
                        .max_decoding_message_size(MAX_MESSAGE_BYTES);
                    async move {
                        match call {
                            MaintenanceCall::Get => client.get(request).await,
                            MaintenanceCall::InspectServers => {
                                client.inspect_servers(request).await
                            }
                            MaintenanceCall::Change => client.change(request).await,
                        }
                    }
                });
            Ok(calling.await?.json)
        })
    }
}
