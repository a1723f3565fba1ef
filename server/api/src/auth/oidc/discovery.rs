//! OIDC discovery: fetches an issuer's discovery document and its JWKS.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Request, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::SendRequest;
use serde_json::Value;

use super::jwks::JwksSource;
use crate::egress::error::{ConnectError, ExchangeError};
use crate::egress::node_client::Duplex;
use crate::egress::{ca_bundle, node_client};

/// Combined timeout for fetching the discovery document and the JWKS.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. Large providers return a few kilobytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const DEFAULT_PORT: u16 = 443;

/// The reason that an issuer's JWKS cannot be fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error("timed out after {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    CaBundle(#[from] ConnectError),
    #[error("Get {url:?}: {error}")]
    Get { url: String, error: ExchangeError },
    #[error("the discovery document at {url} has issuer {actual:?}, expected {expected:?}")]
    WrongIssuer {
        url: String,
        actual: String,
        expected: String,
    },
    #[error("the discovery document has no jwks_uri")]
    NoJwksUri,
}

/// A fetched JSON document.
pub(super) struct JsonResponse {
    pub json: Value,
    /// The document as it was received.
    pub body: Bytes,
    /// The `max-age` of the `Cache-Control` header.
    pub max_age: Option<Duration>,
}

/// Fetches the issuer's JWKS through OIDC discovery.
pub(super) async fn fetch_jwks(source: &JwksSource) -> Result<JsonResponse, DiscoveryError> {
    let fetched = tokio::time::timeout(TIMEOUT, discover(source));
    fetched.await.unwrap_or(Err(DiscoveryError::Timeout))
}

async fn discover(source: &JwksSource) -> Result<JsonResponse, DiscoveryError> {
    let ca = STANDARD.encode(&source.certificate_authority);
    let tls = Arc::new(ca_bundle::config(&ca)?);
    let metadata = get(&tls, &source.discovery_url).await?.json;
    let issuer = metadata["issuer"].as_str().unwrap_or_default();
    if issuer != source.issuer {
        return Err(DiscoveryError::WrongIssuer {
            url: source.discovery_url.clone(),
            actual: issuer.to_owned(),
            expected: source.issuer.clone(),
        });
    }
    let keys = metadata["jwks_uri"].as_str();
    get(&tls, keys.ok_or(DiscoveryError::NoJwksUri)?).await
}

async fn get(tls: &Arc<rustls::ClientConfig>, url: &str) -> Result<JsonResponse, DiscoveryError> {
    let result = connect_and_get(tls, url).await;
    result.map_err(|error| DiscoveryError::Get {
        url: url.to_owned(),
        error,
    })
}

async fn connect_and_get(
    tls: &Arc<rustls::ClientConfig>,
    url: &str,
) -> Result<JsonResponse, ExchangeError> {
    let uri: Uri = url.parse()?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    if host.is_empty() || uri.scheme_str() != Some("https") {
        return Err(ExchangeError::NotHttps);
    }
    let stream: Box<dyn Duplex> = match trireme_external_client::connect_through_proxy(&uri).await {
        Some(tunnel) => Box::new(tunnel.map_err(ConnectError::Io)?),
        None => node_client::tcp(host, uri.port_u16().unwrap_or(DEFAULT_PORT)).await?,
    };
    let sender = node_client::handshake(node_client::tls(tls, host, stream).await?).await?;
    get_json(sender, &uri).await
}

/// Fetches a JSON document.
pub(super) async fn get_json(
    mut sender: SendRequest<Full<Bytes>>,
    uri: &Uri,
) -> Result<JsonResponse, ExchangeError> {
    let mut request = Request::new(Full::<Bytes>::default());
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse()?;
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let authority = HeaderValue::from_str(authority)?;
    let headers = request.headers_mut();
    headers.insert(header::HOST, authority);
    headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));

    let response = sender.send_request(request).await?;
    let code = response.status();
    if !code.is_success() {
        return Err(ExchangeError::Status(code));
    }

    let caching = response
        .headers()
        .get(header::CACHE_CONTROL)
        .and_then(|value| value.to_str().ok());
    let seconds: Option<u64> = caching
        .unwrap_or_default()
        .split(',')
        .find_map(|directive| directive.trim().strip_prefix("max-age=")?.parse().ok());
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(ExchangeError::Body)?
        .to_bytes();
    let json = serde_json::from_slice(&body).map_err(ExchangeError::InvalidJson)?;
    let max_age = seconds
        .filter(|seconds| *seconds > 0)
        .map(Duration::from_secs);
    Ok(JsonResponse {
        json,
        body,
        max_age,
    })
}
