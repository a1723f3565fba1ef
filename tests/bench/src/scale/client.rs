//! A Kubernetes client with one HTTP/2 connection. It retries temporary failures, on another server if necessary.

use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::{Method, Request, Response, StatusCode, header};
use prost::Message;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;
use trireme_rest_client::{BufferedResponse, NO_LIMIT, connect_tcp, handshake_http2, http2_tls};

use super::wire::{Encoding, Event, Object};
use crate::release::client::JSON;

/// Delay before a retry. It equals the `Retry-After` of an overloaded API server.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub type Body = UnsyncBoxBody<Bytes, !>;
type Sender = SendRequest<Body>;

pub struct Client {
    tls: TlsConnector,
    addresses: Vec<String>,
    first_server: usize,
    encoding: Encoding,
    /// The number of the next server to dial, and the current connection.
    connection: Mutex<(usize, Option<Connection>)>,
}

struct Connection {
    sender: Sender,
    /// A second handle of the socket, to close it while it has open streams. Set only after a failover.
    socket: Option<socket2::Socket>,
}

impl Client {
    pub fn new(
        tls: rustls::ClientConfig,
        addresses: Vec<String>,
        first_server: usize,
        encoding: Encoding,
    ) -> Client {
        Client {
            tls: http2_tls(&tls),
            addresses,
            first_server,
            encoding,
            connection: Mutex::new((first_server, None)),
        }
    }

    async fn sender(&self) -> anyhow::Result<Sender> {
        let (next, current) = &mut *self.connection.lock().await;
        if let Some(open) = current.as_ref().filter(|open| !open.sender.is_closed()) {
            return Ok(open.sender.clone());
        }
        let address = &self.addresses[*next % self.addresses.len()];
        let has_failed_over = *next != self.first_server;
        *next += 1;
        let stream = connect_tcp(address).await?;
        let socket = has_failed_over
            .then(|| socket2::SockRef::from(&stream).try_clone())
            .transpose()?;
        let name = stream.peer_addr()?.ip().into();
        let sender = handshake_http2(&self.tls, name, stream).await?;
        Ok(current.insert(Connection { sender, socket }).sender.clone())
    }

    /// If the client has failed over, makes it reconnect to its first server.
    pub async fn return_to_first_server(&self) {
        let (next, current) = &mut *self.connection.lock().await;
        if let Some(socket) = current.as_mut().and_then(|open| open.socket.take()) {
            *next = self.first_server;
            *current = None;
            // The connection may already be closed.
            let _ = socket.shutdown(std::net::Shutdown::Both);
        }
    }

    /// Sends a request once, and returns the response with its body unread.
    pub async fn send(
        &self,
        method: &Method,
        path: &str,
        content_type: &str,
        body: Body,
    ) -> anyhow::Result<Response<Incoming>> {
        let request = Request::builder()
            .method(method)
            .uri(format!("https://127.0.0.1{path}"))
            .header(header::CONTENT_TYPE, content_type)
            .header(header::ACCEPT, self.encoding.accept_header())
            .header(header::USER_AGENT, "bench")
            .body(body)?;
        Ok(self.sender().await?.send_request(request).await?)
    }

    /// Returns the body of a response that is successful or has the status `tolerated`.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        tolerated: StatusCode,
    ) -> anyhow::Result<Bytes> {
        let content_type = match method {
            Method::PATCH => "application/strategic-merge-patch+json",
            _ => JSON,
        };
        loop {
            if let Ok(response) = self
                .send(
                    &method,
                    path,
                    content_type,
                    Full::new(body.clone()).boxed_unsync(),
                )
                .await
                && let status = response.status()
                && !is_temporary(status)
                && let Ok(response) = BufferedResponse::read(response, NO_LIMIT).await
            {
                if status.is_success() || status == tolerated {
                    return Ok(response.body);
                }
                bail!("{method} {path}: {status}: {}", response.text());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub async fn get(&self, path: &str) -> anyhow::Result<Bytes> {
        self.request(Method::GET, path, Bytes::new(), StatusCode::OK)
            .await
    }

    pub async fn list(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let mut list: Value = serde_json::from_slice(&self.get(path).await?)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Creates an object, unless an earlier attempt has created it.
    pub async fn create(&self, path: &str, object: &Value) -> anyhow::Result<()> {
        let body = object.to_string().into();
        self.request(Method::POST, path, body, StatusCode::CONFLICT)
            .await
            .map(drop)
    }

    /// Patches an object, unless it has been deleted.
    pub async fn patch(&self, path: &str, patch: &Value) -> anyhow::Result<()> {
        let body = patch.to_string().into();
        self.request(Method::PATCH, path, body, StatusCode::NOT_FOUND)
            .await
            .map(drop)
    }

    pub async fn delete(&self, path: &str) -> anyhow::Result<()> {
        self.request(Method::DELETE, path, Bytes::new(), StatusCode::NOT_FOUND)
            .await
            .map(drop)
    }

    /// Calls `handle` with each event and its encoding, starting with the existing objects. `path` must end with `?` or
    /// `&`. Returns only if the watch cannot be resumed.
    pub async fn watch<T: DeserializeOwned + Message + Default>(
        &self,
        path: &str,
        mut handle: impl FnMut(Event<T>, &[u8]),
    ) -> anyhow::Result<()> {
        let decode = |encoded: &[u8]| {
            let event: Event<T> = self.encoding.decode(encoded)?;
            match event.r#type.as_str() {
                "ERROR" => bail!("GET {path}: {}", String::from_utf8_lossy(encoded)),
                "BOOKMARK" => {}
                _ => handle(event, encoded),
            }
            Ok(())
        };
        self.watch_until_expired(path, decode).await?;
        bail!("GET {path}: the resource version has expired")
    }

    /// Like [`watch`](Self::watch), but decodes no events, and starts again if the watch cannot be resumed.
    pub async fn discard_watch(&self, path: &str) -> anyhow::Result<()> {
        loop {
            self.watch_until_expired(path, |_| Ok(())).await?;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Calls `handle` with each encoded event. Resumes a watch that ends from its last event, as client-go does.
    async fn watch_until_expired(
        &self,
        path: &str,
        mut handle: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut version = "0".to_owned();
        loop {
            let path =
                format!("{path}watch=true&allowWatchBookmarks=true&resourceVersion={version}");
            if let Ok(response) = self.send(&Method::GET, &path, JSON, Body::default()).await
                && let status = response.status()
                && !is_temporary(status)
            {
                if status == StatusCode::GONE {
                    return Ok(());
                }
                ensure!(status.is_success(), "GET {path}: {status}");
                let last = self.read_events(response.into_body(), &mut handle).await?;
                if !last.is_empty() {
                    let last: Event<Object> = self.encoding.decode(&last)?;
                    if last.r#type == "ERROR" {
                        return Ok(());
                    }
                    version = last.object.metadata.resource_version;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Reads a watch until it ends. Returns its last complete event, which is empty if there was none.
    async fn read_events(
        &self,
        mut body: Incoming,
        handle: &mut impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<u8>> {
        let mut buffer = Vec::new();
        let mut last = Vec::new();
        while let Some(Ok(frame)) = body.frame().await {
            buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
            let mut consumed = 0;
            while let Some(event) = self.encoding.first_event(&buffer[consumed..]) {
                handle(event)?;
                event.clone_into(&mut last);
                consumed += event.len();
            }
            buffer.drain(..consumed);
        }
        Ok(last)
    }
}

fn is_temporary(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}
