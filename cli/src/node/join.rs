//! Obtains a node's certificate with a join token, and keeps the password to which the cluster binds the node's name.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use trireme_backoff::Backoff;
use trireme_client::{JoinToken, KnownServers, NodeClaim, tcp_dialer};
use trireme_daemon::{Directory, JoinError};
use trireme_identity::{Credential, certificate_request, fingerprint, new_material};
use trireme_proto::v1::{JoinReply, JoinRequest, join_request};

use super::removal;
use crate::host::ClusterCidrs;
use crate::node_record::{NodeRecord, SavedServers};

pub const PASSWORD_FILE: &str = "tls/node-password";
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// A machine that asks for the certificate of a node.
#[derive(Clone)]
pub struct Applicant {
    pub directory: Directory,
    pub name: String,
    pub address: IpAddr,
}

impl Applicant {
    /// Returns the machine's claim. The password is created when it is first needed, and again if it is damaged.
    pub fn claim(&self) -> Result<NodeClaim> {
        let stored = self.directory.read(PASSWORD_FILE).ok().flatten();
        let stored = stored.map(|text| text.trim().to_owned());
        let is_intact =
            |text: &String| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        let password = match stored.filter(is_intact) {
            Some(password) => password,
            None => {
                let password = fingerprint(&new_material()?);
                self.directory.write(PASSWORD_FILE, &password)?;
                password
            }
        };
        Ok(NodeClaim {
            password: Some(password),
            address: Some(self.address),
            is_returning: false,
        })
    }

    /// Makes one attempt to get a certificate. Nothing is saved. If `is_returning`, the cluster must know this machine.
    pub async fn request(
        &self,
        servers: &[String],
        token: &JoinToken,
        is_returning: bool,
    ) -> Result<(JoinReply, Credential)> {
        let claim = NodeClaim {
            is_returning,
            ..self.claim()?
        };
        let (key_pem, certificate_request_pem) = certificate_request()?;
        let request = JoinRequest {
            role: join_request::Role::Node.into(),
            name: self.name.clone(),
            addresses: vec![self.address.to_string()],
            certificate_request_pem,
            ..JoinRequest::default()
        };
        let joining =
            trireme_client::join_node(servers.to_vec(), token, request, claim, tcp_dialer());
        let reply = joining.await.map_err(JoinError::from)?;
        let credential = Credential {
            certificate_pem: reply.certificate_pem.clone(),
            key_pem,
        };
        Ok((reply, credential))
    }

    /// Joins the cluster for the first time, and retries while it is unreachable.
    pub async fn join(
        &self,
        secondary: Option<IpAddr>,
        servers: &[String],
        token: &JoinToken,
        shutdown: &CancellationToken,
    ) -> Result<NodeRecord> {
        tracing::info!(servers = servers.join(","), "joining the cluster");
        let joining = shutdown.run_until_cancelled(self.request_until_reachable(servers, token));
        let joined = joining.await;
        let (reply, credential) =
            joined.context("the node was stopped before joining the cluster")??;

        let cidrs = ClusterCidrs {
            pods: &reply.cluster_cidr,
            services: &reply.service_cidr,
        };
        cidrs.check_excludes_address(self.address)?;

        let members = reply.servers.into_iter().map(|server| server.api_address);
        let mut known = KnownServers::configured(servers);
        known.add_members(&members.collect::<Vec<_>>());
        let mut saved = SavedServers {
            servers: servers.to_vec(),
            members: Vec::new(),
        };
        saved.update(&known);

        let record = NodeRecord {
            name: self.name.clone(),
            address: self.address,
            servers: saved,
            service_cidr: reply.service_cidr,
            cluster_cidr: reply.cluster_cidr,
            cluster_domain: reply.cluster_domain,
            cluster_dns: reply.cluster_dns,
            second: secondary,
        };
        self.directory.write("tls/ca.pem", &reply.ca_pem)?;
        self.directory.write_credential("node", &credential)?;
        removal::record_join(&self.directory, token)?;
        record.save(&self.directory)?;
        Ok(record)
    }

    async fn request_until_reachable(
        &self,
        servers: &[String],
        token: &JoinToken,
    ) -> Result<(JoinReply, Credential)> {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let error = match self.request(servers, token, false).await {
                Ok(granted) => return Ok(granted),
                Err(error) => error,
            };
            if !error.downcast_ref().is_some_and(JoinError::is_transient) {
                bail!(error);
            }
            tracing::warn!(%error, "failed to join the cluster; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}
