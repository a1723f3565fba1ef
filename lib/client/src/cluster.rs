//! Cluster administration calls: joining, certificate renewal, membership, status, backups and encryption keys.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tonic::metadata::MetadataMap;
use trireme_identity::RenewalProof;
use trireme_proto::raft::membership_client::MembershipClient;
use trireme_proto::raft::{MembershipView, RejoinReply};

use crate::authentication::Channel;
use crate::call::{Repeat, Servers};
use crate::client::Client;
use crate::config::CALL_DEADLINE;
use crate::connect::{Dialer, server_name};
use crate::error::Error;
use crate::rpc::with_timeout;
use crate::tls::{OTHER_CLUSTER, pinned_config};
use crate::token::JoinToken;
use crate::v1;
use crate::v1::cluster_client::ClusterClient;

/// Deadline for joining. The cluster may still be electing its first leader.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);

/// Maximum gRPC message size for cluster administration calls. Their messages contain only certificates, keys and
/// addresses.
const MAX_MESSAGE_BYTES: usize = 4 * 1024 * 1024;

fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// The gRPC metadata that a node sends about itself when it joins or renews its certificate.
#[derive(Clone, Default)]
pub struct NodeClaim {
    /// A random secret of the machine, in ASCII. The cluster binds the node's name to it.
    pub password: Option<String>,
    /// The node's current address.
    pub address: Option<IpAddr>,
    /// True if the node must join only a cluster that already knows its password.
    pub is_returning: bool,
}

impl NodeClaim {
    const PASSWORD: &str = "trireme-node-password";
    const RETURNING: &str = "trireme-node-returning";
    const ADDRESS: &str = "trireme-node-address";

    /// Reads the claim of a request. Releases up to 0.3.0 send none.
    pub fn of(metadata: &MetadataMap) -> NodeClaim {
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok());
        NodeClaim {
            password: text(Self::PASSWORD).map(str::to_owned),
            address: text(Self::ADDRESS).and_then(|address| address.parse().ok()),
            is_returning: text(Self::RETURNING).is_some(),
        }
    }

    fn attach<T>(&self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        let address = self.address.map(|address| address.to_string());
        let returning = self.is_returning.then(|| "true".to_owned());
        for (key, text) in [
            (Self::PASSWORD, &self.password),
            (Self::ADDRESS, &address),
            (Self::RETURNING, &returning),
        ] {
            if let Some(value) = text.as_ref().and_then(|text| text.parse().ok()) {
                request.metadata_mut().insert(key, value);
            }
        }
        request
    }
}

/// Joins a cluster by exchanging a CSR for a certificate. Only servers whose CA matches the hash in `token` are
/// trusted. The caller does not need to set `request.token`, which is overwritten with `token`.
///
/// # Errors
/// Returns [`Error::Request`] as soon as every server has presented another cluster's CA, because retrying cannot help.
pub fn join<'a>(
    servers: Vec<String>,
    token: &'a JoinToken,
    request: v1::JoinRequest,
    dialer: Dialer,
) -> BoxFuture<'a, Result<v1::JoinReply, Error>> {
    join_node(servers, token, request, NodeClaim::default(), dialer)
}

/// Like [`join`], for a node that has a password.
pub fn join_node<'a>(
    servers: Vec<String>,
    token: &'a JoinToken,
    request: v1::JoinRequest,
    claim: NodeClaim,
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
        // Retry the join request if its response is lost. At worst, the server issues a second certificate, which is
        // harmless.
        let joining = servers.call(&operation, Repeat::Safe, |channel, timeout| {
            let request = claim.attach(with_timeout(message.clone(), timeout));
            async move { cluster(channel).join(request).await }
        });
        tokio::select! {
            reply = joining => reply,
            Ok(_) = foreign_servers.wait_for(|known| {
                let known = |address: &String| server_name(address).is_ok_and(|name| known.contains(&name));
                addresses.iter().all(known)
            }) => {
                let addresses = addresses.join(", ");
                Err(Error::Request(format!("{operation} at {addresses}: {OTHER_CLUSTER}")))
            }
        }
    })
}

/// Renews a node's certificate and returns the new certificate. `tls` does not need to contain a client certificate.
pub fn renew<'a>(
    servers: Vec<String>,
    tls: rustls::ClientConfig,
    proof: &'a RenewalProof,
    dialer: Dialer,
) -> BoxFuture<'a, Result<String, Error>> {
    renew_node(servers, tls, proof, NodeClaim::default(), dialer)
}

/// Like [`renew`], and also enrolls the node's password and updates the address in its certificate.
pub fn renew_node<'a>(
    servers: Vec<String>,
    tls: rustls::ClientConfig,
    proof: &'a RenewalProof,
    claim: NodeClaim,
    dialer: Dialer,
) -> BoxFuture<'a, Result<String, Error>> {
    Box::pin(async move {
        let servers = Servers::new(servers, tls.into(), dialer, CALL_DEADLINE)?;
        let message = v1::RenewRequest {
            certificate_pem: proof.certificate_pem.clone(),
            certificate_request_pem: proof.request_pem.clone(),
            signature: proof.signature.clone().into(),
        };
        // Retry the renewal request if its response is lost. At worst, the server issues a second certificate, which is
        // harmless.
        let renewing = servers.call("renew", Repeat::Safe, |channel, timeout| {
            let request = claim.attach(with_timeout(message.clone(), timeout));
            async move { cluster(channel).renew(request).await }
        });
        Ok(renewing.await?.certificate_pem)
    })
}

/// Returns the CA bundle that a server trusts. The first certificate is the CA that the server signs with. `tls` does
/// not need to contain a client certificate.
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

/// A backup that is being streamed from a server.
pub struct Backup {
    server: String,
    stream: tonic::Streaming<v1::BackupPart>,
}

impl Backup {
    /// Returns the next chunk, or `None` at the end.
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
    /// Returns the status of the one server that handles the request, without querying the other servers.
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

    /// Returns the role, term, applied index and health of every server, as seen by the responding server.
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

    /// Adds a joined server to the Raft membership: first as a learner, then as a voter once it has caught up.
    pub fn add_server(&self, server: v1::Server) -> BoxFuture<'_, Result<Vec<v1::Server>, Error>> {
        Box::pin(async move {
            let message = v1::AddServerRequest {
                server: Some(server),
            };
            // Retrying is safe, because adding an existing member is a no-op.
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

    /// Adds a server that has moved or has replaced its store, unless it has been removed. Only servers call this.
    #[doc(hidden)]
    pub fn rejoin(&self, server: v1::Server) -> BoxFuture<'_, Result<RejoinReply, Error>> {
        Box::pin(
            self.servers
                .call("rejoin", Repeat::Safe, move |channel, timeout| {
                    let request = with_timeout(server.clone(), timeout);
                    async move { MembershipClient::new(channel).rejoin(request).await }
                }),
        )
    }

    /// Sends a server's view of the membership to another server, and returns that server's view. Only servers call this.
    #[doc(hidden)]
    pub fn exchange_views(
        &self,
        view: MembershipView,
    ) -> BoxFuture<'_, Result<MembershipView, Error>> {
        Box::pin(self.servers.call_configured(
            "exchange membership views",
            Repeat::Safe,
            move |channel, timeout| {
                let request = with_timeout(view.clone(), timeout);
                async move { MembershipClient::new(channel).exchange(request).await }
            },
        ))
    }

    /// Replaces the CA that one server signs certificates with. The client must be configured with only that server's
    /// address.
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

    /// Streams a backup of the entire cluster state. The caller must verify the backup's checksum, which is the only
    /// way to detect a truncated stream. `without_key` omits the encryption key for Secrets.
    pub fn backup(&self, without_key: bool) -> BoxFuture<'_, Result<Backup, Error>> {
        Box::pin(async move {
            let stream = self
                .servers
                .call("backup", Repeat::Safe, |channel, _| {
                    // Do not set a gRPC deadline on the backup request, because it would also end the response stream
                    // before a large backup is complete.
                    let request = tonic::Request::new(v1::BackupRequest { without_key });
                    async move { cluster(channel).backup(request).await }
                })
                .await?;
            let server = self.preferred_server().to_string();
            Ok(Backup { server, stream })
        })
    }

    /// Returns the state of encryption at rest, including how many Secrets still need to be re-encrypted with the
    /// current key, as seen by the server that handles the request.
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

    /// Rotates the encryption key for Secrets.
    pub fn rotate_secrets(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // A retry may rotate the key a second time. The extra key is harmless, so the request is safe to retry.
            self.servers
                .call("rotate secrets", Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(v1::RotateSecretsRequest {}, timeout);
                    async move { cluster(channel).rotate_secrets(request).await }
                })
                .await?;
            Ok(())
        })
    }

    /// Removes a server from the Raft membership.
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
