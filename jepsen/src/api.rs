//! A REST client that keeps a single connection to one API server. If a request gets no response, the client reports
//! whether the request may have been executed.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio_rustls::TlsConnector;
use trireme_rest_client::{BufferedResponse, connect_tcp, handshake_http2, json_request};

use crate::authentication::{self, Authentication};

/// Request timeout. After it expires, the outcome of the request is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest response body. Responses are objects of a few hundred bytes, or lists of a few hundred such objects.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// Address of an API server and the client credentials for it.
#[derive(Clone)]
pub struct Server {
    pub name: String,
    pub address: SocketAddr,
    pub tls: Arc<rustls::ClientConfig>,
}

/// An HTTP response with any status code.
#[derive(Clone, Debug)]
pub struct ApiResponse {
    pub code: u16,
    pub body: Value,
}

impl ApiResponse {
    pub fn is_ok(&self) -> bool {
        (200..300).contains(&self.code)
    }

    /// Returns the `resourceVersion` of the object in the body.
    pub fn revision(&self) -> Option<u64> {
        let text = self.body["metadata"]["resourceVersion"].as_str();
        text.and_then(|text| text.parse().ok())
    }

    /// Returns the HTTP status code and the error message as one line, to be recorded in the test's operation history.
    pub fn error_message(&self) -> String {
        let message = self.body["message"].as_str().unwrap_or_default();
        format!("{} {message}", self.code)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `error_message`")]
    pub fn refusal(&self) -> String {
        self.error_message()
    }
}

/// The reason that a request got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// The request never reached a server.
    NotSent(String),
    /// The request may have reached the server, but no response arrived. The server may execute the request at any
    /// later time, or never.
    Unknown(String),
}

impl fmt::Display for RequestError {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            RequestError::NotSent(cause) => write!(formatter, "not sent: {cause}"),
            RequestError::Unknown(cause) => write!(formatter, "no response: {cause}"),
        }
    }
}

pub struct Client {
    server: Server,
    authentication: Option<Authentication>,
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl Client {
    pub fn new(server: Server) -> Self {
        Self {
            authentication: authentication::lookup(&server),
            server,
            connection: None,
        }
    }

    pub fn server(&self) -> &str {
        &self.server.name
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, trireme_rest_client::Error> {
        let stream = connect_tcp(self.server.address).await?;
        let name = self
            .authentication
            .as_ref()
            .and_then(|authentication| authentication.server_name.clone());
        let name = name.unwrap_or(ServerName::from(self.server.address.ip()));
        let connector = TlsConnector::from(self.server.tls.clone());
        handshake_http2(&connector, name, stream).await
    }

    /// Sends a request and returns once the response headers arrive. A connection that fails to respond is discarded.
    pub async fn open(
        &mut self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, RequestError> {
        let not_sent = |cause: &dyn fmt::Display| RequestError::NotSent(cause.to_string());
        let credentials = self
            .authentication
            .as_ref()
            .map(|authentication| authentication.credentials.clone());
        let headers = match &credentials {
            Some(credentials) => credentials
                .headers()
                .await
                .map_err(|error| not_sent(&error))?,
            None => Arc::default(),
        };

        let mut connection = match self.connection.take() {
            Some(connection) if !connection.is_closed() => connection,
            _ => tokio::time::timeout(REQUEST_TIMEOUT, self.connect())
                .await
                .map_err(|_| not_sent(&"timed out connecting"))?
                .map_err(|error| not_sent(&error))?,
        };
        let uri = format!("https://{}{path}", self.server.address);
        let request = Request::builder().method(method).uri(uri);
        let mut request =
            json_request(request, media_type, body).map_err(|error| not_sent(&error))?;
        request.headers_mut().extend(HeaderMap::clone(&headers));

        let ready = tokio::time::timeout(REQUEST_TIMEOUT, connection.ready()).await;
        ready
            .map_err(|_| not_sent(&"timed out waiting for the connection to become ready"))?
            .map_err(|error| not_sent(&error))?;
        let response =
            tokio::time::timeout(REQUEST_TIMEOUT, connection.send_request(request)).await;
        let response = response
            .map_err(|_| {
                RequestError::Unknown(format!("timed out after {} s", REQUEST_TIMEOUT.as_secs()))
            })?
            .map_err(|error| RequestError::Unknown(error.to_string()))?;
        if let Some(credentials) = credentials
            && response.status() == StatusCode::UNAUTHORIZED
        {
            credentials.invalidate();
        }
        self.connection = Some(connection);
        Ok(response)
    }

    /// Sends a request and reads the complete response.
    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Option<&Value>,
    ) -> Result<ApiResponse, RequestError> {
        let response = self.open(method, path, media_type, body).await?;
        let reading = BufferedResponse::read(response, MAX_RESPONSE_BYTES);
        let unknown = |cause: String| RequestError::Unknown(cause);
        let response = match tokio::time::timeout(REQUEST_TIMEOUT, reading).await {
            Ok(response) => response.map_err(|error| unknown(error.to_string()))?,
            Err(_) => {
                self.connection = None;
                return Err(unknown("timed out reading the response body".into()));
            }
        };
        Ok(ApiResponse {
            code: response.status.as_u16(),
            body: response.json_or_null(),
        })
    }

    pub async fn get(&mut self, path: &str) -> Result<ApiResponse, RequestError> {
        self.send(Method::GET, path, "application/json", None).await
    }

    pub async fn put(&mut self, path: &str, object: &Value) -> Result<ApiResponse, RequestError> {
        let json = "application/json";
        self.send(Method::PUT, path, json, Some(object)).await
    }

    pub async fn post(&mut self, path: &str, object: &Value) -> Result<ApiResponse, RequestError> {
        let json = "application/json";
        self.send(Method::POST, path, json, Some(object)).await
    }

    /// Creates an object, retrying until it exists.
    pub async fn ensure(&mut self, collection: &str, object: &Value) -> Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            match self.post(collection, object).await {
                Ok(response) if response.is_ok() || response.code == 409 => return Ok(()),
                Ok(response) if response.code < 500 => {
                    anyhow::bail!(
                        "failed to create {object} in {collection}: {}",
                        response.error_message()
                    )
                }
                _ => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
        None.with_context(|| {
            format!("failed to create {object} in {collection}: retries exhausted")
        })
    }
}

/// Maximum number of attempts to create an object. It is high because a cluster needs time to recover after an injected
/// fault ends.
const MAX_ATTEMPTS: usize = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[deprecated(since = "0.2.0", note = "renamed to `ApiResponse`")]
pub type Answer = ApiResponse;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `RequestError`")]
pub use self::RequestError as Unanswered;
