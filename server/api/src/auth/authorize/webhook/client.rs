//! The HTTPS client of one authorization webhook. It reuses connections, because every API request may cause a call.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::SendRequest;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use trireme_sync::lock;

use super::kubeconfig::{self, Endpoint, KubeconfigError};
use crate::egress::error::{ConnectError, ExchangeError};
use crate::egress::node_client;

/// Maximum number of concurrent calls, each of which uses one connection. The limit keeps a hung webhook from using up
/// the server's file descriptors. The wait for a free connection counts towards a call's timeout.
const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a response. A webhook usually echoes the review, which is limited by the size of the request headers.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Interval after which the kubeconfig and its files are read again and new connections are opened. It lets rotated
/// credentials and changed DNS records take effect.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error("failed to build the request: {0}")]
    Request(#[from] http::Error),
    #[error("the response is not a SubjectAccessReview: {0}")]
    InvalidReview(#[from] serde_json::Error),
    #[error("the server responded with {code}")]
    Status {
        code: StatusCode,
        has_retry_after: bool,
    },
}

impl CallError {
    /// Returns true for the errors that kube-apiserver retries. A timeout or a refused connection is not retried.
    pub fn is_transient(&self) -> bool {
        match self {
            CallError::Status {
                code,
                has_retry_after,
            } => matches!(code.as_u16(), 429 | 500 | 504) || *has_retry_after,
            CallError::Exchange(ExchangeError::Send(_)) => true,
            CallError::Exchange(ExchangeError::Connect(ConnectError::Io(error))) => {
                error.kind() == ErrorKind::ConnectionReset
            }
            _ => false,
        }
    }

    /// Returns the value of the `result` label of the webhook metrics.
    pub fn metric_result(&self) -> &'static str {
        match self {
            CallError::Exchange(ExchangeError::DeadlineExceeded) => "timeout",
            CallError::Status { code, .. } if *code == StatusCode::GATEWAY_TIMEOUT => "timeout",
            _ => "error",
        }
    }
}

type Connection = SendRequest<Full<Bytes>>;

pub(crate) struct Client {
    kubeconfig: PathBuf,
    /// The connection pool, and the time at which the kubeconfig was last read.
    current: Mutex<(Arc<Pool>, Instant)>,
    permits: Semaphore,
}

struct Pool {
    endpoint: Endpoint,
    idle: Mutex<Vec<Connection>>,
}

impl Client {
    pub fn load(kubeconfig: &Path) -> Result<Client, KubeconfigError> {
        Ok(Client {
            kubeconfig: kubeconfig.to_owned(),
            current: Mutex::new((Pool::load(kubeconfig)?, Instant::now())),
            permits: Semaphore::new(MAX_CONNECTIONS),
        })
    }

    /// Posts a JSON body and returns the response body.
    pub(super) async fn post(&self, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let exchange = async {
            let _permit = self.permits.acquire().await;
            self.pool().post(body, timeout).await
        };
        let response = tokio::time::timeout(timeout, exchange).await;
        response.map_err(|_| ExchangeError::DeadlineExceeded)?
    }

    fn pool(&self) -> Arc<Pool> {
        let mut current = lock(&self.current);
        let (pool, loaded) = &mut *current;
        if loaded.elapsed() >= RELOAD_INTERVAL {
            *loaded = Instant::now();
            match Pool::load(&self.kubeconfig) {
                Ok(reloaded) => *pool = reloaded,
                Err(error) => tracing::warn!(
                    file = %self.kubeconfig.display(),
                    %error,
                    "failed to reload the kubeconfig of an authorization webhook; keeping the previous one"
                ),
            }
        }
        pool.clone()
    }
}

impl Pool {
    fn load(kubeconfig: &Path) -> Result<Arc<Pool>, KubeconfigError> {
        Ok(Arc::new(Pool {
            endpoint: kubeconfig::load(kubeconfig)?,
            idle: Mutex::default(),
        }))
    }

    async fn post(&self, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let idle = lock(&self.idle).pop();
        if let Some(connection) = idle {
            match self.exchange(connection, body.clone(), timeout).await {
                // The webhook may have closed the connection while it was idle.
                Err(CallError::Exchange(ExchangeError::Send(_))) => {}
                result => return result,
            }
        }
        let connection = self.connect().await.map_err(ExchangeError::Connect)?;
        self.exchange(connection, body, timeout).await
    }

    async fn connect(&self) -> Result<Connection, ConnectError> {
        let endpoint = &self.endpoint;
        let stream = node_client::tcp(&endpoint.host, endpoint.port).await?;
        let stream = node_client::tls(&endpoint.tls, &endpoint.server_name, stream).await?;
        node_client::handshake(stream).await
    }

    async fn exchange(
        &self,
        mut connection: Connection,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let request = self.request(body, timeout)?;
        connection.ready().await.map_err(ExchangeError::Send)?;
        let response = connection.send_request(request).await;
        let (head, body) = response.map_err(ExchangeError::Send)?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(ExchangeError::Body)?.to_bytes();
        lock(&self.idle).push(connection);

        if !head.status.is_success() {
            return Err(CallError::Status {
                code: head.status,
                has_retry_after: head.headers.contains_key(header::RETRY_AFTER),
            });
        }
        Ok(body)
    }

    fn request(&self, body: Bytes, timeout: Duration) -> Result<Request<Full<Bytes>>, http::Error> {
        let url = &self.endpoint.url;
        let timeout = match timeout.subsec_millis() {
            0 => format!("{}s", timeout.as_secs()),
            _ => format!("{}ms", timeout.as_millis()),
        };
        let host = url.authority().map_or("", |authority| authority.as_str());
        let mut request = Request::post(format!("{}?timeout={timeout}", url.path()))
            .header(header::HOST, host)
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(authorization) = &self.endpoint.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        request.body(Full::new(body))
    }
}
