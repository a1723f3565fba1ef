//! A raw HTTP/1.1 client for the Envoy parity tests. It sends exactly the bytes that a test specifies, and returns
//! responses unmodified.

pub mod http2;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Timeout for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// Maximum size of a message head (start line and headers). It is well above the size at which the proxies return 431.
const MAX_HEAD_BYTES: usize = 256 * 1024;

/// The start line and headers of an HTTP/1.1 message. The header names are converted to lower case.
#[derive(Clone, Debug, Default)]
pub struct Head {
    pub line: String,
    pub headers: Vec<(String, String)>,
}

impl Head {
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut matching = self.headers.iter().filter(|(key, _)| key == name);
        matching.next().map(|(_, value)| value.as_str())
    }
}

/// A request as it is sent on the wire.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    pub target: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Request {
    pub fn get(target: &str) -> Request {
        Request {
            method: "GET".to_owned(),
            target: target.to_owned(),
            headers: vec![("host".to_owned(), "oracle.test".to_owned())],
            body: String::new(),
        }
    }

    pub fn method(mut self, method: &str) -> Request {
        self.method = method.to_owned();
        self
    }

    /// Sets a header, replacing any existing headers with the same name.
    pub fn header(mut self, name: &str, value: &str) -> Request {
        self.headers.retain(|(key, _)| key != name);
        self.append_header(name, value)
    }

    /// Appends a header, keeping any existing headers with the same name.
    pub fn append_header(mut self, name: &str, value: &str) -> Request {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn plan(self, plan: &str) -> Request {
        self.header("x-plan", plan)
    }

    pub fn body(mut self, body: &str) -> Request {
        self.body = body.to_owned();
        self
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut text = format!("{} {} HTTP/1.1\r\n", self.method, self.target);
        for (name, value) in &self.headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        if !self.body.is_empty() {
            text.push_str(&format!("content-length: {}\r\n", self.body.len()));
        }
        text.push_str("\r\n");
        text.push_str(&self.body);
        text.into_bytes()
    }
}

/// A received response.
#[derive(Clone, Debug)]
pub struct Response {
    /// Response status, or 0 if the connection closed without a response.
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// True if the whole body was received.
    pub complete: bool,
    pub duration: Duration,
}

impl Response {
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut matching = self.headers.iter().filter(|(key, _)| key == name);
        matching.next().map(|(_, value)| value.as_str())
    }

    /// Returns the response as JSON, masking values that differ between runs.
    pub fn json(&self) -> Value {
        let mut headers = Map::new();
        for (name, value) in &self.headers {
            let value = match name.as_str() {
                "date" | "x-request-id" | "x-envoy-upstream-service-time" => "(any)",
                _ => value,
            };
            let list = headers.entry(name.clone()).or_insert_with(|| json!([]));
            if let Some(list) = list.as_array_mut() {
                list.push(value.into());
            }
        }
        json!({
            "status": self.status,
            "headers": headers,
            "body": self.body,
            "whole": self.complete,
        })
    }
}

/// Sends one request on a new connection.
pub async fn send(to: SocketAddr, request: &Request) -> Result<Response> {
    let head_only = request.method == "HEAD";
    send_bytes(to, &request.bytes(), head_only).await
}

/// Sends raw bytes on a new connection and returns the response.
pub async fn send_bytes(to: SocketAddr, bytes: &[u8], head_only: bool) -> Result<Response> {
    let begin = Instant::now();
    let exchange = async {
        let mut stream = TcpStream::connect(to)
            .await
            .context("failed to connect to the proxy")?;
        stream.set_nodelay(true)?;
        // Ignore errors, because the proxy may respond and close before it has read everything.
        let _ = stream.write_all(bytes).await;
        receive(&mut stream, head_only).await
    };
    let mut response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .context("timed out waiting for the response")??;
    response.duration = begin.elapsed();
    Ok(response)
}

/// Reads the next response from a connection. The `link` headers of interim responses are added to its headers.
pub async fn receive(stream: &mut TcpStream, head_only: bool) -> Result<Response> {
    let mut buffer = Vec::new();
    let mut response = Response {
        status: 0,
        headers: Vec::new(),
        body: String::new(),
        complete: false,
        duration: Duration::ZERO,
    };
    loop {
        // Treat a reset and an orderly close alike, because a client gets no response in either case.
        let Ok(Some(head)) = read_head(stream, &mut buffer).await else {
            return Ok(response);
        };
        let status = head.line.split(' ').nth(1).unwrap_or_default();
        response.status = status.parse().context("invalid status code")?;
        if response.status == 100 {
            continue;
        }
        if (102..200).contains(&response.status) {
            let names = head
                .headers
                .iter()
                .map(|(name, value)| (format!("{status} {name}"), value.clone()));
            response
                .headers
                .extend(names.filter(|(name, _)| name.ends_with("link")));
            continue;
        }
        let bodiless = head_only || matches!(response.status, 101 | 204 | 304);
        response.headers.extend(head.headers.clone());
        if bodiless {
            response.complete = true;
            return Ok(response);
        }
        if let Ok(body) = read_body(stream, &mut buffer, &head, true).await {
            response.body = String::from_utf8_lossy(&body).into_owned();
            response.complete = true;
        }
        return Ok(response);
    }
}

/// Reads the start line and headers of an HTTP/1.1 message, up to the empty line that ends them. Returns `None` if the
/// connection closes before the first byte.
pub async fn read_head(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> Result<Option<Head>> {
    let end = loop {
        if let Some(end) = buffer.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
            break end;
        }
        if buffer.len() > MAX_HEAD_BYTES {
            bail!("the head exceeds the size limit");
        }
        if stream.read_buf(buffer).await? == 0 {
            if buffer.is_empty() {
                return Ok(None);
            }
            bail!("the connection closed in the middle of a head");
        }
    };
    let text = String::from_utf8_lossy(&buffer[..end]).into_owned();
    buffer.drain(..end + 4);
    let mut lines = text.split("\r\n");
    let line = lines.next().unwrap_or_default().to_owned();
    let headers = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    Ok(Some(Head { line, headers }))
}

/// Reads a body framed by `Content-Length`, chunked encoding or, if `to_end` is set, connection close.
pub async fn read_body(
    stream: &mut TcpStream,
    buffer: &mut Vec<u8>,
    head: &Head,
    to_end: bool,
) -> Result<Vec<u8>> {
    if head
        .get("transfer-encoding")
        .is_some_and(|value| value.eq_ignore_ascii_case("chunked"))
    {
        let mut body = Vec::new();
        loop {
            let line = take_line(stream, buffer).await?;
            let size = line.split(';').next().unwrap_or_default();
            let size = usize::from_str_radix(size.trim(), 16).context("invalid chunk size")?;
            if size == 0 {
                // Skip the trailers and the final empty line.
                while !take_line(stream, buffer).await?.is_empty() {}
                return Ok(body);
            }
            fill(stream, buffer, size + 2).await?;
            body.extend(buffer.drain(..size));
            buffer.drain(..2);
        }
    }

    if let Some(length) = head.get("content-length") {
        let length: usize = length.parse().context("invalid Content-Length")?;
        fill(stream, buffer, length).await?;
        return Ok(buffer.drain(..length).collect());
    }

    if to_end {
        while stream.read_buf(buffer).await? > 0 {}
        return Ok(std::mem::take(buffer));
    }
    Ok(Vec::new())
}

async fn fill(stream: &mut TcpStream, buffer: &mut Vec<u8>, length: usize) -> Result<()> {
    while buffer.len() < length {
        if stream.read_buf(buffer).await? == 0 {
            bail!("the connection closed in the middle of a body");
        }
    }
    Ok(())
}

async fn take_line(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> Result<String> {
    loop {
        if let Some(end) = buffer.windows(2).position(|bytes| bytes == b"\r\n") {
            let line = String::from_utf8_lossy(&buffer[..end]).into_owned();
            buffer.drain(..end + 2);
            return Ok(line);
        }
        if stream.read_buf(buffer).await? == 0 {
            bail!("the connection closed in the middle of a chunk line");
        }
    }
}
