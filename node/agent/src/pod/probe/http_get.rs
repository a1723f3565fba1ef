//! The `httpGet` action of probes and lifecycle hooks. Redirects are followed only on the same host.

use super::error::{DialError, HttpError, ProbeError};
use super::{OUTPUT_MAX_BYTES, Target, host_port};
use crate::network::services::target_port;
use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::HTTPGetAction;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of requests per probe, including redirects, as in the kubelet.
const MAX_REQUESTS: usize = 10;

#[derive(Clone)]
struct Url<'a> {
    secure: bool,
    host: &'a str,
    port: u16,
    /// The path, including the query string.
    path: String,
}

impl fmt::Display for Url<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.secure { "https" } else { "http" };
        write!(out, "{scheme}://{}{}", self.address(), self.path)
    }
}

impl Url<'_> {
    fn address(&self) -> String {
        host_port(self.host, self.port)
    }

    /// Resolves a `Location` header against this URL (RFC 3986 §5.2). Returns `None` if the location is on another
    /// host.
    fn resolve_redirect(&self, location: &str) -> Option<Self> {
        let location = location.split('#').next()?;
        let mut next = self.clone();
        let (scheme, rest) = match location.split_once(':') {
            Some((scheme, rest)) if !scheme.contains(['/', '?']) => (scheme, rest),
            _ => ("", location),
        };
        match scheme.to_ascii_lowercase().as_str() {
            "" => {}
            known @ ("http" | "https") => next.secure = known == "https",
            _ => return None,
        }

        let (mut path, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let mut own = self.path.split('?').next()?;
        if let Some(without_scheme) = path.strip_prefix("//") {
            let (address, url_path) =
                without_scheme.split_at(without_scheme.find('/').unwrap_or(without_scheme.len()));
            let address: Uri = address.parse().ok()?;
            if address.host()?.trim_matches(['[', ']']) != self.host {
                return None;
            }
            next.port = address
                .port_u16()
                .unwrap_or(if next.secure { 443 } else { 80 });
            own = "/";
            path = url_path;
        }

        let full_path = match path.chars().next() {
            None => own.to_owned(),
            Some('/') => path.to_owned(),
            Some(_) => format!("{}/{path}", own.rsplit_once('/')?.0),
        };
        let mut parts = Vec::new();
        for part in full_path.split('/').skip(1) {
            match part {
                "." => {}
                ".." => parts.truncate(parts.len().saturating_sub(1)),
                part => parts.push(part),
            }
        }
        next.path = format!("/{}{query}", parts.join("/"));
        Some(next)
    }
}

/// Performs the request and returns the status and body of the final response.
pub(super) async fn get(
    target: &Target<'_>,
    action: &HTTPGetAction,
    user_agent: &str,
    timeout: Duration,
) -> Result<(u16, String), ProbeError> {
    let path = action.path.as_deref().unwrap_or_default();
    let mut url = Url {
        secure: action.scheme.as_deref() == Some("HTTPS"),
        host: action
            .host
            .as_deref()
            .filter(|host| !host.is_empty())
            .unwrap_or(target.ip),
        port: target_port(&action.port, target.container)?,
        path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
    };
    let outcome = async {
        for _ in 0..MAX_REQUESTS {
            let response = send_request(target, &url, action, user_agent).await?;
            let status = response.status().as_u16();
            let location = response.headers().get(http::header::LOCATION);
            let location = location.filter(|_| matches!(status, 301..=303 | 307 | 308));
            match location.and_then(|location| url.resolve_redirect(location.to_str().ok()?)) {
                Some(next) => url = next,
                None => return Ok((status, response.into_body())),
            }
        }
        Err(HttpError::TooManyRedirects(MAX_REQUESTS))
    };

    let outcome = tokio::time::timeout(timeout, outcome).await;
    let outcome = outcome.unwrap_or(Err(HttpError::Timeout));
    outcome.map_err(|cause| ProbeError::HttpGet {
        url: url.to_string(),
        cause,
    })
}

async fn send_request(
    target: &Target<'_>,
    url: &Url<'_>,
    action: &HTTPGetAction,
    user_agent: &str,
) -> Result<Response<String>, HttpError> {
    let address = url.address();
    let mut request = Request::get(url.path.replace(' ', "%20"));
    let own = action.http_headers.as_deref().unwrap_or_default();
    for header in own {
        request = request.header(&header.name, &header.value);
    }

    for (name, value) in [
        ("host", address.as_str()),
        ("user-agent", user_agent),
        ("accept", "*/*"),
        ("connection", "close"),
    ] {
        if !own
            .iter()
            .any(|header| header.name.eq_ignore_ascii_case(name))
        {
            request = request.header(name, value);
        }
    }

    let request = request.body(Empty::new())?;
    let stream = target.connect(&address).await;
    let stream = stream.map_err(|error| DialError::new(&address, error))?;
    if !url.secure {
        return exchange(stream, request).await;
    }

    let name = rustls_pki_types::ServerName::try_from(url.host.to_owned())?;
    let stream = tokio_rustls::TlsConnector::from(unverified())
        .connect(name, stream)
        .await;
    exchange(stream.map_err(HttpError::TlsHandshake)?, request).await
}

async fn exchange<S>(
    stream: S,
    request: Request<Empty<Bytes>>,
) -> Result<Response<String>, HttpError>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let _connection_task = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let response = sender.send_request(request).await;
    let response = response.map_err(|error| match error.is_incomplete_message() {
        true => HttpError::IncompleteResponse,
        false => HttpError::Protocol(error),
    })?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, OUTPUT_MAX_BYTES).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    Ok(Response::from_parts(
        head,
        String::from_utf8_lossy(&body).into_owned(),
    ))
}

/// Returns a TLS configuration without certificate verification, since a probe only checks that the container responds.
fn unverified() -> Arc<rustls::ClientConfig> {
    match trireme_client::unverified_config() {
        Ok(config) => Arc::new(config),
        // Building the TLS configuration fails only if the crypto provider (`ring`) lacks the default TLS versions. It
        // supports them, so an error here is a bug.
        Err(error) => unreachable!("the default TLS versions are not supported: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::Url;

    #[test]
    fn follows_redirects_only_on_same_host() {
        let base = Url {
            secure: false,
            host: "10.42.0.5",
            port: 8080,
            path: "/a/b?c=/d".to_owned(),
        };
        let resolve = |location: &str| base.resolve_redirect(location).map(|url| url.to_string());
        for (location, url) in [
            ("/x?to=http://y#z", "http://10.42.0.5:8080/x?to=http://y"),
            ("x/", "http://10.42.0.5:8080/a/x/"),
            ("../../x", "http://10.42.0.5:8080/x"),
            ("?x", "http://10.42.0.5:8080/a/b?x"),
            ("https://10.42.0.5", "https://10.42.0.5:443/"),
            ("//10.42.0.5:81/x", "http://10.42.0.5:81/x"),
        ] {
            assert_eq!(resolve(location).as_deref(), Some(url));
        }
        for location in ["http://10.42.0.6/", "//example.invalid", "ftp://10.42.0.5/"] {
            assert_eq!(resolve(location), None, "{location}");
        }
    }
}
