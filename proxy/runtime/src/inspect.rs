//! Envoy's TLS inspector and HTTP inspector listener filters, which detect a connection's protocol from its first
//! bytes. They run only if the choice of filter chain depends on their result. Running them unnecessarily would stall
//! protocols in which the server speaks first, because the client sends nothing to inspect.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use trireme_http_codec::h1::Transport;
use trireme_proxy_core::config::Listener;

use crate::client_hello::{self, ClientHello, PeekResult};
use crate::detect::{self, Detected};

/// Envoy's default listener filter timeout.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The result of inspecting a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// True if the connection uses TLS.
    pub tls: bool,
    /// SNI from the ClientHello.
    pub server_name: Option<String>,
    /// ALPN protocols from the ClientHello, or the detected HTTP version.
    pub protocols: Vec<String>,
}

/// The inspectors to run on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inspectors {
    /// Run the TLS inspector.
    pub tls: bool,
    /// Run the HTTP inspector, which detects plaintext HTTP.
    pub http: bool,
}

/// Returns which protocol inspectors (TLS, HTTP) must read the first bytes of a connection to `destination`. An
/// inspector runs only if the listener enables it and a filter chain that could match the connection depends on its
/// result.
#[must_use]
pub fn needed_inspectors(listener: &Listener, destination: SocketAddr) -> Inspectors {
    let filters = &listener.listener_filters;
    let mut inspectors = Inspectors {
        tls: filters.tls_inspector && !filters.tls_inspector_disabled.contains(destination.port()),
        http: filters.http_inspector
            && !filters.http_inspector_disabled.contains(destination.port()),
    };
    if !inspectors.tls && !inspectors.http {
        return inspectors;
    }

    let exact = listener
        .filter_chains
        .iter()
        .any(|chain| chain.matches.destination_port == Some(destination.port()));
    let mut candidates =
        listener
            .filter_chains
            .iter()
            .filter(|chain| match chain.matches.destination_port {
                Some(port) => port == destination.port(),
                None => !exact,
            });

    let mut tls = false;
    let mut http = false;
    for chain in &mut candidates {
        let matches = &chain.matches;
        let by_protocol = !matches.application_protocols.is_empty();
        tls |= by_protocol
            || !matches.server_names.is_empty()
            || !matches.transport_protocol.is_empty();
        http |= by_protocol;
    }

    inspectors.tls &= tls;
    inspectors.http &= http;
    inspectors
}

/// Classifies the bytes read so far. Returns `None` if more bytes are needed.
fn classify(bytes: &[u8], inspectors: Inspectors) -> Option<Inspection> {
    if inspectors.tls {
        match detect::is_tls(bytes) {
            Detected::Undecided => return None,
            Detected::Tls => {
                return match client_hello::peek(bytes) {
                    PeekResult::Incomplete => None,
                    PeekResult::NotTls => Some(Inspection::default()),
                    PeekResult::Hello(ClientHello {
                        server_name,
                        protocols,
                    }) => Some(Inspection {
                        tls: true,
                        server_name,
                        protocols,
                    }),
                };
            }
            _ => {}
        }
    }

    if inspectors.http {
        let protocol = match detect::http(bytes) {
            Detected::Undecided => return None,
            Detected::Http1 => {
                let line = bytes
                    .split(|byte| *byte == b'\n')
                    .next()
                    .unwrap_or_default();
                if line.strip_suffix(b"\r").unwrap_or(line).ends_with(b"1.0") {
                    "http/1.0"
                } else {
                    "http/1.1"
                }
            }
            Detected::Http2 => "h2c",
            _ => return Some(Inspection::default()),
        };
        return Some(Inspection {
            protocols: vec![protocol.into()],
            ..Inspection::default()
        });
    }
    Some(Inspection::default())
}

/// Reads until the inspectors reach a result or the input ends.
///
/// # Errors
/// Fails if the connection fails, closes without sending a byte, or exceeds the listener filter timeout.
pub async fn inspect(
    transport: &mut Transport,
    listener: &Listener,
    inspectors: Inspectors,
) -> io::Result<Inspection> {
    if !inspectors.tls && !inspectors.http {
        return Ok(Inspection::default());
    }
    let reading = async {
        loop {
            if let Some(inspection) = classify(&transport.input, inspectors) {
                return Ok(inspection);
            }
            if fill(transport).await? == 0 {
                if transport.input.is_empty() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                return Ok(Inspection::default());
            }
        }
    };

    let filters = &listener.listener_filters;
    let timeout = filters.timeout.unwrap_or(TIMEOUT);
    if timeout.is_zero() {
        return reading.await;
    }

    match tokio::time::timeout(timeout, reading).await {
        Ok(inspection) => inspection,
        Err(_) if filters.continue_on_timeout => Ok(Inspection::default()),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

async fn fill(transport: &mut Transport) -> io::Result<usize> {
    std::future::poll_fn(|context| transport.poll_fill(context)).await
}

/// Returns true if the client starts HTTP/2 with prior knowledge. Reads no more than is needed to decide.
///
/// # Errors
/// Returns the connection's I/O error.
pub async fn is_http2(transport: &mut Transport) -> io::Result<bool> {
    loop {
        let available = transport.input.len().min(detect::PREFACE.len());
        if transport.input[..available] != detect::PREFACE[..available] {
            return Ok(false);
        }
        if available == detect::PREFACE.len() {
            return Ok(true);
        }
        if fill(transport).await? == 0 {
            return Ok(false);
        }
    }
}
