//! The calls that list and revoke certificates, and rotate the cluster's keys.

use futures_util::future::BoxFuture;
use trireme_proto::raft::keys_client::KeysClient;
use trireme_proto::raft::{PollTrustRequest, StageRequest, TrustState};

use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::rpc::{MAX_MESSAGE_BYTES, with_timeout};
use crate::v1;
use crate::v1::credentials_client::CredentialsClient;

impl Client {
    /// Lists the certificates that the cluster has recorded, and its machines.
    pub fn credentials(&self) -> BoxFuture<'_, Result<Vec<v1::CredentialEntry>, Error>> {
        Box::pin(async move {
            let listing =
                self.servers
                    .call("list credentials", Repeat::Safe, |channel, timeout| {
                        let request = with_timeout(v1::ListCredentialsRequest {}, timeout);
                        let client = CredentialsClient::new(channel);
                        let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
                        async move { client.list(request).await }
                    });
            Ok(listing.await?.credentials)
        })
    }

    /// Adds a certificate to the list that [`credentials`](Self::credentials) returns.
    pub fn record_certificate(&self, certificate_pem: String) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let message = v1::RecordCertificateRequest { certificate_pem };
            self.servers
                .call("record certificate", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { CredentialsClient::new(channel).record(request).await }
                })
                .await?;
            Ok(())
        })
    }

    /// Revokes certificates. This cannot be undone.
    pub fn revoke(&self, target: v1::revoke_request::Target) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let message = v1::RevokeRequest {
                target: Some(target),
            };
            self.servers
                .call("revoke", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { CredentialsClient::new(channel).revoke(request).await }
                })
                .await?;
            Ok(())
        })
    }

    /// Starts a key rotation, or resumes the one that is in progress.
    pub fn start_rotation(
        &self,
        message: v1::StartRotationRequest,
    ) -> BoxFuture<'_, Result<v1::RotationStatus, Error>> {
        Box::pin(
            self.servers
                .call("start rotation", Repeat::Safe, move |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move {
                        CredentialsClient::new(channel)
                            .start_rotation(request)
                            .await
                    }
                }),
        )
    }

    /// Drops the previous keys. Unless `now` is set, this fails while a node or a pod may still need them.
    pub fn finish_rotation(&self, now: bool) -> BoxFuture<'_, Result<v1::RotationStatus, Error>> {
        Box::pin(
            self.servers
                .call("finish rotation", Repeat::Safe, move |channel, timeout| {
                    let request = with_timeout(v1::FinishRotationRequest { now }, timeout);
                    async move {
                        CredentialsClient::new(channel)
                            .finish_rotation(request)
                            .await
                    }
                }),
        )
    }

    /// Returns the phase of the key rotation, and what it waits for.
    pub fn rotation(&self) -> BoxFuture<'_, Result<v1::RotationStatus, Error>> {
        Box::pin(
            self.servers
                .call("get rotation", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(v1::GetRotationRequest {}, timeout);
                    async move { CredentialsClient::new(channel).get_rotation(request).await }
                }),
        )
    }

    /// Sends the next keys of a rotation to one server. Only servers call this.
    #[doc(hidden)]
    pub fn stage_keys(&self, message: StageRequest) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.servers
                .call_configured("stage keys", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { KeysClient::new(channel).stage(request).await }
                })
                .await?;
            Ok(())
        })
    }

    /// Waits for a state whose digest differs from `digest`, or returns `None` after a while. Only nodes call this.
    #[doc(hidden)]
    pub fn poll_trust(&self, digest: String) -> BoxFuture<'_, Result<Option<TrustState>, Error>> {
        Box::pin(async move {
            let message = PollTrustRequest { digest };
            let polling = self
                .servers
                .call("poll trust", Repeat::LongPoll, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    let client = KeysClient::new(channel);
                    let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
                    async move { client.poll_trust(request).await }
                });
            // The client no longer notices if a server that it has left loses quorum, so the poll must move with it.
            tokio::select! {
                biased;
                reply = polling => Ok(reply?.state),
                () = self.servers.pool.next_confirmation() => Ok(None),
            }
        })
    }
}
