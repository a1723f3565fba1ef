//! Health checks for the load balancer's backends. A TCP connect is not enough: the kernel still accepts connections
//! for a suspended process, and a server that has lost quorum reports the loss only through `/readyz`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::SendRequest;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

/// Interval between health checks of a server.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a health check. A server without a leader responds slowly.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of consecutive failed checks that mark a server unhealthy. A leader election can cause one failure.
const FAILURE_THRESHOLD: u32 = 2;

pub struct Server {
    pub address: SocketAddr,
    unhealthy: watch::Sender<bool>,
}

impl Server {
    pub fn new(address: SocketAddr) -> Server {
        Server {
            address,
            unhealthy: watch::Sender::new(false),
        }
    }

    pub fn is_unhealthy(&self) -> bool {
        *self.unhealthy.borrow()
    }

    pub fn set_unhealthy(&self, unhealthy: bool) {
        let changed = |current: &mut bool| std::mem::replace(current, unhealthy) != unhealthy;
        if self.unhealthy.send_if_modified(changed) {
            tracing::info!(server = %self.address, unhealthy, "server health changed");
        }
    }

    /// Waits until the server is unhealthy.
    pub async fn wait_until_unhealthy(&self) {
        let mut unhealthy = self.unhealthy.subscribe();
        // The wait cannot fail, because `self` owns the channel's sender.
        unhealthy.wait_for(|unhealthy| *unhealthy).await.ok();
    }

    /// Checks the server's health periodically until the future is dropped.
    pub async fn run_health_checks(self: Arc<Self>, tls: TlsConnector) {
        let mut cached = None;
        let mut failures = 0;
        loop {
            let check = check_ready(self.address, &tls, cached.take());
            match tokio::time::timeout(CHECK_TIMEOUT, check).await {
                Ok(Ok(connection)) => {
                    failures = 0;
                    cached = Some(connection);
                }
                _ => failures += 1,
            }
            self.set_unhealthy(failures >= FAILURE_THRESHOLD);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns true if the server at this API address passes `/readyz`. A degraded server, such as one whose store has
/// reached its quota, is unhealthy but ready.
pub async fn is_ready(api_address: &str) -> bool {
    let check = async {
        // The request carries no credentials, so the server's certificate need not be verified.
        let tls = TlsConnector::from(Arc::new(trireme_client::unverified_config()?));
        let address = tokio::net::lookup_host(api_address).await?.next();
        check_ready(address.context("no IP address")?, &tls, None).await
    };
    matches!(tokio::time::timeout(CHECK_TIMEOUT, check).await, Ok(Ok(_)))
}

type Connection = SendRequest<Full<Bytes>>;

/// Requests `/readyz`. Returns the connection for reuse, or an error if the server is unreachable or not ready.
async fn check_ready(
    address: SocketAddr,
    tls: &TlsConnector,
    cached: Option<Connection>,
) -> Result<Connection> {
    let mut connection = match cached.filter(|cached| !cached.is_closed()) {
        Some(cached) => cached,
        None => {
            let stream = TcpStream::connect(address).await?;
            trireme_rest_client::handshake_http1(tls, ServerName::from(address.ip()), stream)
                .await?
        }
    };
    connection.ready().await?;
    let request = http::Request::get("/readyz").header("host", address.to_string());
    let response = connection
        .send_request(request.body(Full::default())?)
        .await?;
    // If anonymous requests are disabled, a 401 response is the only available evidence that the server is up.
    let code = response.status();
    let rejects_anonymous = code == http::StatusCode::UNAUTHORIZED;
    ensure!(code.is_success() || rejects_anonymous, "{code}");
    response.into_body().collect().await?;
    Ok(connection)
}
