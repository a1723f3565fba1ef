//! Simulated HTTP clients that send requests sequentially. Some reuse connections, some cancel requests, and some use
//! HTTP/2.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use trireme_check::traffic::{Request, RequestOutcome};

use super::objects::host;
use super::plan::ROUTE_TIMEOUT_MS;
use super::record::{Record, now_ms};
use super::topology::{MAIN, SWITCH, VERSION_HEADER, proxy_name};
use super::wire::Reader;
use crate::sim::{Exit, TcpStream};

/// Client timeout. It exceeds the route timeout to allow for connecting to a proxy that is restarting, and for the
/// round trip.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(ROUTE_TIMEOUT_MS + 4_000);
/// How long to check an idle connection for unsolicited bytes before reusing it.
const IDLE_CHECK_TIMEOUT: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub struct Client {
    pub proxy: u64,
    pub port: u16,
    pub http2: bool,
    pub seed: u64,
    pub think_ms: u64,
    pub numbers: Arc<AtomicU64>,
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
    Http1(Reader<TcpStream>),
    Http2(SendRequest<Full<Bytes>>),
}

/// The parameters of one request.
struct RequestSpec {
    id: u64,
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
        let id = client.numbers.fetch_add(1, Ordering::Relaxed);
        let spec = RequestSpec {
            id,
            service: if random.random_bool(0.8) {
                MAIN
            } else {
                SWITCH
            },
            body: match id.is_multiple_of(3) {
                true => "a body to keep for retries",
                false => "",
            },
        };

        let cancel_after = match random.random_bool(0.1) {
            true => Some(Duration::from_millis(random.random_range(1..=150))),
            false => None,
        };
        let began_ms = now_ms();
        let sending = send(&client, &mut pooled, &spec);
        let result = tokio::time::timeout(cancel_after.unwrap_or(CLIENT_TIMEOUT), sending).await;
        let (outcome, configuration) = match result {
            Ok(result) => result,
            Err(_) => {
                if !matches!(pooled, Some(Connection::Http2(_))) {
                    pooled = None;
                }
                if cancel_after.is_some() {
                    let mut recorded = client.record.lock();
                    recorded.cancelled += 1;
                    recorded.note(
                        format_args!("client of {}", proxy_name(client.proxy)),
                        format_args!("request {id} cancelled"),
                    );
                    continue;
                }
                (RequestOutcome::TimedOut, None)
            }
        };
        if !matches!(outcome, RequestOutcome::Responded { .. }) || random.random_bool(0.2) {
            pooled = None;
        }

        client.record.ended(Request {
            id,
            proxy: client.proxy,
            cluster: match spec.service {
                MAIN => MAIN.to_owned(),
                _ => String::new(),
            },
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
                    let proxy = proxy_name(client.proxy);
                    client
                        .record
                        .violation(format_args!("{proxy} sent unsolicited bytes"));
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
        return Some(Connection::Http1(Reader::new(stream)));
    }
    let io = TokioIo::new(stream);
    let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .ok()?;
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
            let result = send_http1(client, connection, spec).await;
            let (outcome, configuration, close) = result;
            if close {
                *pooled = None;
            }
            (outcome, configuration)
        }
        Some(Connection::Http2(sender)) => send_http2(client, sender, spec).await,
    }
}

/// Sends an HTTP/1.1 request. Returns the outcome, the route version, and whether the connection must be closed.
async fn send_http1(
    client: &Client,
    connection: &mut Reader<TcpStream>,
    spec: &RequestSpec,
) -> (RequestOutcome, Option<u64>, bool) {
    let request = format!(
        "{} {} HTTP/1.1\r\nhost: {}\r\nx-request-number: {}\r\nx-proxy: {}\r\ncontent-length: {}\r\n\r\n{}",
        spec.method(),
        spec.path(),
        host(spec.service),
        spec.id,
        client.proxy,
        spec.body.len(),
        spec.body,
    );
    if connection
        .stream
        .write_all(request.as_bytes())
        .await
        .is_err()
    {
        return (RequestOutcome::Closed, None, true);
    }

    let head = match connection.head().await {
        Ok(Some(head)) => head,
        Ok(None) => return (RequestOutcome::Closed, None, true),
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {
            return (RequestOutcome::Closed, None, true);
        }
        Err(_) => return (RequestOutcome::Truncated, None, true),
    };
    let configuration = head.number(VERSION_HEADER);
    let status = head
        .first_line
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    let Some(status) = status else {
        return (RequestOutcome::Surplus, None, true);
    };

    let Ok(body) = connection.body(&head).await else {
        return (RequestOutcome::Truncated, configuration, true);
    };
    if connection.surplus() > 0 {
        return (RequestOutcome::Surplus, configuration, true);
    }

    let close = head.get("connection") == Some("close");
    (
        RequestOutcome::Responded { status, body },
        configuration,
        close,
    )
}

async fn send_http2(
    client: &Client,
    sender: &mut SendRequest<Full<Bytes>>,
    spec: &RequestSpec,
) -> RequestResult {
    let request = http::Request::builder()
        .method(spec.method())
        .uri(format!("http://{}{}", host(spec.service), spec.path()))
        .header("x-request-number", spec.id)
        .header("x-proxy", client.proxy)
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
