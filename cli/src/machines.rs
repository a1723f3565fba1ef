//! HTTP requests to the individual servers and nodes of a cluster.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use http::{Method, StatusCode};
use http_body_util::Full;
use trireme_model::daemon::ProcessStatus;

use crate::connect::Connection;
use crate::rest::RestClient;
use crate::status::Status;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The number of machines that a command queries at once.
pub const CONCURRENCY: usize = 16;

/// A server or a node. `Display` prints `server/NAME` or `node/NAME`.
pub enum Machine {
    /// A server, which is reached at its own API address.
    Server { name: String, address: String },
    /// A node, which is reached through the API's node proxy.
    Node { name: String },
}

impl fmt::Display for Machine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Machine::Server { name, .. } => write!(formatter, "server/{name}"),
            Machine::Node { name } => write!(formatter, "node/{name}"),
        }
    }
}

impl Machine {
    /// Returns the followers, the leader and the nodes, in that order. Witnesses have no API to send a request to.
    pub fn all(status: &Status) -> Vec<Machine> {
        let mut servers: Vec<_> = status
            .servers
            .iter()
            .filter(|server| !server.witness)
            .collect();
        servers.sort_by_key(|server| server.role == "leader");

        let servers = servers.into_iter().map(|server| Machine::Server {
            name: server.name.clone(),
            address: server.address.clone(),
        });
        let nodes = status.nodes.iter().map(|node| Machine::Node {
            name: node.name.clone(),
        });
        servers.chain(nodes).collect()
    }

    pub fn is_server(&self) -> bool {
        matches!(self, Machine::Server { .. })
    }

    /// Sends a request for one of the machine's own paths, such as `/metrics`, and returns the response's body.
    pub async fn request(
        &self,
        connection: &Connection,
        method: Method,
        path: &str,
    ) -> Result<String> {
        match self {
            Machine::Server { address, .. } => {
                request(connection, std::slice::from_ref(address), method, path).await
            }
            Machine::Node { name } => {
                let path = format!("/api/v1/nodes/{name}/proxy{path}");
                request(connection, &connection.config.servers, method, &path).await
            }
        }
    }

    /// Returns the machine's `/maintenance/status`.
    pub async fn status(&self, connection: &Connection) -> Result<ProcessStatus> {
        let body = self
            .request(connection, Method::GET, "/maintenance/status")
            .await?;
        Ok(serde_json::from_str(&body)?)
    }
}

/// Sends a request to the first of `servers` that accepts a connection, and returns the response's body.
pub async fn request(
    connection: &Connection,
    servers: &[String],
    method: Method,
    path: &str,
) -> Result<String> {
    let mut client = RestClient::new(connection, servers, MAX_RESPONSE_BYTES);
    // A credential plugin can wait for the user, so the timeout starts after it.
    let request = client.request(method, path).await?.body(Full::default())?;
    let response = tokio::time::timeout(REQUEST_TIMEOUT, client.send(request))
        .await
        .ok()
        .with_context(|| format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))??;

    let text = String::from_utf8_lossy(&response.body).into_owned();
    if response.status == StatusCode::NOT_FOUND && path.contains("/maintenance/") {
        bail!("its release does not support this command; upgrade it manually");
    }
    if !response.status.is_success() {
        let message = response.status_message();
        let message = message.as_deref().unwrap_or(text.trim());
        bail!("{}: {message:.300}", response.status);
    }
    Ok(text)
}
