//! Port forwarding. Each connection uses a pair of SPDY streams or WebSocket channels: one for data and one for errors.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::exec::INPUT_DELIVERY_TIMEOUT;
use crate::outgoing::Outgoing;
use crate::sessions::Sessions;
use crate::upgrade::{
    self, Transport, accept_spdy, accept_websocket, header_values, negotiate, reject_protocol,
};
use crate::websocket::Multiplexer;
use crate::{Body, PortForwardBackend, spdy, websocket};

const SPDY_PROTOCOLS: &[&str] = &["portforward.k8s.io"];
const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
const WEBSOCKET_PROTOCOLS: &[&str] = &[TUNNEL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io", ""];

/// Maximum number of ports per WebSocket. Each port needs two channels. The base64 protocol encodes a channel number as
/// one character, which limits the number of channels.
const MAX_PORTS: usize = 40;

/// Timeout for a port-forward client to open the second of the two SPDY streams (data and error) that each forwarded
/// connection needs. The kubelet uses the same value.
const PAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of forwarded connections for which the client has opened only one of the two streams (data and
/// error). Clients open these pairs one at a time.
const MAX_UNPAIRED: usize = 64;
const CHUNK_BYTES: usize = 32 * 1024;
/// How long a stalled connection may block the other connections of its session before the stalled connection is
/// closed. A forwarded connection stalls when the pod stops reading from it. Kubernetes clients have no per-stream flow
/// control, so the session cannot pause just that connection. It can only block all connections or close the stalled
/// one.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Identifies the pod in error messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortForwardOptions {
    /// The pod's name and namespace, as `name_namespace`.
    pub pod: String,
    pub uid: String,
}

/// Handles a port-forward request. Returns the upgrade response and spawns a session in `sessions`, in which the client
/// can open multiple connections.
pub fn serve_port_forward<B, P: PortForwardBackend>(
    mut request: Request<B>,
    options: PortForwardOptions,
    backend: P,
    sessions: &Sessions,
) -> Response<Body> {
    let transport = match upgrade::transport(request.headers()) {
        Ok(transport) => transport,
        Err(rejection) => return rejection,
    };
    if !sessions.has_capacity() {
        return upgrade::too_many_sessions_response();
    }

    let (header, supported) = match transport {
        Transport::WebSocket => (SEC_WEBSOCKET_PROTOCOL, WEBSOCKET_PROTOCOLS),
        Transport::Spdy => (upgrade::STREAM_PROTOCOL, SPDY_PROTOCOLS),
    };
    let offered: Vec<&str> = header_values(request.headers(), &header).collect();

    // A SPDY client may omit the protocol version header. In that case, use the only SPDY port-forward protocol.
    let negotiated = match (transport, offered.is_empty()) {
        (Transport::Spdy, true) => Some(SPDY_PROTOCOLS[0]),
        _ => negotiate(&offered, supported),
    };
    let Some(protocol) = negotiated else {
        return reject_protocol(transport, &offered, supported);
    };

    let has_channels = transport == Transport::WebSocket && protocol != TUNNEL;
    let query = request.uri().query().unwrap_or_default();
    let ports = match has_channels.then(|| ports(query)).transpose() {
        Ok(ports) => ports,
        Err(error) => {
            let message = error.to_string();
            return upgrade::error_response(StatusCode::BAD_REQUEST, "BadRequest", &message);
        }
    };
    let response = match transport {
        Transport::WebSocket => match accept_websocket(&request, protocol) {
            Ok(response) => response,
            Err(rejection) => return rejection,
        },
        Transport::Spdy => accept_spdy(protocol),
    };

    let upgraded = hyper::upgrade::on(&mut request);
    sessions.spawn(async move {
        let io = match upgraded.await {
            Ok(io) => TokioIo::new(io),
            Err(error) => {
                tracing::debug!(%error, "failed to upgrade a port-forward connection");
                return;
            }
        };
        match (transport, ports) {
            (_, Some(ports)) => serve_channels(io, protocol, ports, options, backend).await,
            (Transport::Spdy, None) => serve(io, options, backend).await,
            (Transport::WebSocket, None) => {
                let (inner, carry) = websocket::tunnel(io);
                tokio::join!(serve(inner, options, backend), carry);
            }
        }
    });
    response
}

/// The reason that the ports in a port-forward request are invalid.
#[derive(Debug, thiserror::Error)]
enum PortsError {
    #[error("invalid port {0:?}: must be between 1 and 65535")]
    InvalidPort(String),
    #[error("query parameter \"ports\" must name 1 to {MAX_PORTS} ports, not {0}")]
    InvalidCount(usize),
}

/// Parses the ports to forward from a request's query string. The API server calls the parameter `ports` and the
/// kubelet calls it `port`; both names are accepted.
fn ports(query: &str) -> Result<Vec<u16>, PortsError> {
    let mut ports = Vec::new();
    let pairs = form_urlencoded::parse(query.as_bytes());
    for (_, list) in pairs.filter(|(name, _)| name == "port" || name == "ports") {
        for text in list.split(',') {
            let port = text.parse::<u16>().ok().filter(|port| *port > 0);
            ports.push(port.ok_or_else(|| PortsError::InvalidPort(text.to_owned()))?);
        }
    }
    match ports.len() {
        1..=MAX_PORTS => Ok(ports),
        count => Err(PortsError::InvalidCount(count)),
    }
}

/// Forwards one connection to each port over WebSocket channels, until all have closed.
async fn serve_channels<Io, P>(
    io: Io,
    protocol: &str,
    ports: Vec<u16>,
    options: PortForwardOptions,
    backend: P,
) where
    Io: AsyncRead + AsyncWrite + Unpin + Send,
    P: PortForwardBackend,
{
    let mut wire = Multiplexer::new(protocol);
    let mut pairs = Vec::new();
    for (index, port) in (0u8..).zip(ports) {
        pairs.push(Pair {
            port,
            input: wire.incoming(2 * index),
            data: wire.outgoing(2 * index),
            error: wire.outgoing(2 * index + 1),
        });
    }

    let disconnected = wire.disconnected();
    let session = async move {
        let open = TaskTracker::new();
        let mut forwards = Vec::new();
        for pair in pairs {
            // In the WebSocket port-forward protocol, the first message on each data and error channel is the number of
            // the forwarded port.
            let port = Bytes::copy_from_slice(&pair.port.to_le_bytes());
            let _ = pair.data.send(port.clone()).await;
            let _ = pair.error.send(port).await;
            forwards.push(forward(pair, &backend, &options, &open));
        }
        // After a disconnect, allow time to deliver the data that the client has already sent.
        let grace_expired = async {
            disconnected.cancelled().await;
            tokio::time::sleep(INPUT_DELIVERY_TIMEOUT).await;
        };
        tokio::select! {
            _ = join_all(forwards) => {}
            () = grace_expired => {}
        }
    };
    wire.drive(io, session).await;
}

async fn serve<Io, P>(io: Io, options: PortForwardOptions, backend: P)
where
    Io: AsyncRead + AsyncWrite + Send + 'static,
    P: PortForwardBackend,
{
    let (mut connection, driver) = spdy::Connection::serve(io);
    let session = async move {
        let backend = Arc::new(backend);
        let options = Arc::new(options);
        // This set owns the forwarding tasks, so that the tasks are aborted when the session ends.
        let mut forwards = JoinSet::new();
        let open = TaskTracker::new();
        let mut unpaired = Unpaired::default();
        loop {
            let next = async {
                match unpaired.deadline() {
                    Some(deadline) => timeout_at(deadline, connection.accept()).await,
                    None => Ok(connection.accept().await),
                }
            };
            let stream = match next.await {
                Ok(Some(stream)) => stream,
                Ok(None) => break,
                Err(_) => {
                    for stream in unpaired.expire() {
                        stream.sender.reset().await;
                    }
                    continue;
                }
            };
            while forwards.try_join_next().is_some() {}
            let sender = stream.sender.clone();
            match unpaired.add(stream) {
                Added::Waiting => sender.reply().await,
                Added::Pair(pair) => {
                    sender.reply().await;
                    let backend = backend.clone();
                    let options = options.clone();
                    let open = open.clone();
                    forwards.spawn(async move { forward(pair, &*backend, &options, &open).await });
                }
                Added::Rejected(reason) => {
                    tracing::debug!(reason, "rejected a port-forward stream");
                    sender.reset().await;
                }
            }
        }
        // The client has disconnected. Allow time to deliver the data that it has already sent.
        let _ = timeout(INPUT_DELIVERY_TIMEOUT, forwards.join_all()).await;
        connection.close().await;
    };
    tokio::join!(session, driver);
}

struct Pair {
    port: u16,
    input: mpsc::Receiver<Bytes>,
    data: Outgoing,
    error: Outgoing,
}

#[derive(Default)]
struct Unpaired {
    /// The forwarded connections for which only one of the two SPDY streams has arrived, keyed by the `requestID`
    /// header. Each value holds the port, the arrival time, the data stream and the error stream.
    waiting: BTreeMap<String, (u16, Instant, Option<spdy::Stream>, Option<spdy::Stream>)>,
}

enum Added {
    Waiting,
    Pair(Pair),
    Rejected(&'static str),
}

impl Unpaired {
    fn add(&mut self, stream: spdy::Stream) -> Added {
        let kind = stream.header("streamType").unwrap_or_default().to_owned();
        if kind != "data" && kind != "error" {
            return Added::Rejected("the streamType header must be data or error");
        }
        let Some(port) = stream
            .header("port")
            .and_then(|port| port.parse::<u16>().ok())
            .filter(|port| *port > 0)
        else {
            return Added::Rejected("the port header is missing or invalid");
        };

        // Pair the data stream with its error stream by the `requestID` header. Old clients omit that header, so pair
        // their streams by stream ID: the data stream's ID is the error stream's ID plus two.
        let request = match stream.header("requestID") {
            Some(request) => request.to_owned(),
            None if kind == "error" => stream.id().to_string(),
            None => stream.id().saturating_sub(2).to_string(),
        };
        if !self.waiting.contains_key(&request) && self.waiting.len() >= MAX_UNPAIRED {
            return Added::Rejected(
                "too many port-forward streams are waiting for their matching data or error stream",
            );
        }

        let (_, _, data, error) = self
            .waiting
            .entry(request.clone())
            .or_insert_with(|| (port, Instant::now(), None, None));
        let slot = if kind == "data" { data } else { error };
        if slot.is_some() {
            return Added::Rejected(
                "the port-forward request already has a stream with this streamType",
            );
        }

        *slot = Some(stream);
        match self.waiting.remove(&request) {
            Some((port, _, Some(data), Some(error))) => Added::Pair(Pair {
                port,
                input: data.data,
                data: Outgoing::Spdy(data.sender),
                error: Outgoing::Spdy(error.sender),
            }),
            Some(half) => {
                self.waiting.insert(request, half);
                Added::Waiting
            }
            None => Added::Waiting,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.waiting
            .values()
            .map(|(_, since, ..)| *since + PAIR_TIMEOUT)
            .min()
    }

    fn expire(&mut self) -> Vec<spdy::Stream> {
        let now = Instant::now();
        let expired: Vec<String> = self
            .waiting
            .iter()
            .filter(|(_, (_, since, ..))| *since + PAIR_TIMEOUT <= now)
            .map(|(request, _)| request.clone())
            .collect();
        expired
            .into_iter()
            .filter_map(|request| self.waiting.remove(&request))
            .flat_map(|(_, _, data, error)| [data, error])
            .flatten()
            .collect()
    }
}

/// Copies a port-forward client's data to the pod, then closes the write half of the connection to the pod. `open`
/// counts the connections that the same port-forward session is forwarding.
///
/// # Errors
/// Returns the error from writing to the pod. Returns `TimedOut` if the pod stops reading and thereby blocks the
/// session's other connections.
async fn copy_to_pod(
    mut input: mpsc::Receiver<Bytes>,
    mut pod: impl AsyncWrite + Unpin,
    open: &TaskTracker,
) -> io::Result<()> {
    while let Some(mut bytes) = input.recv().await {
        while !bytes.is_empty() {
            match timeout(STALL_TIMEOUT, pod.write_buf(&mut bytes)).await {
                Ok(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(error),
                // The write to the pod timed out. Give up only if this connection is blocking others: its input queue
                // is full, which stops the session from reading, and the session has other connections.
                Err(_) if input.capacity() == 0 && open.len() > 1 => {
                    let cause = format!(
                        "the pod read no data from this connection for {} s, which blocked the other connections \
                         of the port-forward session",
                        STALL_TIMEOUT.as_secs()
                    );
                    return Err(io::Error::new(io::ErrorKind::TimedOut, cause));
                }
                Err(_) => {}
            }
        }
    }
    pod.shutdown().await
}

/// Connects to the pod's port and copies data in both directions for one forwarded connection. `open` counts the
/// connections that the same port-forward session is forwarding.
async fn forward<P: PortForwardBackend>(
    pair: Pair,
    backend: &P,
    options: &PortForwardOptions,
    open: &TaskTracker,
) {
    let _counted = open.token();
    let Pair {
        port,
        input,
        data,
        error,
    } = pair;
    let failure = match backend.connect(port).await {
        Ok(stream) => {
            let (mut from_pod, to_pod) = tokio::io::split(stream);
            let inward = copy_to_pod(input, to_pod, open);
            let outward = async {
                let mut buffer = BytesMut::new();
                loop {
                    buffer.reserve(CHUNK_BYTES);
                    if (&mut from_pod)
                        .take(CHUNK_BYTES as u64)
                        .read_buf(&mut buffer)
                        .await?
                        == 0
                    {
                        break;
                    }
                    // Data that the client no longer accepts is discarded, so that the pod reads the rest of its input.
                    let _ = data.send(buffer.split().freeze()).await;
                }
                data.finish().await;
                io::Result::Ok(())
            };
            tokio::pin!(inward, outward);
            // The connection ends when the pod closes it, or when the client has left and its data is delivered. A
            // half-close from the client does not end it.
            let result = tokio::select! {
                result = &mut outward => result,
                result = &mut inward => match result {
                    Ok(()) => tokio::select! {
                        result = outward => result,
                        () = data.closed() => Ok(()),
                    },
                    Err(error) => Err(error),
                },
            };
            // Over SPDY, do not report a connection error on the error stream, because kubectl would then close the
            // session's other connections too.
            match result {
                Ok(()) => None,
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    tracing::warn!(pod = options.pod, port, %error, "closed a stalled port-forward connection");
                    // A WebSocket channel cannot be closed individually, so an error message is the only way to tell
                    // the client that this connection has ended.
                    matches!(data, Outgoing::Channel { .. }).then(|| error.to_string())
                }
                Err(error) => {
                    tracing::debug!(port, %error, "port-forward connection failed");
                    None
                }
            }
        }
        Err(error) => Some(error.to_string()),
    };
    if let Some(reason) = failure {
        let message = format!(
            "error forwarding port {port} to pod {}, uid {}: {reason}",
            options.pod, options.uid
        );
        let _ = error.send(Bytes::from(message)).await;
    }
    error.finish().await;
    data.finish().await;
}

#[cfg(test)]
mod tests;
