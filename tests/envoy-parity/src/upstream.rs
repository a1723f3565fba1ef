//! Upstream servers for the Envoy parity tests. Each request tells the server how to respond, and the servers record
//! every request.
//!
//! The request's `x-plan` header lists actions for individual hosts or for all hosts (`*`), for example
//! `0=503,200;*=reset`. The first request with a given `x-key` header gets the first action, the second request gets
//! the second action, and so on. The last action repeats. An action is one of the following:
//!
//! - A status code: respond with that status.
//! - `reset`: reset the connection.
//! - `close`: close the connection without a response.
//! - `half`: send a truncated body, and then close the connection.
//! - `204-long`: send a 204 response with a body, which HTTP forbids.
//! - `hang`: do not respond.
//! - `raw-NAME`: send one of the [`unusual`] responses.
//!
//! An action may add a delay (`+after:MS`) or response headers (`503+retry-after:1`).
//!
//! The `http2` module serves TLS and HTTP/2 with hyper. Plaintext HTTP/1.1 is served without an HTTP library, which
//! gives control over every byte. Such a connection may start with a PROXY protocol header (`proxy_protocol`).

mod http2;
mod proxy_protocol;
mod services;
pub mod unusual;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::client::{Head, read_body, read_head};

/// Longest time for which a test upstream holds a request without responding when it is told to `hang`. The limit
/// ensures that no task outlives its test.
const MAX_HANG_DURATION: Duration = Duration::from_secs(60);

/// One request that reached an upstream.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub key: String,
    pub host: usize,
    pub at: Instant,
    /// The request line, headers and body as received.
    pub request: Value,
}

#[derive(Default)]
struct State {
    attempts: Vec<Attempt>,
    counts: BTreeMap<(String, String), usize>,
}

/// The upstream servers of one case.
#[derive(Clone, Default)]
pub struct Upstreams {
    state: Arc<Mutex<State>>,
}

impl Upstreams {
    /// Starts a server on each address. The servers run until the runtime shuts down.
    pub async fn start(hosts: &[SocketAddr]) -> Result<Upstreams> {
        let upstreams = Upstreams::default();
        for (number, at) in hosts.iter().enumerate() {
            let listener = TcpListener::bind(at)
                .await
                .with_context(|| format!("failed to listen on {at}"))?;
            let upstreams = upstreams.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let upstreams = upstreams.clone();
                    tokio::spawn(async move {
                        // Ignore connection errors, because in many test cases the proxy is expected to disconnect from
                        // the upstream.
                        let _ = upstreams.connection(stream, number).await;
                    });
                }
            });
        }
        Ok(upstreams)
    }

    /// Returns the requests that the upstream servers have received whose `x-key` header starts with `key`, in order of
    /// arrival.
    pub fn attempts(&self, key: &str) -> Vec<Attempt> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let has_key = |attempt: &&Attempt| attempt.key.starts_with(key);
        state.attempts.iter().filter(has_key).cloned().collect()
    }

    async fn connection(&self, mut stream: TcpStream, host: usize) -> Result<()> {
        stream.set_nodelay(true)?;
        let proxy_header = match first_bytes(&stream).await? {
            [0x16, ..] => return http2::serve_tls(self, stream, host).await,
            [b'P', b'R', b'I'] => return http2::serve(self, stream, host, None, true).await,
            [b'P', b'R', b'O'] => Some(proxy_protocol::read_v1(&mut stream).await?),
            [b'\r', ..] => Some(proxy_protocol::read_v2(&mut stream).await?),
            _ => None,
        };
        let mut buffer = Vec::new();
        loop {
            let Some(head) = read_head(&mut stream, &mut buffer).await? else {
                return Ok(());
            };
            if head.get("upgrade").is_some() {
                self.record(&head, host, &[], proxy_header.as_ref());
                return upgraded(stream, &head).await;
            }
            let body = read_body(&mut stream, &mut buffer, &head, false).await?;
            let action = self.record(&head, host, &body, proxy_header.as_ref());
            if !perform(&mut stream, &head, host, &action).await? {
                return Ok(());
            }
        }
    }

    fn record(
        &self,
        head: &Head,
        host: usize,
        body: &[u8],
        proxy_header: Option<&Value>,
    ) -> String {
        let mut headers: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, value) in &head.headers {
            headers.entry(name.clone()).or_default().push(value.clone());
        }
        let mut request = json!({
            "line": head.line,
            "headers": headers,
            "body": String::from_utf8_lossy(body),
        });
        if let Some(proxy_header) = proxy_header {
            request["announced"] = proxy_header.clone();
        }
        let key = head.get("x-key").unwrap_or_default();
        self.plan(key, head.get("x-plan").unwrap_or_default(), host, request)
    }

    /// Records a request that upstream number `host` received, and returns the action with which to respond. The action
    /// is looked up in `plan`, which is the value of the request's `x-plan` header.
    fn plan(&self, key: &str, plan: &str, host: usize, request: Value) -> String {
        let key = key.to_owned();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.attempts.push(Attempt {
            key: key.clone(),
            host,
            at: Instant::now(),
            request,
        });
        let host_key = host.to_string();
        let entries = || plan.split(';').filter_map(|entry| entry.split_once('='));
        let entry = entries()
            .find(|(name, _)| *name == host_key)
            .or_else(|| entries().find(|(name, _)| *name == "*"));
        let Some((name, actions)) = entry else {
            return "200".to_owned();
        };
        let count = state.counts.entry((key, name.to_owned())).or_insert(0);
        let number = *count;
        *count += 1;
        let actions: Vec<&str> = actions.split(',').collect();
        actions[number.min(actions.len() - 1)].to_owned()
    }
}

/// Peeks at enough of a connection's first bytes to identify its protocol.
async fn first_bytes(stream: &TcpStream) -> Result<[u8; 3]> {
    let mut first = [0; 3];
    loop {
        let count = stream.peek(&mut first).await?;
        // The first byte identifies the protocol unless that byte is `P`. The HTTP/2 preface, the PROXY protocol header
        // and some HTTP/1.1 methods all start with `P`.
        if count == 0 || count == first.len() || first[0] != b'P' {
            return Ok(first);
        }
        stream.readable().await?;
        tokio::task::yield_now().await;
    }
}

/// Responds to an HTTP/1.1 request as `action` specifies, for example with a status code, a reset or a hang. The action
/// comes from the request's `x-plan` header. Returns false if the connection must be closed.
async fn perform(stream: &mut TcpStream, head: &Head, host: usize, action: &str) -> Result<bool> {
    let mut parts = action.split('+');
    let kind = parts.next().unwrap_or("200");
    let mut headers = String::new();
    for part in parts {
        let (name, value) = part
            .split_once(':')
            .context("an action modifier must be NAME:VALUE")?;
        if name == "after" {
            tokio::time::sleep(Duration::from_millis(value.parse()?)).await;
        } else {
            headers.push_str(&format!("{name}: {value}\r\n"));
        }
    }

    if let Some(name) = kind.strip_prefix("raw-") {
        let response = unusual::response(name).context("unknown response")?;
        stream.write_all(response.as_bytes()).await?;
        return Ok(!name.starts_with("closed"));
    }
    match kind {
        "reset" => {
            // Closing with a linger time of 0 sends a TCP reset.
            nix::sys::socket::setsockopt(
                stream,
                nix::sys::socket::sockopt::Linger,
                &nix::libc::linger {
                    l_onoff: 1,
                    l_linger: 0,
                },
            )?;
            return Ok(false);
        }
        "close" => return Ok(false),
        "hang" => {
            let mut byte = [0];
            let closed = stream.read(&mut byte);
            let _ = tokio::time::timeout(MAX_HANG_DURATION, closed).await;
            return Ok(false);
        }
        "half" => {
            let text =
                format!("HTTP/1.1 200 OK\r\nx-host: {host}\r\ncontent-length: 100\r\n\r\nhalf");
            stream.write_all(text.as_bytes()).await?;
            return Ok(false);
        }
        _ => {}
    }

    let status = kind.split('-').next().unwrap_or(kind);
    let bodiless = matches!(kind, "204" | "304");
    let body = if bodiless {
        String::new()
    } else {
        format!("host {host}\n")
    };
    let length = if bodiless {
        String::new()
    } else {
        format!("content-length: {}\r\n", body.len())
    };

    let mut text = format!("HTTP/1.1 {status} Scripted\r\nx-host: {host}\r\n{headers}{length}\r\n");
    if !head.line.starts_with("HEAD ") {
        text.push_str(&body);
    }
    stream.write_all(text.as_bytes()).await?;
    Ok(true)
}

/// Accepts a protocol upgrade and echoes all data.
async fn upgraded(mut stream: TcpStream, head: &Head) -> Result<()> {
    let protocol = head.get("upgrade").unwrap_or_default();
    let text = format!(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n\r\n"
    );
    stream.write_all(text.as_bytes()).await?;
    let mut buffer = [0; 1024];
    loop {
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        stream.write_all(&buffer[..count]).await?;
    }
}
