//! Client for the OCI distribution API of one registry or mirror. This module implements requests and authentication.
//! The modules `download` and `push` transfer layers.

mod download;

use std::time::Duration;

use base64::Engine;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use trireme_external_client::{Client, chain};
use trireme_secret::{Secret, redact_parse_error};

use crate::credentials::Credential;
use crate::digest;
use crate::registries::{Endpoint, Registries};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// Maximum manifest size, the same limit that registries enforce.
const MAX_MANIFEST_BYTES: u64 = 4 * 1024 * 1024;
const MAX_ERROR_BODY_BYTES: u64 = 64 * 1024;
const MAX_TOKEN_BYTES: u64 = 1024 * 1024;
/// Maximum number of consecutive attempts that get a server error, or are interrupted without progress.
const MAX_ATTEMPTS: u32 = 3;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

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
    /// A download cannot be stored, because the local disk is full.
    DiskFull,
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
    pub client: Client,
    registries: Registries,
    endpoint: Endpoint,
    pub credential: Option<Credential>,
    /// The `Authorization` header value to send, obtained by answering the registry's most recent `WWW-Authenticate`
    /// challenge.
    authorization: tokio::sync::Mutex<Option<String>>,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<Secret>,
    access_token: Option<Secret>,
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
        registries: &Registries,
        credential: Option<Credential>,
    ) -> Result<Self, RegistryError> {
        let failed = |e: std::io::Error| RegistryError {
            kind: RegistryErrorKind::Other,
            message: format!("{}: {}", endpoint.url, chain(&e)),
        };
        Ok(Session {
            client: Client::new(&registries.host(&endpoint.host).tls).map_err(failed)?,
            registries: registries.clone(),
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
        Ok(digest
            .and_then(|value| value.to_str().ok())
            .map(str::to_string))
    }

    /// Downloads a small blob into memory and verifies its digest.
    pub async fn blob(&self, name: &str, limit_bytes: u64) -> Result<Vec<u8>, RegistryError> {
        let response = self.get(self.url("blobs", name)?).await?;
        let bytes = self.body(response, limit_bytes).await?;
        digest::verify(&format!("blob of {}", self.endpoint.url), &bytes, name)
            .map_err(|e| self.other(e.to_string()))?;
        Ok(bytes)
    }

    async fn get(&self, url: Url) -> Result<Response, RegistryError> {
        let mut attempts = 1;
        loop {
            let response = self
                .send_authenticated(|client| client.get(url.clone()).header(ACCEPT, MANIFEST_TYPES))
                .await?;
            match self.require_success(response).await {
                Err(error) if error.is_retryable() && attempts < MAX_ATTEMPTS => {
                    tokio::time::sleep(INITIAL_BACKOFF * attempts).await
                }
                result => return result,
            }
            attempts += 1;
        }
    }

    /// Sends a request. On a 401 response, authenticates and retries once.
    pub async fn send_authenticated(
        &self,
        build_request: impl Fn(&reqwest::Client) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let response = self.send(build_request(&self.client.downloads)).await?;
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

        // After a redirect, the challenge comes from another server, which must not get this registry's credential.
        let url = response.url();
        let is_own = self.is_own(url);
        let credential = match is_own {
            true => self.credential.as_ref(),
            false => self.registries.credential_of(url.authority()),
        };
        let Some(header) = self.authenticate(&challenges, credential).await? else {
            return Ok(response);
        };
        if is_own {
            *self.authorization.lock().await = Some(header.clone());
        }

        let (client, request) = build_request(&self.client.downloads)
            .header(AUTHORIZATION, header)
            .build_split();
        let mut request = request.map_err(|e| self.network(&e))?;
        request.url_mut().clone_from(url);
        client.execute(request).await.map_err(|e| self.network(&e))
    }

    /// Returns true if a URL is on this session's server, possibly after a redirect from HTTP to HTTPS.
    fn is_own(&self, url: &Url) -> bool {
        Url::parse(&self.endpoint.url).is_ok_and(|own| {
            own.authority() == url.authority() && [own.scheme(), "https"].contains(&url.scheme())
        })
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
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
                RegistryErrorKind::Transient
            }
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
    /// Returns `None` if the credential is not suitable.
    async fn authenticate(
        &self,
        challenges: &[String],
        credential: Option<&Credential>,
    ) -> Result<Option<String>, RegistryError> {
        if let Some(Credential::Bearer(token)) = credential {
            return Ok(Some(bearer(token)));
        }
        for challenge in challenges {
            let (scheme, parameters) = challenge.split_once(' ').unwrap_or((challenge, ""));
            if scheme.eq_ignore_ascii_case("bearer") {
                return self.token(parameters, credential).await.map(Some);
            }
            if scheme.eq_ignore_ascii_case("basic")
                && let Some(Credential::Basic { username, password }) = credential
            {
                return Ok(Some(basic(username, password)));
            }
        }
        Ok(None)
    }

    /// Requests a bearer token from the token server. `parameters` comes from the
    /// registry's `WWW-Authenticate` challenge, whose `realm` is the token server's URL.
    async fn token(
        &self,
        parameters: &str,
        credential: Option<&Credential>,
    ) -> Result<String, RegistryError> {
        let parameter = |name: &str| challenge_parameter(parameters, name);
        let realm = parameter("realm")
            .ok_or_else(|| self.other("the WWW-Authenticate challenge has no realm".to_string()))?;
        let mut url = Url::parse(&realm)
            .map_err(|e| self.other(format!("invalid token realm {realm}: {e}")))?;
        let scope = parameter("scope")
            .unwrap_or_else(|| format!("repository:{}:pull", self.endpoint.repository));
        let service = parameter("service").unwrap_or_default();
        let request = match credential {
            Some(Credential::Identity(refresh_token)) => {
                // Build the form body with the URL query serializer, because form encoding is the same as query string
                // encoding.
                let mut form = url.clone();
                form.query_pairs_mut()
                    .clear()
                    .append_pair("grant_type", "refresh_token")
                    .append_pair("refresh_token", refresh_token.expose())
                    .append_pair("service", &service)
                    .append_pair("client_id", "trireme")
                    .append_pair("scope", &scope);
                self.client
                    .downloads
                    .post(url)
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(form.query().unwrap_or_default().to_string())
            }
            other => {
                url.query_pairs_mut()
                    .append_pair("service", &service)
                    .extend_pairs(scope.split(' ').map(|scope| ("scope", scope)));
                let request = self.client.downloads.get(url);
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
        let parsed: TokenResponse = serde_json::from_slice(&body).map_err(|error| {
            let cause = redact_parse_error(&error);
            self.other(format!("invalid token response from {realm}: {cause}"))
        })?;
        parsed
            .token
            .filter(|token| !token.is_empty())
            .or(parsed.access_token)
            .map(|token| bearer(&token))
            .ok_or_else(|| self.other(format!("the response from {realm} contains no token")))
    }
}

fn bearer(token: &Secret) -> String {
    format!("Bearer {}", token.expose())
}

fn basic(username: &str, password: &Secret) -> String {
    let pair = format!("{username}:{}", password.expose());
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
