//! Simulated HTTP clients that send requests sequentially. Some reuse connections, some cancel requests, and some use
//! HTTP/2.

use std::cell::Cell;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use trireme_check::traffic::{Request, RequestOutcome};

use super::objects::host;
use super::plan::ROUTE_TIMEOUT_MS;
use super::record::{Record, now_ms};
use super::topology::{MAIN, SWITCH, VERSION_HEADER, proxy_name};
use super::wire::Http1Connection;
use crate::sim::{Exit, TcpStream};

/// Client timeout. It exceeds the route timeout to allow for connecting to a proxy that is restarting, and for the
/// round trip.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(ROUTE_TIMEOUT_MS + 4_000);
/// How long to check an idle connection for unsolicited bytes before reusing it.
const IDLE_CHECK_TIMEOUT: Duration = Duration::from_millis(1);

pub struct Client {
    pub proxy: u64,
    pub port: u16,
    pub http2: bool,
    pub seed: u64,
    pub think_ms: u64,
    /// The ID of the latest request of any client.
    pub last_id: Rc<Cell<u64>>,
    pub record: Record,
    pub phase: watch::Receiver<Phase>,
}

/// Tells the simulated clients whether to wait, send requests or stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Wait,
    Send,
    Stop,
}

enum Connection {
    Http1(Http1Connection<TcpStream>),
    Http2(SendRequest<Full<Bytes>>),
}

/// The parameters of one request.
struct RequestSpec {
    id: u64,
    proxy: u64,
    service: &'static str,
    body: &'static str,
}

impl RequestSpec {
    fn method(&self) -> &'static str {
        if self.body.is_empty() { "GET" } else { "POST" }
    }

    fn path(&self) -> String {
        format!("/{}/{}", self.service, self.id)
    }
}

/// The outcome of a request, and the version of the route configuration that handled it, as reported in a response
/// header.
type RequestResult = (RequestOutcome, Option<u64>);

pub async fn run(mut client: Client) -> Exit {
    client.phase.wait_for(|phase| *phase != Phase::Wait).await?;
    let mut random = ChaCha8Rng::seed_from_u64(client.seed);
    let mut pooled: Option<Connection> = None;
    while *client.phase.borrow() == Phase::Send {
        let think = Duration::from_millis(random.random_range(0..=2 * client.think_ms));
        tokio::time::sleep(think).await;
        pooled = still_open(&client, pooled).await;
        client.last_id.update(|id| id + 1);
        let id = client.last_id.get();
        let is_main = random.random_bool(0.8);
        let spec = RequestSpec {
            id,
            proxy: client.proxy,
            service: if is_main { MAIN } else { SWITCH },
            body: match id.is_multiple_of(3) {
                true => "a body to keep for retries",
                false => "",
            },
        };

        let cancels = random.random_bool(0.1);
        let timeout = match cancels {
            true => Duration::from_millis(random.random_range(1..=150)),
            false => CLIENT_TIMEOUT,
        };
        let began_ms = now_ms();
        let result = tokio::time::timeout(timeout, send(&client, &mut pooled, &spec)).await;
        if cancels && result.is_err() {
            // Only an HTTP/2 connection survives the cancellation of a request.
            pooled = pooled.filter(|_| client.http2);
            client.record.cancelled(client.proxy, id);
            continue;
        }
        let (outcome, configuration) = result.unwrap_or((RequestOutcome::TimedOut, None));
        if !matches!(outcome, RequestOutcome::Responded { .. }) || random.random_bool(0.2) {
            pooled = None;
        }

        client.record.ended(Request {
            id,
            proxy: client.proxy,
            cluster: if is_main { MAIN } else { "" }.to_owned(),
            began_ms,
            ended_ms: now_ms(),
            outcome,
            configuration,
        });
    }
    Ok(())
}

/// Returns the pooled connection for reuse, or `None` if it has been closed. Receiving unsolicited bytes on the idle
/// connection is a violation.
async fn still_open(client: &Client, pooled: Option<Connection>) -> Option<Connection> {
    match pooled? {
        Connection::Http1(mut connection) => {
            match tokio::time::timeout(IDLE_CHECK_TIMEOUT, connection.fill()).await {
                Err(_) => Some(Connection::Http1(connection)),
                Ok(Ok(true)) => {
                    let message = format!("{} sent unsolicited bytes", proxy_name(client.proxy));
                    client.record.violation(message);
                    None
                }
                Ok(_) => None,
            }
        }
        Connection::Http2(mut sender) => {
            let ready = tokio::time::timeout(IDLE_CHECK_TIMEOUT, sender.ready()).await;
            matches!(ready, Ok(Ok(()))).then_some(Connection::Http2(sender))
        }
    }
}

async fn connect(client: &Client) -> Option<Connection> {
    let stream = TcpStream::connect((proxy_name(client.proxy), client.port)).await;
    let stream = stream.ok()?;
    if !client.http2 {
        return Some(Connection::Http1(Http1Connection::new(stream)));
    }
    let io = TokioIo::new(stream);
    let (sender, connection) = handshake(TokioExecutor::new(), io).await.ok()?;
    tokio::task::spawn_local(async move { connection.await.ok() });
    Some(Connection::Http2(sender))
}

async fn send(
    client: &Client,
    pooled: &mut Option<Connection>,
    spec: &RequestSpec,
) -> RequestResult {
    if pooled.is_none() {
        *pooled = connect(client).await;
    }
    match pooled {
        None => (RequestOutcome::Closed, None),
        Some(Connection::Http1(connection)) => {
            let (outcome, configuration, close) = send_http1(connection, spec).await;
            if close {
                *pooled = None;
            }
            (outcome, configuration)
        }
        Some(Connection::Http2(sender)) => send_http2(sender, spec).await,
    }
}

/// Sends an HTTP/1.1 request. Returns the outcome, the route version, and whether the connection must be closed.
async fn send_http1(
    connection: &mut Http1Connection<TcpStream>,
    spec: &RequestSpec,
) -> (RequestOutcome, Option<u64>, bool) {
    let request = format!(
        "{} {} HTTP/1.1\r\nhost: {}\r\nx-request-number: {}\r\nx-proxy: {}\r\ncontent-length: {}\r\n\r\n{}",
        spec.method(),
        spec.path(),
        host(spec.service),
        spec.id,
        spec.proxy,
        spec.body.len(),
        spec.body,
    );
    if connection.write(&request).await.is_err() {
        return (RequestOutcome::Closed, None, true);
    }

    let head = match connection.head().await {
        Ok(Some(head)) => head,
        Ok(None) => return (RequestOutcome::Closed, None, true),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {
            return (RequestOutcome::Closed, None, true);
        }
        Err(_) => return (RequestOutcome::Truncated, None, true),
    };
    let configuration = head.number(VERSION_HEADER);
    let Some(status) = head.status() else {
        return (RequestOutcome::Surplus, None, true);
    };

    let Ok(body) = connection.body(&head).await else {
        return (RequestOutcome::Truncated, configuration, true);
    };
    if connection.surplus() > 0 {
        return (RequestOutcome::Surplus, configuration, true);
    }

    let close = head.get("connection") == Some("close");
    let outcome = RequestOutcome::Responded { status, body };
    (outcome, configuration, close)
}

async fn send_http2(sender: &mut SendRequest<Full<Bytes>>, spec: &RequestSpec) -> RequestResult {
    let request = http::Request::builder()
        .method(spec.method())
        .uri(format!("http://{}{}", host(spec.service), spec.path()))
        .header("x-request-number", spec.id)
        .header("x-proxy", spec.proxy)
        .body(Full::new(Bytes::from_static(spec.body.as_bytes())));
    let Ok(request) = request else {
        return (RequestOutcome::Surplus, None);
    };

    let response = match sender.send_request(request).await {
        Ok(response) => response,
        // Response headers that are still queued are lost when their stream is reset.
        Err(error) if was_reset(&error) => return (RequestOutcome::Truncated, None),
        Err(_) => return (RequestOutcome::Closed, None),
    };
    let (head, body) = response.into_parts();
    let version = head.headers.get(VERSION_HEADER);
    let version = version.and_then(|value| value.to_str().ok()?.parse().ok());
    match body.collect().await {
        Err(_) => (RequestOutcome::Truncated, version),
        Ok(body) => {
            let body = String::from_utf8_lossy(&body.to_bytes()).into_owned();
            let status = head.status.as_u16();
            (RequestOutcome::Responded { status, body }, version)
        }
    }
}

fn was_reset(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error);
    let cause = cause.and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(h2::Error::is_reset)
}
