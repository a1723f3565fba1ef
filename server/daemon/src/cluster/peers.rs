//! Clients for other servers' APIs, authenticated with this server's certificate.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tonic::{Code, Status};
use trireme_client::{Client, ClientConfig, Dialer};
use trireme_proto::raft::{MembershipView, RejoinReply, StageRequest};
use trireme_proto::v1::{
    AddServerReply, HeartbeatReply, MeshStatusReply, RemoveServerReply, Server, ServerStatus,
};
use trireme_raft::Member;

use crate::cluster::status::ApiPorts;

/// Maximum number of cached API clients for other servers. No cluster has this many servers.
const MAX_PEERS: usize = 64;
/// Timeout for an exchange of membership views. It covers a TLS handshake between distant sites.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for sending keys to a server. The error must reach the operator before the first attempt of the call times out.
const STAGE_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Peers {
    tls: rustls::ClientConfig,
    dialer: Dialer,
    clients: Mutex<BTreeMap<String, Client>>,
}

impl ApiPorts for Peers {
    fn status<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<ServerStatus, Status>> {
        Box::pin(Peers::status(self, address))
    }
}

impl Peers {
    pub fn new(tls: rustls::ClientConfig) -> Self {
        Self::with_dialer(tls, trireme_client::tcp_dialer())
    }

    pub fn with_dialer(tls: rustls::ClientConfig, dialer: Dialer) -> Self {
        Self {
            tls,
            dialer,
            clients: Mutex::new(BTreeMap::new()),
        }
    }

    /// Returns the status that the server at `address` reports for itself.
    pub async fn status(&self, address: &str) -> Result<ServerStatus, Status> {
        let reply = self
            .client(address)?
            .server_status()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        reply.servers.into_iter().next().ok_or_else(|| {
            Status::internal(format!(
                "the status response from server {address} is empty"
            ))
        })
    }

    /// Returns the xDS sync status of the mesh workloads that are connected to the server at `address`.
    pub async fn mesh_status(&self, address: &str) -> Result<MeshStatusReply, Status> {
        let result = self.client(address)?.mesh_status(true).await;
        result.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub async fn add_server(&self, leader: &str, server: Server) -> Result<AddServerReply, Status> {
        let servers = self
            .client(leader)?
            .add_server(server)
            .await
            .map_err(forwarded_status)?;
        Ok(AddServerReply { servers })
    }

    pub async fn rejoin(&self, leader: &str, server: Server) -> Result<RejoinReply, Status> {
        let reply = self.client(leader)?.rejoin(server).await;
        reply.map_err(forwarded_status)
    }

    /// Sends a view of the membership to the server at `address`, and returns that server's view.
    pub async fn exchange_views(
        &self,
        address: &str,
        view: MembershipView,
    ) -> Result<MembershipView, Status> {
        let client = self.client(address)?;
        match tokio::time::timeout(EXCHANGE_TIMEOUT, client.exchange_views(view)).await {
            Ok(reply) => reply.map_err(forwarded_status),
            Err(_) => Err(Status::deadline_exceeded("timed out")),
        }
    }

    /// Returns the view of the server at `address`. The request carries an empty view, which has no effect.
    pub async fn view(&self, address: &str) -> Result<MembershipView, Status> {
        self.exchange_views(address, MembershipView::default())
            .await
    }

    /// Returns true if a server with the name and the Raft address of `member` responds at its API address. The addresses
    /// are compared because a machine can have several.
    pub async fn is_running(&self, member: &Member) -> bool {
        let server = match self.view(&member.api_address).await {
            Ok(view) => view.server,
            Err(status) if status.code() == Code::Unimplemented => {
                let reported = self.status(&member.api_address).await;
                reported.ok().and_then(|status| status.server)
            }
            Err(_) => None,
        };
        server.is_some_and(|server| {
            server.name == member.name && server.peer_address == member.peer_address
        })
    }

    pub async fn remove_server(&self, leader: &str, id: u64) -> Result<RemoveServerReply, Status> {
        let servers = self
            .client(leader)?
            .remove_server(id)
            .await
            .map_err(forwarded_status)?;
        Ok(RemoveServerReply { servers })
    }

    pub async fn stage_keys(&self, address: &str, request: StageRequest) -> Result<(), Status> {
        let client = self.client(address)?;
        match tokio::time::timeout(STAGE_TIMEOUT, client.stage_keys(request)).await {
            Ok(reply) => reply.map_err(forwarded_status),
            Err(_) => Err(Status::deadline_exceeded("timed out")),
        }
    }

    pub async fn relay_heartbeats(
        &self,
        leader: &str,
        nodes: Vec<String>,
    ) -> Result<HeartbeatReply, Status> {
        let reply = self.client(leader)?.relay_heartbeats(nodes).await;
        reply.map_err(forwarded_status)
    }

    fn client(&self, address: &str) -> Result<Client, Status> {
        let mut clients = trireme_sync::lock(&self.clients);
        if let Some(client) = clients.get(address) {
            return Ok(client.clone());
        }
        let config = ClientConfig::new(vec![address.to_owned()], self.tls.clone(), "trireme");
        let client = Client::fixed(ClientConfig {
            dialer: self.dialer.clone(),
            ..config
        })
        .map_err(|error| Status::internal(format!("{address}: {error}")))?;
        if clients.len() >= MAX_PEERS {
            clients.clear();
        }
        clients.insert(address.to_owned(), client.clone());
        Ok(client)
    }
}

/// Converts the error of a request that was forwarded to the leader into this server's response.
fn forwarded_status(error: trireme_client::Error) -> Status {
    match error {
        trireme_client::Error::Protocol { code, message, .. } => Status::new(code, message),
        other => Status::unavailable(other.to_string()),
    }
}
