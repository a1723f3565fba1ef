//! HTTP/1.1 requests to the REST API, for what the gRPC API does not offer.

use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use futures_util::future::select_ok;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::connect::Connection;

impl Connection {
    /// Starts a request with the user's credentials. Call it before connecting, because a credential plugin can also
    /// provide the client certificate.
    pub async fn request(&self, method: &str, path: &str) -> Result<http::request::Builder> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", self.access.address());
        for (name, value) in self.access.credentials().headers().await?.iter() {
            request = request.header(name, value);
        }
        Ok(request)
    }

    /// Connects to `server`. The connection closes once the sender and its last response are dropped.
    pub async fn open_http1<B>(&self, server: &str) -> Result<SendRequest<B>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        let mut tls = rustls::ClientConfig::clone(&self.config.tls);
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        let stream = (self.config.dialer)(server.to_owned()).await?;
        let stream = TlsConnector::from(Arc::new(tls))
            .connect(name, stream)
            .await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    /// Connects to whichever of `servers` accepts first.
    pub async fn open_any(&self, servers: &[String]) -> Result<SendRequest<Full<Bytes>>> {
        Ok(
            select_ok(servers.iter().map(|it| Box::pin(self.open_http1(it))))
                .await?
                .0,
        )
    }
}

/// Reads a response's body, and fails if it exceeds `max_bytes`.
pub async fn read_body(response: Response<Incoming>, max_bytes: usize) -> Result<Bytes> {
    let body = Limited::new(response.into_body(), max_bytes)
        .collect()
        .await;
    Ok(body.map_err(std::io::Error::other)?.to_bytes())
}

/// Returns the message of a body that is a Kubernetes `Status`.
pub fn status_message(body: &[u8]) -> Option<String> {
    Some(
        serde_json::from_slice::<Value>(body).ok()?["message"]
            .as_str()?
            .to_owned(),
    )
}
