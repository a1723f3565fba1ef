//! Client for node agents (the kubelet API), and for tunnels through them to pods.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use trireme_identity::Subject;
use trireme_model::kinds::NODE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::Egress;
use super::error::ConnectError;
use crate::request::respond::{self, Body, BodyError};
use crate::storage::revocation::NODE_USER_PREFIX;

/// Timeout for connecting to a node. It is short so that the error reaches the API client before that client gives up.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The node agent's port if the Node's status does not specify one.
const DEFAULT_NODE_PORT: u16 = 10250;
/// Maximum size of a node's error response that is forwarded to the client.
const MAX_ERROR_BYTES: usize = 64 * 1024;

/// A bidirectional byte stream. Connections use it as a trait object, so that the TLS and HTTP clients are compiled
/// once and not for each transport.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// A connection to one node agent, for a single request.
pub(crate) struct NodeClient {
    sender: SendRequest<Full<Bytes>>,
    /// The node's name and address, for error messages.
    description: String,
    host: HeaderValue,
}

impl NodeClient {
    pub async fn connect(egress: &Egress, node_name: &str) -> Result<NodeClient, Status> {
        let node = egress
            .store
            .read_value(&NODE.key("", node_name))?
            .ok_or_else(|| Status::not_found(NODE, node_name))?;
        let (address, port) = node_address(&node)?;
        let host = match address.contains(':') {
            true => format!("[{address}]:{port}"),
            false => format!("{address}:{port}"),
        };
        let description = format!("node {node_name} at {host}");
        let connecting = async {
            let stream = (egress.node_dialer)(host.clone()).await?;
            let stream = connect_tls(&egress.node_tls, &address, Box::new(stream)).await?;
            if egress.checks_node_names {
                check_node_name(stream.get_ref().1.peer_certificates(), node_name)?;
            }
            handshake(Box::new(stream)).await
        };
        let sender = tokio::time::timeout(DIAL_TIMEOUT, connecting)
            .await
            .unwrap_or(Err(ConnectError::Timeout))
            .map_err(|error| dial_error(&description, &error))?;
        let host =
            HeaderValue::from_str(&host).map_err(|error| dial_error(&description, &error))?;
        Ok(NodeClient {
            sender,
            description,
            host,
        })
    }

    /// Sends a request and waits for the response headers. This `NodeClient` must stay alive until the response body
    /// has been read.
    pub async fn send(
        &mut self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, Status> {
        request
            .headers_mut()
            .insert(header::HOST, self.host.clone());
        let response = tokio::time::timeout(DIAL_TIMEOUT, self.sender.send_request(request)).await;
        response
            .map_err(|_| dial_error(&self.description, &"timed out waiting for a response"))?
            .map_err(|error| dial_error(&self.description, &error))
    }

    /// Opens a connection to a port of a pod on this node.
    pub async fn tunnel(
        mut self,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<TokioIo<Upgraded>, Status> {
        let mut request = Request::new(Full::default());
        *request.uri_mut() = format!("/tunnel/{namespace}/{pod}/{port}")
            .parse()
            .map_err(|_| {
                Status::bad_request(
                    "cannot forward the request to the node because its path is not a valid URI",
                )
            })?;
        let headers = request.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
        let mut response = self.send(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(error_status(response).await);
        }
        let upgraded = hyper::upgrade::on(&mut response).await;
        upgraded
            .map(TokioIo::new)
            .map_err(|error| dial_error(&self.description, &error))
    }
}

fn dial_error(description: &str, error: &dyn std::fmt::Display) -> Status {
    Status::internal(format!("error dialing {description}: {error}"))
}

pub(crate) async fn tcp(address: &str, port: u16) -> Result<Box<dyn Duplex>, ConnectError> {
    let stream = TcpStream::connect((address, port)).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

pub(crate) async fn tls(
    config: &Arc<rustls::ClientConfig>,
    name: &str,
    stream: Box<dyn Duplex>,
) -> Result<Box<dyn Duplex>, ConnectError> {
    Ok(Box::new(connect_tls(config, name, stream).await?))
}

async fn connect_tls(
    config: &Arc<rustls::ClientConfig>,
    name: &str,
    stream: Box<dyn Duplex>,
) -> Result<TlsStream<Box<dyn Duplex>>, ConnectError> {
    let name = ServerName::try_from(name.to_owned())?;
    let connector = TlsConnector::from(config.clone());
    Ok(connector.connect(name, stream).await?)
}

fn check_node_name(chain: Option<&[CertificateDer<'_>]>, node: &str) -> Result<(), ConnectError> {
    let subject = chain.and_then(|chain| Subject::of(chain.first()?));
    let name = subject.unwrap_or_default().common_name;
    match name.strip_prefix(NODE_USER_PREFIX) == Some(node) {
        true => Ok(()),
        false => Err(ConnectError::OtherNode(name)),
    }
}

/// Performs the HTTP/1.1 client handshake on a stream.
pub(crate) async fn handshake(
    stream: Box<dyn Duplex>,
) -> Result<SendRequest<Full<Bytes>>, ConnectError> {
    let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // Drive the HTTP connection in a background task. The task ends when either side closes the connection or the
    // client drops the response.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "upstream connection closed with an error");
        }
    });
    Ok(sender)
}

/// Returns true for credential and impersonation headers, which must not be forwarded.
pub(crate) fn is_credential_header(name: &http::HeaderName) -> bool {
    *name == header::AUTHORIZATION
        || *name == header::COOKIE
        || name.as_str().starts_with("impersonate-")
}

/// Returns a streaming body that keeps `connection` alive until the body has been read.
pub(crate) fn stream_body<T: Send + 'static>(body: Incoming, connection: T) -> Body {
    body.map_err(|error| Box::new(error) as BodyError)
        .map_frame(move |frame| {
            let _open = &connection;
            frame
        })
        .boxed_unsync()
}

/// Completes a proxied protocol upgrade after the upstream server has returned 101 Switching Protocols. A background
/// task then copies bytes between the client and the upstream server.
pub(crate) fn proxy_upgrade(
    client: Option<OnUpgrade>,
    mut response: Response<Incoming>,
) -> Result<Response<Body>, Status> {
    let client = client.ok_or_else(|| {
        Status::bad_request("the client connection does not support a protocol upgrade")
    })?;
    let upstream = hyper::upgrade::on(&mut response);
    tokio::spawn(splice(client, upstream));
    Ok(response.map(|_| respond::empty()))
}

/// Copies bytes in both directions until both sides have closed.
async fn splice(client: OnUpgrade, upstream: OnUpgrade) {
    let (client, upstream) = match (client.await, upstream.await) {
        (Ok(client), Ok(upstream)) => (client, upstream),
        (Err(error), _) | (_, Err(error)) => {
            tracing::debug!(%error, "failed to upgrade a proxied connection");
            return;
        }
    };
    let mut client = TokioIo::new(client);
    let mut upstream = TokioIo::new(upstream);
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut upstream).await {
        tracing::debug!(%error, "upgraded connection closed with an error");
    }
}

/// Converts a node's error response into a Status.
pub(crate) async fn error_status(response: Response<Incoming>) -> Status {
    let code = response.status();
    let body = Limited::new(response.into_body(), MAX_ERROR_BYTES)
        .collect()
        .await;
    let bytes = body.map(|body| body.to_bytes()).unwrap_or_default();
    if let Some(status) = serde_json::from_slice(&bytes)
        .ok()
        .and_then(|value| Status::from_value(&value))
    {
        return status;
    }
    let text = String::from_utf8_lossy(&bytes).trim().to_owned();
    let text = if text.is_empty() {
        code.to_string()
    } else {
        text
    };
    match code {
        StatusCode::NOT_FOUND => Status::new(404, "NotFound", text, None),
        code if code.is_client_error() => Status::new(code.as_u16(), "BadRequest", text, None),
        _ => Status::internal(text),
    }
}

/// Returns the address and port of a node's agent.
pub(crate) fn node_address(node: &Value) -> Result<(String, u16), Status> {
    let status = node.get("status");
    let addresses = status
        .and_then(|status| status.get("addresses"))
        .and_then(Value::as_array);
    let address = addresses
        .into_iter()
        .flatten()
        .find(|address| address.get("type").and_then(Value::as_str) == Some("InternalIP"))
        .and_then(|address| address.get("address")?.as_str())
        .ok_or_else(|| {
            Status::internal(format!("node {} has no internal address", meta::name(node)))
        })?;
    let port = status
        .and_then(|status| {
            status
                .get("daemonEndpoints")?
                .get("kubeletEndpoint")?
                .get("Port")?
                .as_u64()
        })
        .and_then(|port| u16::try_from(port).ok())
        .unwrap_or(DEFAULT_NODE_PORT);
    Ok((address.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn agent_address_comes_from_node_status() {
        let node = json!({"metadata": {"name": "n"}, "status": {
            "addresses": [{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": "10.0.0.7"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10251}}}});
        assert_eq!(node_address(&node).unwrap(), ("10.0.0.7".to_owned(), 10251));
        assert_eq!(
            node_address(&json!({"metadata": {"name": "n"}}))
                .unwrap_err()
                .code,
            500
        );
    }
}
