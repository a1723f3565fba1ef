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
use crate::egress::{ca_bundle, node_client};

/// Combined timeout for fetching the discovery document and the JWKS.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. Large providers return a few kilobytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const DEFAULT_PORT: u16 = 443;

/// Fetches the issuer's JWKS through OIDC discovery.
pub(super) async fn fetch_jwks(source: &JwksSource) -> Result<Value, String> {
    let fetched = tokio::time::timeout(TIMEOUT, discover(source));
    let timed_out = || Err(format!("timed out after {} s", TIMEOUT.as_secs()));
    fetched.await.unwrap_or_else(|_| timed_out())
}

async fn discover(source: &JwksSource) -> Result<Value, String> {
    let ca = STANDARD.encode(&source.certificate_authority);
    let tls = Arc::new(ca_bundle::config(&ca)?);
    let metadata = get(&tls, &source.discovery_url).await?;
    let issuer = metadata["issuer"].as_str().unwrap_or_default();
    if issuer != source.issuer {
        let expected = &source.issuer;
        let url = &source.discovery_url;
        return Err(format!(
            "the discovery document at {url} has issuer {issuer:?}, expected {expected:?}"
        ));
    }
    let keys = metadata["jwks_uri"].as_str();
    get(&tls, keys.ok_or("the discovery document has no jwks_uri")?).await
}

async fn get(tls: &Arc<rustls::ClientConfig>, url: &str) -> Result<Value, String> {
    let result = connect_and_get(tls, url).await;
    result.map_err(|error| format!("Get {url:?}: {error}"))
}

async fn connect_and_get(tls: &Arc<rustls::ClientConfig>, url: &str) -> Result<Value, String> {
    let uri: Uri = url.parse().map_err(|error| format!("{error}"))?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    if host.is_empty() || uri.scheme_str() != Some("https") {
        return Err("the URL must use https and have a host".to_owned());
    }
    let stream = match trireme_http::connect_through_proxy(&uri).await {
        Some(tunnel) => tunnel.map_err(|error| error.to_string())?,
        None => node_client::tcp(host, uri.port_u16().unwrap_or(DEFAULT_PORT)).await?,
    };
    let sender = node_client::handshake(node_client::tls(tls, host, stream).await?).await?;
    Ok(get_json(sender, &uri).await?.0)
}

/// Fetches a JSON document. Also returns its `Cache-Control` max-age, if any.
pub(super) async fn get_json(
    mut sender: SendRequest<Full<Bytes>>,
    uri: &Uri,
) -> Result<(Value, Option<Duration>), String> {
    let mut request = Request::new(Full::<Bytes>::default());
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse().map_err(|error| format!("{error}"))?;
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let authority = HeaderValue::from_str(authority).map_err(|error| error.to_string())?;
    let headers = request.headers_mut();
    headers.insert(header::HOST, authority);
    headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));

    let response = sender
        .send_request(request)
        .await
        .map_err(|error| error.to_string())?;
    let code = response.status();
    if !code.is_success() {
        return Err(format!("the server responded with {code}"));
    }

    let caching = response
        .headers()
        .get(header::CACHE_CONTROL)
        .and_then(|it| it.to_str().ok());
    let seconds: Option<u64> = caching
        .unwrap_or_default()
        .split(',')
        .find_map(|it| it.trim().strip_prefix("max-age=")?.parse().ok());
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(|error| format!("failed to read the response: {error}"))?
        .to_bytes();
    let read = serde_json::from_slice(&body)
        .map_err(|error| format!("the response is not valid JSON: {error}"))?;
    Ok((read, seconds.filter(|it| *it > 0).map(Duration::from_secs)))
}
