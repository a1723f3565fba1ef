//! HTTP requests to the individual servers and nodes of a cluster.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde_json::Value;

use crate::connect::Connection;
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
    let mut request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("host", connection.access.address())
        .body(Empty::<Bytes>::new())?;
    request
        .headers_mut()
        .extend((*connection.access.credentials().headers().await?).clone());
    let exchange = async {
        let (stream, _) = futures_util::future::select_ok(
            servers.iter().map(|it| Box::pin(connection.open_http1(it))),
        )
        .await?;
        let (mut sender, driver) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let _driver = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(driver));
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(std::io::Error::other)?
            .to_bytes();
        let text = String::from_utf8_lossy(&body).into_owned();
        ensure!(
            head.status != 404 || !path.contains("/maintenance/"),
            "its release does not support this command; upgrade it manually"
        );
        ensure!(
            head.status.is_success(),
            "{}: {:.300}",
            head.status,
            serde_json::from_str::<Value>(&text).unwrap_or_default()["message"]
                .as_str()
                .unwrap_or(text.trim())
        );
        Ok(text)
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .ok()
        .with_context(|| format!("no response within {} s", TIMEOUT.as_secs()))?
}
