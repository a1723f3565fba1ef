//! `trireme dashboard`: serves the dashboard on a local port and proxies its API requests to any reachable server, as
//! the kubeconfig's user.
//!
//! Every local process and every website open in a local browser can reach that port. The proxy therefore forwards a
//! request only if the request carries a secret. The dashboard page reads the secret from the link that this command
//! prints, and sends the secret as a bearer token.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use clap::Args;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use trireme_model::status::Status;

use crate::connect::{ClusterFlags, Connection};
use crate::rest;

/// Maximum number of connections. A browser uses six connections, plus one for each open pod terminal.
const MAX_CONNECTIONS: usize = 256;
/// Timeout for connecting to one API server. When it expires, the proxy tries the next server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Prefix of the WebSocket subprotocol that carries a bearer token.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

type Body = Either<Incoming, Full<Bytes>>;

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Port to listen on, on 127.0.0.1 [default: a free port]
    #[arg(long)]
    port: Option<u16>,
}

struct Relay {
    secret: String,
    /// API client, used here to keep the list of cluster members up to date.
    client: trireme_client::Client,
    /// Index of the server that last accepted a connection.
    preferred: AtomicUsize,
    connection: Connection,
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    // Fetch the credentials now, so that a failing exec plugin is reported in the terminal instead of the browser.
    connection.access.credentials().headers().await?;
    let client = connection.client()?;
    match client.cluster_status().await {
        Err(error) if error.is_transient() => return Err(error.into()),
        // This request only checks connectivity. A success or a non-transient error both show that a server is
        // reachable.
        _ => {}
    }

    let relay = Arc::new(Relay {
        secret: format!("{:032x}", rand::random::<u128>()),
        client,
        preferred: AtomicUsize::new(0),
        connection,
    });
    let port = options.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener
        .with_context(|| format!("failed to listen on port {port} (choose another with --port)"))?;
    let address = listener.local_addr()?;
    println!(
        "http://{address}{}#token={}",
        trireme_dashboard::ROOT,
        relay.secret
    );
    eprintln!(
        "Open this link in a browser. Any user of this machine who has the link gets your permissions. Press \
         Ctrl-C to stop."
    );

    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let slot = slots.clone().acquire_owned().await?;
        let (stream, _) = listener
            .accept()
            .await
            .context("failed to accept a connection")?;
        stream.set_nodelay(true).ok();
        let relay = relay.clone();
        let service = hyper::service::service_fn(move |request| relay.clone().handle(request));
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        tokio::spawn(async move {
            let _slot = slot;
            if let Err(error) = connection.await {
                tracing::debug!(%error, "browser connection failed");
            }
        });
    }
}

fn error_response(status: &Status) -> Response<Body> {
    let mut response = Response::new(Either::Right(Full::from(status.to_value().to_string())));
    *response.status_mut() = StatusCode::from_u16(status.code).unwrap_or(StatusCode::BAD_GATEWAY);
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Compares two byte strings in constant time.
fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    let differences = one
        .iter()
        .zip(other)
        .fold(0, |all, (one, other)| all | (one ^ other));
    one.len() == other.len() && differences == 0
}

impl Relay {
    /// Returns true if the request carries the secret token from the dashboard link. Removes the token from the
    /// headers, so that it is not forwarded to the API server.
    fn authenticate(&self, headers: &mut HeaderMap) -> bool {
        if let Some(presented) = headers.remove(header::AUTHORIZATION) {
            return constant_time_eq(
                presented.as_bytes(),
                format!("Bearer {}", self.secret).as_bytes(),
            );
        }
        let offered = headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
        let offered = offered
            .as_ref()
            .and_then(|value| value.to_str().ok()?.split_once(TOKEN_PROTOCOL));
        let (protocols, presented) = offered.unwrap_or_default();
        if let Ok(protocols) = HeaderValue::from_str(protocols.trim_end_matches([',', ' '])) {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols);
        }
        constant_time_eq(
            presented.as_bytes(),
            URL_SAFE_NO_PAD.encode(&self.secret).as_bytes(),
        )
    }

    async fn handle(self: Arc<Self>, mut request: Request<Incoming>) -> Result<Response<Body>, !> {
        if let Some(file) = trireme_dashboard::file(request.uri().path()) {
            return Ok(file.map(|bytes| Either::Right(Full::new(bytes))));
        }
        if !self.authenticate(request.headers_mut()) {
            return Ok(error_response(&Status::unauthorized()));
        }
        // Remove the `Origin` header. It contains this proxy's address, so the API server would treat the request as
        // cross-origin.
        request.headers_mut().remove(header::ORIGIN);
        let result = self.forward(request).await;
        Ok(result
            .unwrap_or_else(|error| error_response(&Status::unavailable(format!("{error:#}")))))
    }

    async fn forward(&self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        let browser = hyper::upgrade::on(&mut request);
        let credentials = self.connection.access.credentials();
        let headers = credentials.headers().await?;
        request.headers_mut().extend(HeaderMap::clone(&headers));
        let mut response = self
            .connect_to_any_server()
            .await?
            .send_request(request)
            .await?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => {
                let server = hyper::upgrade::on(&mut response);
                tokio::spawn(async move {
                    let mut browser = TokioIo::new(browser.await?);
                    let mut server = TokioIo::new(server.await?);
                    anyhow::Ok(tokio::io::copy_bidirectional(&mut browser, &mut server).await?)
                });
            }
            StatusCode::UNAUTHORIZED => credentials.invalidate(),
            // This server may be partitioned from the other servers, so prefer the next server for later requests.
            StatusCode::SERVICE_UNAVAILABLE => _ = self.preferred.fetch_add(1, Ordering::Relaxed),
            _ => {}
        }
        Ok(response.map(Either::Left))
    }

    async fn connect_to_any_server(&self) -> Result<SendRequest<Incoming>> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        let known = self.client.known_servers().borrow().clone();
        let servers = known.candidates(self.client.servers());
        for step in 0..servers.len() {
            let index = (first + step) % servers.len();
            let address = &servers[index];
            let connecting = rest::connect(&self.connection, address);
            match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
                Ok(Ok(sender)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(sender);
                }
                Ok(Err(error)) => failures.push(format!("{address}: {error}")),
                Err(_) => failures.push(format!("{address}: connection timed out")),
            }
        }
        anyhow::bail!("failed to connect to any server ({})", failures.join("; "))
    }
}
