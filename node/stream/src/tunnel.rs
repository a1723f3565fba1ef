//! Raw TCP tunnel for the API's `proxy` subresources.

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::sessions::Sessions;
use crate::{Body, upgrade};

/// The protocol name in the request's `Upgrade` header.
const PROTOCOL: &str = "tcp";

/// Handles a raw TCP tunnel request by connecting the HTTP client to `stream`. Returns the upgrade response, and spawns
/// a task in `sessions` that copies data in both directions until the connection closes.
pub fn serve_tunnel<B, S>(
    mut request: Request<B>,
    mut stream: S,
    sessions: &Sessions,
) -> Response<Body>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let requested = request.headers().get(header::UPGRADE);
    if requested.is_none_or(|protocol| protocol != PROTOCOL) {
        return upgrade::error_response(
            StatusCode::BAD_REQUEST,
            "BadRequest",
            "a tunnel request must have the header `Upgrade: tcp`",
        );
    }

    if !sessions.has_capacity() {
        return upgrade::too_many_sessions_response();
    }
    let upgraded = hyper::upgrade::on(&mut request);
    sessions.spawn(async move {
        let result = match upgraded.await {
            Ok(client) => {
                tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut stream).await
            }
            Err(error) => {
                tracing::debug!(%error, "failed to upgrade a tunnel connection");
                return;
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "tunnel connection failed");
        }
    });

    let mut response = Response::new(Body::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}
