//! Membership: joining with a token, adding and removing servers, status.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use trireme_identity::RenewalProof;

use crate::authentication::Channel;
use crate::call::{CALL_DEADLINE, Repeat, Servers};
use crate::client::{Client, with_timeout};
use crate::connect::{Dialer, server_name};
use crate::error::Error;
use crate::tls::{OTHER_CLUSTER, pinned_config};
use crate::token::JoinToken;
use crate::v1;
use crate::v1::cluster_client::ClusterClient;

/// Joining may meet a cluster that is still electing its first leader.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);

/// Certificates, keys and addresses of a cluster: small, but more than the default for none.
const MAX_MESSAGE_BYTES: usize = 4 * 1024 * 1024;

fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Exchanges a certificate request for a certificate, trusting only a server that proves the CA
/// which the token names. The request's token field is filled in from `token`.
///
/// # Errors
/// [`Error::Request`] as soon as no server is left that may be of the token's cluster: waiting does not help then.
pub fn join<'a>(
    servers: Vec<String>,
    token: &'a JoinToken,
    request: v1::JoinRequest,
    dialer: Dialer,
) -> BoxFuture<'a, Result<v1::JoinReply, Error>> {
    Box::pin(async move {
        let (tls, mut foreign_servers) =
            pinned_config(*token.ca_sha256()).map_err(|e| Error::Request(e.to_string()))?;
        let addresses = servers.clone();
        let servers = Servers::new(servers, tls.into(), dialer, JOIN_DEADLINE)?;
        let message = v1::JoinRequest {
            token: token.to_string(),
            ..request
        };
        let operation = format!("join as {}", message.name);
        // Asking for another certificate harms nothing, so a lost answer is asked for again.
        let joining = servers.call(&operation, Repeat::Safe, |channel, timeout| {
            let request = with_timeout(message.clone(), timeout);
            async move { cluster(channel).join(request).await }
        });
        tokio::select! {
            reply = joining => reply,
            Ok(_) = foreign_servers.wait_for(|known| {
                let known = |address: &String| server_name(address).is_ok_and(|it| known.contains(&it));
                addresses.iter().all(known)
            }) => {
                let addresses = addresses.join(", ");
                Err(Error::Request(format!("{operation} at {addresses}: {OTHER_CLUSTER}")))
            }
        }
    })
}

/// Exchanges a node's certificate for the next one. `tls` need not show one.
pub fn renew<'a>(
    servers: Vec<String>,
    tls: rustls::ClientConfig,
    proof: &'a RenewalProof,
    dialer: Dialer,
) -> BoxFuture<'a, Result<String, Error>> {
    Box::pin(async move {
        let servers = Servers::new(servers, tls.into(), dialer, CALL_DEADLINE)?;
        let message = v1::RenewRequest {
            certificate_pem: proof.certificate_pem.clone(),
            certificate_request_pem: proof.request_pem.clone(),
            signature: proof.signature.clone().into(),
        };
        // Another certificate than one that was lost on its way harms nobody.
        let renewing = servers.call("renew", Repeat::Safe, |channel, timeout| {
            let request = with_timeout(message.clone(), timeout);
            async move { cluster(channel).renew(request).await }
        });
        Ok(renewing.await?.certificate_pem)
    })
}

/// The certificates of the authorities that a server believes, the one that it certifies by first. `tls` need not show one.
pub fn ca_bundle<'a>(
    servers: Vec<String>,
    tls: rustls::ClientConfig,
    dialer: Dialer,
) -> BoxFuture<'a, Result<String, Error>> {
    Box::pin(async move {
        let servers = Servers::new(servers, tls.into(), dialer, CALL_DEADLINE)?;
        let fetching = servers.call("authority", Repeat::Safe, |channel, timeout| {
            let request = with_timeout(v1::AuthorityRequest {}, timeout);
            async move { cluster(channel).authority(request).await }
        });
        Ok(fetching.await?.ca_pem)
    })
}

/// A backup on its way from a server.
pub struct Backup {
    server: String,
    stream: tonic::Streaming<v1::BackupPart>,
}

impl Backup {
    /// The next part; `None` behind the last.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let part = self.stream.message().await;
        let part = part.map_err(|status| Error::Lost {
            operation: "backup".into(),
            server: self.server.clone(),
            cause: status.message().to_owned(),
        })?;
        Ok(part.map(|part| part.data))
    }
}

impl Client {
    /// The answering server's own status, without the others'.
    pub fn server_status(&self) -> BoxFuture<'_, Result<v1::StatusReply, Error>> {
        Box::pin(async move {
            let message = v1::StatusRequest {
                only_this_server: true,
            };
            self.servers
                .call_configured("server status", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message, timeout);
                    async move { cluster(channel).status(request).await }
                })
                .await
        })
    }

    /// Servers with role, term, applied index and health, as the asked server sees them.
    pub fn cluster_status(&self) -> BoxFuture<'_, Result<v1::StatusReply, Error>> {
        Box::pin(async move {
            self.servers
                .call("cluster status", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(v1::StatusRequest::default(), timeout);
                    async move { cluster(channel).status(request).await }
                })
                .await
        })
    }

    /// Makes a joined server a member: a learner first, a voter once it has caught up.
    pub fn add_server(&self, server: v1::Server) -> BoxFuture<'_, Result<Vec<v1::Server>, Error>> {
        Box::pin(async move {
            let message = v1::AddServerRequest {
                server: Some(server),
            };
            // Adding a member that is one already changes nothing.
            let reply = self
                .servers
                .call("add server", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { cluster(channel).add_server(request).await }
                })
                .await?;
            Ok(reply.servers)
        })
    }

    /// Lets the one server that this client was made for certify by this authority from now on.
    pub fn set_ca(&self, ca_pem: String, ca_key_pem: String) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let message = v1::SetAuthorityRequest { ca_pem, ca_key_pem };
            self.servers
                .call_configured("set authority", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { cluster(channel).set_authority(request).await }
                })
                .await?;
            Ok(())
        })
    }

    /// Everything that the cluster has stored, as a backup file. Its end is told apart from a break by the file's checksum.
    /// `without_key`: and without what opens the Secrets in it.
    pub fn backup(&self, without_key: bool) -> BoxFuture<'_, Result<Backup, Error>> {
        Box::pin(async move {
            let stream = self
                .servers
                .call("backup", Repeat::Safe, |channel, _| {
                    // No deadline in the request: it would end the stream.
                    let request = tonic::Request::new(v1::BackupRequest { without_key });
                    async move { cluster(channel).backup(request).await }
                })
                .await?;
            let server = self.preferred_server().to_string();
            Ok(Backup { server, stream })
        })
    }

    /// How far the encryption of Secrets is, as the asked server sees it.
    pub fn secrets(&self) -> BoxFuture<'_, Result<v1::SecretsReply, Error>> {
        Box::pin(async move {
            self.servers
                .call("secrets", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(v1::SecretsRequest {}, timeout);
                    async move { cluster(channel).secrets(request).await }
                })
                .await
        })
    }

    /// Gives the cluster another key for its Secrets.
    pub fn rotate_secrets(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // A key too many harms nobody.
            self.servers
                .call("rotate secrets", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(v1::RotateSecretsRequest {}, timeout);
                    async move { cluster(channel).rotate_secrets(request).await }
                })
                .await?;
            Ok(())
        })
    }

    /// Takes a server out of the membership.
    pub fn remove_server(&self, id: u64) -> BoxFuture<'_, Result<Vec<v1::Server>, Error>> {
        Box::pin(async move {
            let message = v1::RemoveServerRequest { id };
            let reply = self
                .servers
                .call("remove server", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message, timeout);
                    async move { cluster(channel).remove_server(request).await }
                })
                .await?;
            Ok(reply.servers)
        })
    }

    #[deprecated(since = "0.2.0", note = "renamed to `set_ca`")]
    pub fn set_authority(
        &self,
        ca_pem: String,
        ca_key_pem: String,
    ) -> BoxFuture<'_, Result<(), Error>> {
        self.set_ca(ca_pem, ca_key_pem)
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `ca_bundle`")]
pub fn authority<'a>(
    servers: Vec<String>,
    tls: rustls::ClientConfig,
    dialer: Dialer,
) -> BoxFuture<'a, Result<String, Error>> {
    ca_bundle(servers, tls, dialer)
}
