//! Connections to node agents, and through them to the pods that they run.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use trireme_model::kinds::NODE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::Egress;
use crate::request::respond::{self, Body, BodyError};

/// A node that does not answer within this is called unreachable, while the client still waits.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Where a node agent listens unless its Node says otherwise.
const DEFAULT_NODE_PORT: u16 = 10250;
/// Bytes of a refusal by the node that are passed on.
const MAX_REFUSAL_BYTES: usize = 64 * 1024;

/// The agent of one node, ready to be asked once.
pub(crate) struct Agent {
    sender: SendRequest<Full<Bytes>>,
    /// For errors: the node and where it was dialled.
    place: String,
    host: HeaderValue,
}

impl Agent {
    pub async fn of(egress: &Egress, node_name: &str) -> Result<Agent, Status> {
        let node = egress
            .store
            .read_value(&NODE.key("", node_name))?
            .ok_or_else(|| Status::not_found(NODE, node_name))?;
        let (address, port) = node_address(&node)?;
        let host = match address.contains(':') {
            true => format!("[{address}]:{port}"),
            false => format!("{address}:{port}"),
        };
        let place = format!("node {node_name} at {host}");
        let dialled = async {
            let stream = tcp(&address, port).await?;
            let stream = tls(&egress.node_tls, &address, stream).await?;
            converse(stream).await
        };
        let sender = tokio::time::timeout(DIAL_TIMEOUT, dialled)
            .await
            .unwrap_or_else(|_| Err("timed out".to_owned()))
            .map_err(|error| undialled(&place, &error))?;
        let host = HeaderValue::from_str(&host).map_err(|error| undialled(&place, &error))?;
        Ok(Agent {
            sender,
            place,
            host,
        })
    }

    /// Asks, and waits for the answer's head. The agent must outlive the reading of the body.
    pub async fn ask(
        &mut self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, Status> {
        request
            .headers_mut()
            .insert(header::HOST, self.host.clone());
        let answered = tokio::time::timeout(DIAL_TIMEOUT, self.sender.send_request(request)).await;
        answered
            .map_err(|_| undialled(&self.place, &"no answer in time"))?
            .map_err(|error| undialled(&self.place, &error))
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
            .map_err(|_| Status::bad_request("the request cannot be sent to the node"))?;
        let headers = request.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
        let mut answer = self.ask(request).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(refusal(answer).await);
        }
        let upgraded = hyper::upgrade::on(&mut answer).await;
        upgraded
            .map(TokioIo::new)
            .map_err(|error| undialled(&self.place, &error))
    }
}

fn undialled(place: &str, error: &dyn std::fmt::Display) -> Status {
    Status::internal(format!("error dialing {place}: {error}"))
}

pub(crate) async fn tcp(address: &str, port: u16) -> Result<TcpStream, String> {
    let stream = TcpStream::connect((address, port))
        .await
        .map_err(|error| error.to_string())?;
    stream
        .set_nodelay(true)
        .map_err(|error| error.to_string())?;
    Ok(stream)
}

pub(crate) async fn tls<Io: AsyncRead + AsyncWrite + Unpin>(
    config: &Arc<rustls::ClientConfig>,
    name: &str,
    stream: Io,
) -> Result<TlsStream<Io>, String> {
    let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(config.clone())
        .connect(name, stream)
        .await
        .map_err(|error| error.to_string())
}

/// Speaks HTTP/1.1 over a connection.
pub(crate) async fn converse<Io>(stream: Io) -> Result<SendRequest<Full<Bytes>>, String>
where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    // Ends with the connection: when either side closes, or the client drops the response.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection onward ended");
        }
    });
    Ok(sender)
}

/// Whether a header is the caller's own business with this server.
pub(crate) fn is_private(name: &http::HeaderName) -> bool {
    *name == header::AUTHORIZATION
        || *name == header::COOKIE
        || name.as_str().starts_with("impersonate-")
}

/// A body that is passed on as it comes. `open` lives until it has been read.
pub(crate) fn pass_on<T: Send + 'static>(body: Incoming, open: T) -> Body {
    body.map_err(|error| Box::new(error) as BodyError)
        .map_frame(move |frame| {
            let _open = &open;
            frame
        })
        .boxed_unsync()
}

/// Joins the client to whoever has agreed to switch protocols.
pub(crate) fn switch(
    client: Option<OnUpgrade>,
    mut answer: Response<Incoming>,
) -> Result<Response<Body>, Status> {
    let client = client.ok_or_else(|| Status::bad_request("this connection cannot be upgraded"))?;
    let onward = hyper::upgrade::on(&mut answer);
    tokio::spawn(splice(client, onward));
    Ok(answer.map(|_| respond::empty()))
}

/// Passes bytes both ways until both sides are done.
async fn splice(client: OnUpgrade, onward: OnUpgrade) {
    let (client, onward) = match (client.await, onward.await) {
        (Ok(client), Ok(onward)) => (client, onward),
        (Err(error), _) | (_, Err(error)) => {
            tracing::debug!(%error, "a stream was not upgraded");
            return;
        }
    };
    let (mut client, mut onward) = (TokioIo::new(client), TokioIo::new(onward));
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut onward).await {
        tracing::debug!(%error, "a stream was cut");
    }
}

/// The node's own words, as a Status.
pub(crate) async fn refusal(answer: Response<Incoming>) -> Status {
    let code = answer.status();
    let body = Limited::new(answer.into_body(), MAX_REFUSAL_BYTES)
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

/// Where the node's agent listens.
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
    fn a_node_says_where_it_listens() {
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
