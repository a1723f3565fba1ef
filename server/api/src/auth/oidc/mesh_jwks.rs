//! Fetches the JWKS of the JWT issuers that Istio RequestAuthentication policies name. Any user who can write such a
//! policy chooses the URL that this server fetches. To prevent server-side request forgery (SSRF), loopback and
//! link-local addresses are blocked, as they are for Service endpoints.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use serde_json::Value;

use trireme_model::kinds::SERVICE;

use super::discovery::get_json;
use crate::egress::dial::dial;
use crate::egress::error::{ConnectError, ExchangeError};
use crate::egress::node_client::Duplex;
use crate::egress::{Egress, ca_bundle, node_client};
use crate::storage::store::Store;

pub(crate) type FetchResult = Result<(Value, Option<Duration>), String>;

/// The reason that a RequestAuthentication policy's document cannot be fetched.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    InvalidUrl(#[from] http::uri::InvalidUri),
    #[error("lookup {host}: {error}")]
    Lookup { host: String, error: std::io::Error },
    #[error("refusing to fetch the JWKS: {host} resolves to a loopback or link-local address")]
    LocalAddress { host: String },
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
}

/// Fetches JWKS and OIDC discovery documents for RequestAuthentication policies.
pub(crate) struct MeshJwksClient {
    pub store: Store,
    pub egress: Egress,
    pub cluster_domain: String,
}

impl MeshJwksClient {
    /// Fetches the JSON document at `url`. Also returns the response's `Cache-Control` max-age, if any. The URL's host
    /// may name a Kubernetes Service. The caller must apply a timeout.
    pub fn fetch_document<'a>(&'a self, url: &'a str) -> BoxFuture<'a, FetchResult> {
        Box::pin(async move { self.fetch(url).await.map_err(|error| error.to_string()) })
    }

    async fn fetch(&self, url: &str) -> Result<(Value, Option<Duration>), FetchError> {
        let uri: Uri = url.parse()?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = uri
            .port_u16()
            .unwrap_or(if uri.scheme_str() == Some("http") {
                80
            } else {
                443
            });
        if let Some((name, namespace)) = self.service_of_host(host) {
            let stream = dial(&self.egress, namespace, name, port)
                .await
                .map_err(ConnectError::Service)?;
            return fetch_over(stream, host, &uri).await;
        }
        if !host.parse().is_ok_and(is_local_address)
            && let Some(tunnel) = trireme_external_client::connect_through_proxy(&uri).await
        {
            let stream = tunnel.map_err(ConnectError::Io)?;
            return fetch_over(Box::new(stream), host, &uri).await;
        }
        let found: Vec<_> = tokio::net::lookup_host((host, port))
            .await
            .map_err(|error| FetchError::Lookup {
                host: host.to_owned(),
                error,
            })?
            .collect();
        let mut failure = FetchError::LocalAddress {
            host: host.to_owned(),
        };
        for address in found {
            if is_local_address(address.ip()) {
                continue;
            }
            match node_client::tcp(&address.ip().to_string(), port).await {
                Ok(stream) => return fetch_over(stream, host, &uri).await,
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }

    /// Returns the name and namespace of the Kubernetes Service that `host` refers to, if any. A host of the form
    /// `NAME.NAMESPACE.svc`, with or without the cluster domain, always refers to a Service. A host of the form
    /// `NAME.NAMESPACE` does so only if that Service exists.
    fn service_of_host<'a>(&self, host: &'a str) -> Option<(&'a str, &'a str)> {
        let full = format!(".svc.{}", self.cluster_domain);
        if let Some(short) = host
            .strip_suffix(full.as_str())
            .or(host.strip_suffix(".svc"))
        {
            return short.split_once('.');
        }
        let (name, namespace) = host.split_once('.')?;
        self.store
            .read_value(&SERVICE.key(namespace, name))
            .ok()?
            .map(|_| (name, namespace))
    }
}

fn is_local_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    is_link_local || address.is_loopback() || address.is_unspecified()
}

async fn fetch_over(
    stream: Box<dyn Duplex>,
    host: &str,
    uri: &Uri,
) -> Result<(Value, Option<Duration>), FetchError> {
    let sender = if uri.scheme_str() == Some("http") {
        node_client::handshake(stream).await?
    } else {
        let tls = Arc::new(ca_bundle::config("")?);
        node_client::handshake(node_client::tls(&tls, host, stream).await?).await?
    };
    let response = get_json(sender, uri).await?;
    Ok((response.json, response.max_age))
}
