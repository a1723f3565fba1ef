//! HTTP/1.1 client connection from a simulated client to a server, over the simulated network.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use trireme_rest_client::{NO_LIMIT, json_body, read_body};

use crate::machine::{API_PORT, name};
use crate::sim::TcpStream;

/// Timeout for establishing a connection.
const DIAL_TIMEOUT: Duration = Duration::from_millis(300);
/// Request timeout of the clients and watchers, after which the outcome is unknown.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_000);

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request was never sent.
    NotSent,
    /// The request may have reached the server.
    Lost,
}

#[derive(Default)]
pub struct Connection {
    open: Option<(u64, SendRequest<Full<Bytes>>)>,
}

/// Connects without TLS, and drives the connection on a local task of the simulated host. The handshakes of
/// `trireme-rest-client` do neither.
async fn dial(server: u64) -> Option<SendRequest<Full<Bytes>>> {
    let stream = TcpStream::connect((name(server), API_PORT)).await.ok()?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await.ok()?;
    tokio::task::spawn_local(async move { connection.await.ok() });
    Some(sender)
}

impl Connection {
    pub fn close(&mut self) {
        self.open = None;
    }

    async fn sender(&mut self, server: u64) -> Option<&mut SendRequest<Full<Bytes>>> {
        if let Some((to, sender)) = &self.open
            && (*to != server || sender.is_closed())
        {
            self.open = None;
        }
        if self.open.is_none() {
            let sender = timeout(DIAL_TIMEOUT, dial(server)).await.ok()??;
            self.open = Some((server, sender));
        }
        let (_, sender) = self.open.as_mut()?;
        sender.ready().await.ok()?;
        Some(sender)
    }

    /// Sends a request and returns the response once its headers arrive, so that the body can be streamed.
    pub async fn open(
        &mut self,
        server: u64,
        request: Request<Full<Bytes>>,
        limit: Duration,
    ) -> Result<Response<Incoming>, Failure> {
        let Some(sender) = self.sender(server).await else {
            self.close();
            return Err(Failure::NotSent);
        };
        let response = timeout(limit, sender.send_request(request)).await;
        self.close_if_lost(response)
    }

    /// Sends a request and returns the status code and the complete body.
    pub async fn send(
        &mut self,
        server: u64,
        request: Request<Full<Bytes>>,
        limit: Duration,
    ) -> Result<(u16, Bytes), Failure> {
        let response = self.open(server, request, limit).await?;
        let code = response.status().as_u16();
        let body = timeout(limit, read_body(response.into_body(), NO_LIMIT)).await;
        Ok((code, self.close_if_lost(body)?))
    }

    fn close_if_lost<T, E>(&mut self, result: Result<Result<T, E>, Elapsed>) -> Result<T, Failure> {
        let Ok(Ok(received)) = result else {
            self.close();
            return Err(Failure::Lost);
        };
        Ok(received)
    }
}

pub fn request(method: &str, path: &str, body: Option<&serde_json::Value>) -> Request<Full<Bytes>> {
    let mut request = Request::new(json_body(body));
    // Methods and paths come from the simulator itself, so parse errors need no handling here. A malformed method or
    // path would show up as an error response.
    *request.method_mut() = method.parse().unwrap_or_default();
    *request.uri_mut() = path.parse().unwrap_or_default();
    let json = HeaderValue::from_static("application/json");
    let headers = request.headers_mut();
    headers.insert("host", HeaderValue::from_static("trireme"));
    headers.insert("content-type", json.clone());
    headers.insert("accept", json);
    request
}

/// An executor that runs hyper's tasks on the current simulated host.
#[derive(Clone, Copy)]
pub struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}
