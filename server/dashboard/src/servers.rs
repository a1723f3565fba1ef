//! Queries the other servers for their partial results and their health.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use trireme_client::{Client, ClientConfig, Error};
use trireme_model::status::Status;
use trireme_raft::Replica;
use trireme_sync::lock;

use crate::query::QueryResponse;

/// Timeout for another server's partial result.
const PART_TIMEOUT: Duration = Duration::from_millis(1500);

/// The reason why another server's partial result is missing.
#[derive(Debug, thiserror::Error)]
enum PartialError {
    #[error(transparent)]
    Request(#[from] Error),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("the server runs an older release")]
    OlderRelease,
    #[error("timed out")]
    Timeout,
}

pub struct Servers {
    replica: Arc<Replica>,
    tls: rustls::ClientConfig,
    /// Cached clients for the cluster's servers, keyed by API address. They are kept while any dashboard query is
    /// active.
    clients: Mutex<BTreeMap<String, Client>>,
}

pub fn unavailable(error: Error) -> Status {
    Status::unavailable(error.to_string())
}

impl Servers {
    pub fn new(replica: Arc<Replica>, tls: rustls::ClientConfig) -> Servers {
        Servers {
            replica,
            tls,
            clients: Mutex::default(),
        }
    }

    fn client(&self, address: &str) -> Result<Client, Error> {
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(address) {
            return Ok(client.clone());
        }
        let client = Client::fixed(ClientConfig::new(
            vec![address.to_owned()],
            self.tls.clone(),
            "trireme",
        ))?;
        clients.insert(address.to_owned(), client.clone());
        Ok(client)
    }

    /// Closes all connections to other servers. Idle connections would otherwise keep sending keepalive pings.
    pub fn close_connections(&self) {
        lock(&self.clients).clear();
    }

    /// Returns a client for this server's own API. The client authenticates with the server's credentials.
    pub fn local_client(&self) -> Result<Client, Status> {
        let local = self.replica.member(self.replica.status().id);
        let local = local
            .ok_or_else(|| Status::unavailable("this server is not a member of the cluster yet"))?;
        self.client(&local.api_address).map_err(unavailable)
    }

    async fn fetch_partial<T: DeserializeOwned>(
        &self,
        address: &str,
        path: &str,
    ) -> Result<T, PartialError> {
        let client = self.client(address)?;
        match tokio::time::timeout(PART_TIMEOUT, client.page(path)).await {
            Ok(Ok(json)) => Ok(serde_json::from_slice(&json)?),
            Ok(Err(error)) if error.is_not_found() => Err(PartialError::OlderRelease),
            Ok(Err(error)) => Err(PartialError::Request(error)),
            Err(_) => Err(PartialError::Timeout),
        }
    }

    /// Returns this server's partial result together with the partial results that the other servers return at `path`.
    pub async fn fan_out<T: DeserializeOwned>(
        &self,
        local: T,
        path: &str,
    ) -> QueryResponse<Vec<T>> {
        let mut status = self.replica.status();
        status.members.remove(&status.id);
        status.members.retain(|_, member| !member.is_witness());
        let mut requests = Vec::new();
        for member in status.members.values() {
            requests.push(self.fetch_partial(&member.api_address, path));
        }
        let parts = join_all(requests).await;
        let mut response = QueryResponse {
            found: vec![local],
            missing: BTreeMap::new(),
        };
        for (member, part) in status.members.values().zip(parts) {
            match part {
                Ok(part) => response.found.push(part),
                Err(error) => {
                    response
                        .missing
                        .insert(member.name.clone(), error.to_string());
                }
            }
        }
        response
    }

    /// Returns the health of all servers, as shown by `trireme status`.
    pub async fn health(&self) -> Result<Value, Status> {
        let reply = self
            .local_client()?
            .cluster_status()
            .await
            .map_err(unavailable)?;
        let voters = self.replica.status().voters;
        let servers = reply.servers.into_iter().map(|status| {
            let server = status.server.unwrap_or_default();
            json!({
                "name": server.name,
                "address": server.api_address,
                "asked": server.id == reply.answered_by,
                "voter": voters.contains(&server.id),
                "role": status.role,
                "healthy": status.healthy,
                "message": status.message,
                "term": status.term,
                "applied_index": status.applied_index,
                "last_log_index": status.last_log_index,
                "revision": status.revision,
                "program": status.program,
            })
        });
        Ok(servers.collect())
    }
}
