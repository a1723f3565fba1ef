//! Atomic transactions over several objects.

use futures_util::future::BoxFuture;
use trireme_proto::v2;
use trireme_proto::v2::objects_client::ObjectsClient;

use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::rpc::{MAX_MESSAGE_BYTES, with_timeout};

impl Client {
    /// Commits all operations or none. Returns the results and the server's warnings.
    pub fn transact(
        &self,
        transaction: v2::TransactRequest,
    ) -> BoxFuture<'_, Result<(v2::TransactReply, Vec<String>), Error>> {
        Box::pin(
            self.servers
                .call("transaction", Repeat::Unsafe, move |channel, timeout| {
                    let request = with_timeout(transaction.clone(), timeout);
                    async move {
                        let response = ObjectsClient::new(channel)
                            .max_decoding_message_size(MAX_MESSAGE_BYTES)
                            .transact(request)
                            .await?;
                        let warnings = response
                            .metadata()
                            .get_all_bin("trireme-warning-bin")
                            .iter()
                            .filter_map(|warning| {
                                Some(String::from_utf8_lossy(&warning.to_bytes().ok()?).into())
                            })
                            .collect();
                        Ok(response.map(|reply| (reply, warnings)))
                    }
                }),
        )
    }
}
