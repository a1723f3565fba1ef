//! HTTP requests to the individual servers and nodes of a cluster.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http_body_util::Full;
use serde_json::Value;

use crate::connect::Connection;
use crate::rest;
use crate::status::Status;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The number of machines that a command queries at once.
pub const CONCURRENCY: usize = 16;

/// A server, which is reached at its own address, or a node, which is reached through the API.
pub struct Machine {
    pub name: String,
    pub server_address: Option<String>,
}

impl fmt::Display for Machine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{}/{}",
            if self.server_address.is_some() {
                "server"
            } else {
                "node"
            },
            self.name
        )
    }
}

impl Machine {
    /// Returns the followers, the leader and the nodes, in that order.
    pub fn all(status: &Status) -> Vec<Machine> {
        let mut servers: Vec<_> = status.servers.iter().collect();
        servers.sort_by_key(|it| it.role == "leader");
        let servers = servers.into_iter().map(|it| Machine {
            name: it.name.clone(),
            server_address: Some(it.address.clone()),
        });
        servers
            .chain(status.nodes.iter().map(|it| Machine {
                name: it.name.clone(),
                server_address: None,
            }))
            .collect()
    }

    pub async fn request(
        &self,
        connection: &Connection,
        method: &str,
        path: &str,
    ) -> Result<String> {
        match &self.server_address {
            Some(address) => request(connection, std::slice::from_ref(address), method, path).await,
            None => {
                request(
                    connection,
                    &connection.config.servers,
                    method,
                    &format!("/api/v1/nodes/{}/proxy{path}", self.name),
                )
                .await
            }
        }
    }

    /// Returns the machine's `/maintenance/status`.
    pub async fn status(&self, connection: &Connection) -> Result<Value> {
        Ok(serde_json::from_str(
            &self
                .request(connection, "GET", "/maintenance/status")
                .await?,
        )?)
    }
}

/// Sends a request to the first of `servers` that accepts a connection, and returns the response's body.
pub async fn request(
    connection: &Connection,
    servers: &[String],
    method: &str,
    path: &str,
) -> Result<String> {
    let request = connection
        .request(method, path)
        .await?
        .body(Full::default())?;
    let exchange = async {
        let response = connection
            .open_any(servers)
            .await?
            .send_request(request)
            .await?;
        let status = response.status();
        let body = rest::read_body(response, MAX_RESPONSE_BYTES).await?;
        let text = String::from_utf8_lossy(&body).into_owned();
        ensure!(
            status != 404 || !path.contains("/maintenance/"),
            "its release does not support this command; upgrade it manually"
        );
        ensure!(
            status.is_success(),
            "{}: {:.300}",
            status,
            rest::status_message(&body)
                .as_deref()
                .unwrap_or(text.trim())
        );
        Ok(text)
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .ok()
        .with_context(|| format!("no response within {} s", TIMEOUT.as_secs()))?
}
