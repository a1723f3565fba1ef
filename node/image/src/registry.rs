//! Client for the OCI distribution API of one registry or mirror. This module implements authentication and pulls. The
//! `push` module implements uploads.

use std::time::Duration;

use base64::Engine;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use tokio::io::AsyncWriteExt;

use crate::credentials::Credential;
use crate::digest::{self, Hashing};
use crate::pull::PullProgress;
use crate::registries::{Endpoint, HostConfig};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// Maximum manifest size, the same limit that registries enforce.
const MAX_MANIFEST_BYTES: u64 = 4 * 1024 * 1024;
const MAX_ERROR_BODY_BYTES: u64 = 64 * 1024;
const MAX_TOKEN_BYTES: u64 = 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A transfer fails if no bytes arrive within this timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum attempts for a download that is interrupted or gets a server error.
const MAX_ATTEMPTS: u32 = 3;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

/// Returns the builder of an HTTP client with the user agent and timeouts of all downloads.
pub(crate) fn client_builder() -> reqwest::ClientBuilder {
    // Install `ring` as the default rustls crypto provider, unless the process already has a default provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder()
        .user_agent(concat!("trireme/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(IDLE_TIMEOUT)
}

/// An error response from a registry, or a failure to reach the registry.
#[derive(Debug, Clone)]
pub(crate) struct RegistryError {
    pub kind: RegistryErrorKind,
    /// The error message, such as `https://host: 404 Not Found: manifest unknown`.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryErrorKind {
    NotFound,
    Denied,
    /// The connection failed, or the server's certificate is not trusted.
    Unreachable,
    /// A temporary failure that can be retried.
    Transient,
    Other,
}

impl RegistryError {
    fn is_retryable(&self) -> bool {
        matches!(
            self.kind,
            RegistryErrorKind::Transient | RegistryErrorKind::Unreachable
        )
    }
}

/// A client session with one registry endpoint and credential.
pub(crate) struct Session {
    client: reqwest::Client,
    endpoint: Endpoint,
    credential: Option<Credential>,
    /// The `Authorization` header value to send, obtained by answering the registry's most recent `WWW-Authenticate`
    /// challenge.
    authorization: tokio::sync::Mutex<Option<String>>,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

#[derive(Deserialize)]
struct ErrorBody {
    #[serde(default)]
    errors: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: String,
}

impl Session {
    pub fn new(
        endpoint: Endpoint,
        host: &HostConfig,
        credential: Option<Credential>,
    ) -> Result<Self, RegistryError> {
        let failed = |e: reqwest::Error| RegistryError {
            kind: RegistryErrorKind::Other,
            message: format!("{}: {}", endpoint.url, chain(&e)),
        };
        let mut builder = client_builder();
        if endpoint.url.starts_with("http://") {
            // Do not load the system CA bundle, so that plain HTTP registries also work on hosts that have no CA
            // bundle.
            builder = builder.tls_certs_only(std::iter::empty());
        }
        if host.insecure_skip_verify {
            builder = builder.tls_danger_accept_invalid_certs(true);
        }
        if let Some(pem) = &host.ca {
            let certificates = reqwest::Certificate::from_pem_bundle(pem).map_err(failed)?;
            builder = builder.tls_certs_merge(certificates);
        }
        if let Some(pem) = &host.identity {
            builder = builder.identity(reqwest::Identity::from_pem(pem).map_err(failed)?);
        }
        Ok(Session {
            client: builder.build().map_err(failed)?,
            endpoint,
            credential,
            authorization: tokio::sync::Mutex::new(None),
        })
    }

    pub fn url(&self, kind: &str, name: &str) -> Result<Url, RegistryError> {
        let text = format!(
            "{}/{}/{kind}/{name}",
            self.endpoint.url, self.endpoint.repository
        );
        let mut url = Url::parse(&text).map_err(|e| self.other(format!("{text}: {e}")))?;
        if let Some(namespace) = &self.endpoint.namespace {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        Ok(url)
    }

    pub fn other(&self, message: String) -> RegistryError {
        RegistryError {
            kind: RegistryErrorKind::Other,
            message,
        }
    }

    fn network(&self, error: &reqwest::Error) -> RegistryError {
        RegistryError {
            kind: RegistryErrorKind::Unreachable,
            message: format!("{}: {}", self.endpoint.url, chain(error)),
        }
    }

    /// Fetches the manifest or index for a tag or digest, and returns its bytes and media type.
    pub async fn manifest(&self, version: &str) -> Result<(Vec<u8>, String), RegistryError> {
        let url = self.url("manifests", version)?;
        let response = self.get(url).await?;
        let media_type = response
            .headers()
            .get(CONTENT_TYPE)
            .and_then(|v| v.to_str().ok())
            .unwrap_or_default()
            .to_string();
        let bytes = self.body(response, MAX_MANIFEST_BYTES).await?;
        Ok((bytes, media_type))
    }

    /// Returns a tag's manifest digest by sending a HEAD request, which does not count against pull rate limits.
    /// Returns `None` if the registry responds with an error status. A HEAD response has no body that explains the
    /// error, so the caller then sends a GET request to get the explanation.
    pub async fn digest(&self, version: &str) -> Result<Option<String>, RegistryError> {
        let url = self.url("manifests", version)?;
        let response = self
            .send_authenticated(|client| client.head(url.clone()).header(ACCEPT, MANIFEST_TYPES))
            .await?;
        let digest = response.headers().get("docker-content-digest");
        let digest = digest.filter(|_| response.status().is_success());
        Ok(digest.and_then(|it| it.to_str().ok()).map(str::to_string))
    }

    /// Downloads a small blob into memory and verifies its digest.
    pub async fn blob(&self, name: &str, limit_bytes: u64) -> Result<Vec<u8>, RegistryError> {
        let response = self.get(self.url("blobs", name)?).await?;
        let bytes = self.body(response, limit_bytes).await?;
        digest::verify(&format!("blob of {}", self.endpoint.url), &bytes, name)
            .map_err(|e| self.other(e.to_string()))?;
        Ok(bytes)
    }

    /// Downloads a blob of known size to a file and verifies its digest.
    pub async fn download(
        &self,
        name: &str,
        size_bytes: u64,
        target: &std::path::Path,
        progress: &PullProgress,
    ) -> Result<(), RegistryError> {
        // Track the highest offset reached so far, so that bytes downloaded again in a retry are not counted twice in
        // the progress.
        let mut high_water = 0;
        let mut reached = |bytes: u64| {
            progress.advance(bytes.saturating_sub(high_water));
            high_water = high_water.max(bytes);
        };
        let mut backoff = INITIAL_BACKOFF;
        let mut attempts = 1;
        loop {
            match self
                .download_once(name, size_bytes, target, &mut reached)
                .await
            {
                Err(e) if e.is_retryable() && attempts < MAX_ATTEMPTS => {
                    tracing::debug!(
                        blob = name,
                        error = e.message,
                        "blob download failed, retrying"
                    );
                    tokio::time::sleep(backoff).await;
                    backoff *= 2;
                    attempts += 1;
                }
                other => return other,
            }
        }
    }

    async fn download_once(
        &self,
        name: &str,
        size_bytes: u64,
        target: &std::path::Path,
        reached: &mut impl FnMut(u64),
    ) -> Result<(), RegistryError> {
        let mut response = self.get(self.url("blobs", name)?).await?;
        let disk =
            |e: std::io::Error| self.other(format!("failed to write {}: {e}", target.display()));
        let mut file = tokio::fs::File::create(target).await.map_err(disk)?;
        let mut hash = Hashing::new(std::io::sink());
        while let Some(chunk) = response.chunk().await.map_err(|e| self.network(&e))? {
            // Writing to a sink cannot fail.
            let _ = std::io::Write::write_all(&mut hash, &chunk);
            if hash.bytes > size_bytes {
                return Err(self.other(format!(
                    "{}: blob {name} is longer than the {size_bytes} bytes declared in the manifest",
                    self.endpoint.url
                )));
            }
            file.write_all(&chunk).await.map_err(disk)?;
            reached(hash.bytes);
        }
        if hash.bytes < size_bytes {
            return Err(self.other(format!(
                "{}: blob {name} ends after {} of the {size_bytes} bytes declared in the manifest",
                self.endpoint.url, hash.bytes
            )));
        }
        file.flush().await.map_err(disk)?;
        digest::compare(
            &format!("blob of {}", self.endpoint.url),
            &hash.digest(),
            name,
        )
        .map_err(|e| self.other(e.to_string()))
    }

    async fn get(&self, url: Url) -> Result<Response, RegistryError> {
        let response = self
            .send_authenticated(|client| client.get(url.clone()).header(ACCEPT, MANIFEST_TYPES))
            .await?;
        self.require_success(response).await
    }

    /// Sends a request. On a 401 response, authenticates and retries once.
    pub async fn send_authenticated(
        &self,
        build_request: impl Fn(&reqwest::Client) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let response = self.send(build_request(&self.client)).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let challenges: Vec<String> = response
            .headers()
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(|v| v.to_str().ok())
            .map(str::to_string)
            .collect();
        let Some(header) = self.authenticate(&challenges).await? else {
            return Ok(response);
        };
        *self.authorization.lock().await = Some(header);
        self.send(build_request(&self.client)).await
    }

    async fn send(&self, mut request: RequestBuilder) -> Result<Response, RegistryError> {
        if let Some(header) = self.authorization.lock().await.as_ref() {
            request = request.header(AUTHORIZATION, header);
        }
        request.send().await.map_err(|e| self.network(&e))
    }

    pub async fn require_success(&self, response: Response) -> Result<Response, RegistryError> {
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.response_error(response).await)
    }

    pub async fn response_error(&self, response: Response) -> RegistryError {
        let status = response.status();
        let kind = match status {
            StatusCode::NOT_FOUND => RegistryErrorKind::NotFound,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => RegistryErrorKind::Denied,
            StatusCode::TOO_MANY_REQUESTS => RegistryErrorKind::Transient,
            status if status.is_server_error() => RegistryErrorKind::Transient,
            _ => RegistryErrorKind::Other,
        };
        let body = self
            .body(response, MAX_ERROR_BODY_BYTES)
            .await
            .unwrap_or_default();
        RegistryError {
            kind,
            message: format!("{}: {status}{}", self.endpoint.url, error_messages(&body)),
        }
    }

    async fn body(
        &self,
        mut response: Response,
        limit_bytes: u64,
    ) -> Result<Vec<u8>, RegistryError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|e| self.network(&e))? {
            if (bytes.len() + chunk.len()) as u64 > limit_bytes {
                return Err(self.other(format!(
                    "{}: the response exceeds {limit_bytes} bytes",
                    self.endpoint.url
                )));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }

    /// Returns an `Authorization` header value that satisfies one of the registry's `WWW-Authenticate` challenges.
    /// Returns `None` if the session has no suitable credential.
    async fn authenticate(&self, challenges: &[String]) -> Result<Option<String>, RegistryError> {
        if let Some(Credential::Bearer(token)) = &self.credential {
            return Ok(Some(format!("Bearer {token}")));
        }
        for challenge in challenges {
            let Some((scheme, parameters)) = challenge.split_once(' ') else {
                continue;
            };
            if scheme.eq_ignore_ascii_case("bearer") {
                return self.token(parameters).await.map(Some);
            }
            if scheme.eq_ignore_ascii_case("basic")
                && let Some(Credential::Basic { username, password }) = &self.credential
            {
                return Ok(Some(basic(username, password)));
            }
        }
        Ok(None)
    }

    /// Requests a bearer token from the token server, using the session's credential. `parameters` comes from the
    /// registry's `WWW-Authenticate` challenge, whose `realm` is the token server's URL.
    async fn token(&self, parameters: &str) -> Result<String, RegistryError> {
        let parameter = |name: &str| challenge_parameter(parameters, name);
        let realm = parameter("realm")
            .ok_or_else(|| self.other("the WWW-Authenticate challenge has no realm".to_string()))?;
        let mut url = Url::parse(&realm)
            .map_err(|e| self.other(format!("invalid token realm {realm}: {e}")))?;
        let scope = parameter("scope")
            .unwrap_or_else(|| format!("repository:{}:pull", self.endpoint.repository));
        let service = parameter("service").unwrap_or_default();
        let request = match &self.credential {
            Some(Credential::Identity(refresh_token)) => {
                // Build the form body with the URL query serializer, because form encoding is the same as query string
                // encoding.
                let mut form = url.clone();
                form.query_pairs_mut()
                    .clear()
                    .append_pair("grant_type", "refresh_token")
                    .append_pair("refresh_token", refresh_token)
                    .append_pair("service", &service)
                    .append_pair("client_id", "trireme")
                    .append_pair("scope", &scope);
                self.client
                    .post(url)
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(form.query().unwrap_or_default().to_string())
            }
            other => {
                url.query_pairs_mut()
                    .append_pair("service", &service)
                    .append_pair("scope", &scope);
                let request = self.client.get(url);
                match other {
                    Some(Credential::Basic { username, password }) => {
                        request.header(AUTHORIZATION, basic(username, password))
                    }
                    _ => request,
                }
            }
        };
        let response = request.send().await.map_err(|e| self.network(&e))?;
        if !response.status().is_success() {
            let mut error = self.response_error(response).await;
            error.message = format!("{}: failed to get a token from {realm}", error.message);
            return Err(error);
        }
        let body = self.body(response, MAX_TOKEN_BYTES).await?;
        let parsed: TokenResponse = serde_json::from_slice(&body)
            .map_err(|e| self.other(format!("invalid token response from {realm}: {e}")))?;
        parsed
            .token
            .or(parsed.access_token)
            .map(|token| format!("Bearer {token}"))
            .ok_or_else(|| self.other(format!("the response from {realm} contains no token")))
    }
}

fn basic(username: &str, password: &str) -> String {
    let pair = format!("{username}:{password}");
    format!(
        "Basic {}",
        base64::engine::general_purpose::STANDARD.encode(pair)
    )
}

/// Returns a parameter of a `WWW-Authenticate` challenge. Quoted values may contain commas.
fn challenge_parameter(parameters: &str, name: &str) -> Option<String> {
    let mut rest = parameters.trim();
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let (value, remainder) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(',').unwrap_or((after, "")),
        };
        if key.trim().eq_ignore_ascii_case(name) {
            return Some(value.trim().to_string());
        }
        rest = remainder.trim_start_matches([',', ' ']);
    }
    None
}

/// Extracts the registry's error messages from a response body.
fn error_messages(body: &[u8]) -> String {
    let parsed = serde_json::from_slice::<ErrorBody>(body)
        .map(|b| b.errors)
        .unwrap_or_default();
    let message: Vec<String> = parsed
        .iter()
        .map(|e| {
            if e.message.is_empty() {
                e.code.clone()
            } else {
                e.message.clone()
            }
        })
        .filter(|w| !w.is_empty())
        .collect();
    if message.is_empty() {
        String::new()
    } else {
        format!(": {}", message.join("; "))
    }
}

/// Formats an error with its source chain, omitting duplicates.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let message = inner.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = inner.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_challenge_parameters() {
        let text =
            r#"realm="https://auth.io/token",service="reg.io",scope="repository:a/b:pull,push""#;
        assert_eq!(
            challenge_parameter(text, "realm").as_deref(),
            Some("https://auth.io/token")
        );
        assert_eq!(
            challenge_parameter(text, "scope").as_deref(),
            Some("repository:a/b:pull,push")
        );
        assert_eq!(challenge_parameter(text, "error"), None);
    }

    #[test]
    fn registry_error_message_is_preserved() {
        let body = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
        assert_eq!(error_messages(body), ": manifest unknown");
        assert_eq!(error_messages(b"<html>"), "");
    }
}
