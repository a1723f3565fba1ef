//! The CLI's client for the Kubernetes REST API. It serves the requests that the gRPC API of `trireme-client` does not
//! offer, and those to clusters other than Trireme.
//!
//! It uses HTTP/1.1, so that a connection can be upgraded to a WebSocket.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::future::select_ok;
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use hyper::body::Body;
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::pki_types::ServerName;
use serde_json::Value;
use trireme_rest_client::{BufferedResponse, handshake_http1, http1_tls, json_request};

use crate::connect::Connection;

/// The timeout for one attempt of [`RestClient::call`]. It is longer than a server's own request timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(70);
/// The attempts of [`RestClient::call`] cover a leader election, and a short overload.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The object in a successful response, or the API server's reason for rejecting the request.
pub type Reply = Result<Value, Rejection>;

/// A response with an error status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    pub status: StatusCode,
    pub message: String,
    /// The paths of the fields that failed validation, such as `spec.ports[0].nodePort`.
    pub invalid_fields: Vec<String>,
}

impl Rejection {
    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    pub fn is_conflict(&self) -> bool {
        self.status == StatusCode::CONFLICT
    }

    fn is_transient(&self) -> bool {
        matches!(
            self.status,
            StatusCode::TOO_MANY_REQUESTS
                | StatusCode::SERVICE_UNAVAILABLE
                | StatusCode::GATEWAY_TIMEOUT
        )
    }
}

/// Decodes a response. Fails if the body of a successful response is not JSON.
fn decode_reply(response: &BufferedResponse) -> Result<Reply> {
    if response.status.is_success() {
        return Ok(Ok(serde_json::from_slice(&response.body)?));
    }

    let body = response.json_or_null();
    let invalid_fields = items(&body["details"]["causes"])
        .iter()
        .filter_map(|cause| cause["field"].as_str())
        .map(str::to_owned)
        .collect();
    let message = match body["message"].as_str() {
        Some(message) => message.to_owned(),
        None => response.status.to_string(),
    };
    Ok(Err(Rejection {
        status: response.status,
        message,
        invalid_fields,
    }))
}

/// Sends requests with the user's credentials, one at a time. It connects to whichever of its servers accepts first,
/// and reuses that connection.
pub struct RestClient<'a> {
    connection: &'a Connection,
    servers: &'a [String],
    max_response_bytes: usize,
    user_agent: Option<&'static str>,
    /// The open connection. It is `None` during a request, so that a failed or cancelled request discards it.
    idle_sender: Option<SendRequest<Full<Bytes>>>,
}

impl<'a> RestClient<'a> {
    /// Creates a client for `servers`, each of which is `HOST:PORT`. It connects when it sends its first request.
    pub fn new(
        connection: &'a Connection,
        servers: &'a [String],
        max_response_bytes: usize,
    ) -> Self {
        RestClient {
            connection,
            servers,
            max_response_bytes,
            user_agent: None,
            idle_sender: None,
        }
    }

    pub fn with_user_agent(mut self, user_agent: &'static str) -> Self {
        self.user_agent = Some(user_agent);
        self
    }

    /// Starts a request with the user's credentials, which can mean running a credential plugin. This must precede
    /// connecting, because the plugin can also provide the client certificate.
    pub async fn request(&self, method: Method, path: &str) -> Result<http::request::Builder> {
        let access = &self.connection.access;
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", access.address());
        for (name, value) in access.credentials().headers().await?.iter() {
            request = request.header(name, value);
        }
        if let Some(user_agent) = self.user_agent {
            request = request.header("user-agent", user_agent);
        }
        Ok(request)
    }

    /// Sends a request once, without a timeout. An error status is not an error.
    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<BufferedResponse> {
        let mut sender = self.take_sender().await?;
        let response = sender.send_request(request).await?;
        let response = BufferedResponse::read(response, self.max_response_bytes).await?;

        self.idle_sender = Some(sender);
        Ok(response)
    }

    pub async fn get(&mut self, path: &str) -> Result<Reply> {
        self.call(Method::GET, path, None).await
    }

    pub async fn post(&mut self, path: &str, object: &Value) -> Result<Reply> {
        self.call(Method::POST, path, Some(object)).await
    }

    /// Sends a JSON request, and retries it while the server is unreachable or overloaded. A write that is retried may
    /// already have had its effect.
    ///
    /// Fails only if there is no usable response. A response with an error status is returned as a [`Rejection`].
    async fn call(&mut self, method: Method, path: &str, body: Option<&Value>) -> Result<Reply> {
        let mut attempt = 1;
        loop {
            let call = self.call_once(method.clone(), path, body);
            let result = match tokio::time::timeout(ATTEMPT_TIMEOUT, call).await {
                Ok(result) => result,
                Err(elapsed) => Err(elapsed.into()),
            };

            let should_retry = match &result {
                Ok(Ok(_)) => false,
                Ok(Err(rejection)) => rejection.is_transient(),
                Err(_) => true,
            };
            if !should_retry || attempt == MAX_ATTEMPTS {
                let address = self.connection.access.address();
                return result.with_context(|| format!("{method} {path} on {address}"));
            }

            attempt += 1;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn call_once(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Reply> {
        let request = self.request(method, path).await?;
        let request = json_request(request, "application/json", body)?;
        let response = self.send(request).await?;
        decode_reply(&response)
    }

    /// Opens a WebSocket with the Kubernetes channel subprotocol, as `exec` and `portforward` use it.
    pub async fn open_websocket(mut self, path: &str) -> Result<TokioIo<Upgraded>> {
        // The key must be 16 bytes in Base64, and hexadecimal digits are also Base64 digits.
        let key = format!("{:021x}A==", rand::random::<u64>());
        let request = self
            .request(Method::GET, path)
            .await?
            .header("connection", "Upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", key)
            .header("sec-websocket-protocol", "v4.channel.k8s.io");

        let mut sender = self.take_sender().await?;
        let response = sender.send_request(request.body(Full::default())?).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let response = BufferedResponse::read(response, self.max_response_bytes).await;
            let message = response.ok().and_then(|response| response.status_message());
            bail!("{status}: {}", message.unwrap_or_default());
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await?))
    }

    /// Returns the open connection, or a new one.
    async fn take_sender(&mut self) -> Result<SendRequest<Full<Bytes>>> {
        if let Some(mut sender) = self.idle_sender.take()
            && !sender.is_closed()
        {
            sender.ready().await?;
            return Ok(sender);
        }

        let attempts = self
            .servers
            .iter()
            .map(|server| Box::pin(connect(self.connection, server)));
        let (sender, _slower_attempts) = select_ok(attempts).await?;
        Ok(sender)
    }
}

/// Opens an HTTP/1.1 connection to `server`, which is `HOST:PORT`, with the dialer and the TLS settings of
/// `connection`.
pub async fn connect<B>(connection: &Connection, server: &str) -> Result<SendRequest<B>>
where
    B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
{
    let tls = http1_tls(&connection.config.tls);
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;

    let stream = (connection.config.dialer)(server.to_owned()).await?;
    Ok(handshake_http1(&tls, name, stream).await?)
}

/// Percent-encodes a path segment or a query value.
pub fn escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Returns the items of a JSON array. Any other value, such as an absent field, has no items.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
