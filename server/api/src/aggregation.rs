//! The API aggregation layer. It proxies requests for an APIService's group and version to that APIService's extension
//! API server, and passes the caller's identity in request headers. Streaming responses and connection upgrades are
//! supported.
//!
//! Each server watches the APIServices in its local replica of the store. A controller on the leader probes the
//! extension API servers and sets each APIService's `Available` condition. Requests for an unavailable APIService fail
//! with 503 without a connection attempt. [`discovery`] merges the discovery and OpenAPI documents of the extension API
//! servers. [`front_proxy`] provides the client certificate with which this server authenticates to them.

pub(crate) mod discovery;
pub(crate) mod front_proxy;
pub(crate) mod namespace_cleanup;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use form_urlencoded::Serializer;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::OnUpgrade;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trireme_metrics::{Encoder, Labels, MetricType};
use trireme_model::aggregation::RequestError;
use trireme_model::kinds::API_SERVICE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::aggregation;
use trireme_state::{Event, Revision};

use crate::egress::dial::dial;
use crate::egress::error::ConnectError;
use crate::egress::headers::{HOP_BY_HOP, rewrite_response_headers};
use crate::egress::node_client::{self, DIAL_TIMEOUT};
use crate::egress::{Egress, ca_bundle};
use crate::request::identity::{Identity, MASTERS};
use crate::request::pretty;
use crate::request::respond::Body;
use crate::storage::store::{Store, Stored, WatchCache, spawn_watch_cache};

/// Maximum time that a write to an APIService waits for the change to take effect on this server. The wait is normally
/// short, because the APIService cache lags behind the store by at most one watch event.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for requests that this API server sends to an extension API server on its own behalf, such as discovery
/// requests. It does not apply to proxied client requests. The value is the same as in kube-apiserver.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response that this API server fetches from an extension API server on its own behalf, such as an
/// OpenAPI document. The limit is several times the size of the Kubernetes OpenAPI document.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
const HTTPS: u16 = 443;
/// The request header that carries the authenticated user.
const USER: &str = "x-remote-user";
const UID: &str = "x-remote-uid";
const GROUP: &str = "x-remote-group";
const EXTRA: &str = "x-remote-extra-";
/// Prefix of the headers that pass the authenticated user to an extension API server. Headers with this prefix are
/// stripped from client requests, so that clients cannot spoof them.
const IDENTITY_HEADER_PREFIX: &str = "x-remote-";
/// Characters that must be percent-encoded in a header name.
const HEADER_NAME_ESCAPES: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'%')
    .add(b'(')
    .add(b')')
    .add(b',')
    .add(b'/')
    .add(b':')
    .add(b';')
    .add(b'<')
    .add(b'=')
    .add(b'>')
    .add(b'?')
    .add(b'@')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'{')
    .add(b'}');

/// An extension API server that serves one API group version.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Remote {
    /// The name of the APIService.
    pub name: String,
    pub group: String,
    pub version: String,
    pub namespace: String,
    pub service: String,
    port: u16,
    /// The `caBundle`, as base64-encoded PEM.
    ca_bundle: String,
    skip_tls_verify: bool,
    is_available: bool,
    /// `groupPriorityMinimum` and `versionPriority`.
    priority: (i64, i64),
}

impl Remote {
    /// Parses an APIService. Returns `None` if this API server serves the group version itself.
    pub fn of(api_service: &Value) -> Option<Remote> {
        if aggregation::is_local(api_service) {
            return None;
        }
        let spec = &api_service["spec"];
        let text = |value: &Value, field: &str| value[field].as_str().unwrap_or("").to_owned();
        let number = |field: &str| spec[field].as_i64().unwrap_or(0);
        let port = spec["service"]["port"].as_u64().map(u16::try_from);
        Some(Remote {
            name: meta::name(api_service).to_owned(),
            group: text(spec, "group"),
            version: text(spec, "version"),
            namespace: text(&spec["service"], "namespace"),
            service: text(&spec["service"], "name"),
            port: port.and_then(Result::ok).unwrap_or(HTTPS),
            ca_bundle: text(spec, "caBundle"),
            skip_tls_verify: spec["insecureSkipTLSVerify"] == true,
            is_available: aggregation::is_available(api_service),
            priority: (number("groupPriorityMinimum"), number("versionPriority")),
        })
    }

    /// Returns the DNS name for which the extension API server's certificate must be valid.
    fn host(&self) -> String {
        format!("{}.{}.svc", self.service, self.namespace)
    }

    pub fn root(&self) -> String {
        format!("/apis/{}/{}", self.group, self.version)
    }
}

#[derive(Clone, Default)]
pub(crate) struct ApiServices {
    /// The extension API servers, keyed by APIService name.
    remotes: Arc<BTreeMap<String, Arc<Remote>>>,
    revision: Revision,
}

pub(crate) struct Aggregation {
    store: Store,
    egress: Egress,
    api_services: watch::Receiver<ApiServices>,
    certificate: front_proxy::Certificate,
    discovery_cache: discovery::DiscoveryCache,
    _watcher: AbortOnDropHandle<()>,
}

impl Aggregation {
    /// Starts watching the APIServices on the local replica.
    pub fn start(store: Store, egress: Egress) -> Aggregation {
        let (sender, api_services) = watch::channel(ApiServices::default());
        Aggregation {
            api_services,
            certificate: front_proxy::Certificate::default(),
            discovery_cache: discovery::DiscoveryCache::default(),
            _watcher: spawn_watch_cache(store.clone(), API_SERVICE.prefix(None), sender),
            store,
            egress,
        }
    }

    pub fn encode_metrics(&self, encoder: &mut Encoder<'_>) {
        let help = "1 if the backend of the APIService `name` is unavailable, otherwise 0.";
        let mut family =
            encoder.family("aggregator_unavailable_apiservice", MetricType::Gauge, help);
        for remote in self.remotes() {
            family.sample(
                &Labels::of("name", &remote.name),
                u8::from(!remote.is_available),
            );
        }
    }

    /// Subscribes to changes of the APIServices.
    pub fn subscribe(&self) -> watch::Receiver<ApiServices> {
        self.api_services.clone()
    }

    /// Waits until this server's in-memory list of APIServices includes the change that was stored at `revision`. Logs
    /// a warning and returns after `SYNC_TIMEOUT`.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut api_services = self.api_services.clone();
        let reached = api_services.wait_for(|api_services| api_services.revision >= revision);
        if tokio::time::timeout(SYNC_TIMEOUT, reached).await.is_err() {
            tracing::warn!(
                revision,
                "timed out waiting for an APIService change to take effect"
            );
        }
    }

    /// Returns the extension API server for a path, or `None` if the path is served locally.
    pub fn remote_for_path(&self, path: &str) -> Option<Arc<Remote>> {
        let api_services = self.api_services.borrow();
        if api_services.remotes.is_empty() {
            return None;
        }
        let path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let mut segments = path.split('/').filter(|segment| !segment.is_empty());
        if segments.next() != Some("apis") {
            return None;
        }
        let group = segments.next()?;
        let version = segments.next()?;
        api_services
            .remotes
            .get(&format!("{version}.{group}"))
            .cloned()
    }

    /// Returns all extension API servers in discovery priority order.
    fn remotes(&self) -> Vec<Arc<Remote>> {
        let mut remotes: Vec<Arc<Remote>> = self
            .api_services
            .borrow()
            .remotes
            .values()
            .cloned()
            .collect();
        remotes.sort_by_key(|remote| std::cmp::Reverse(remote.priority));
        remotes
    }
}

impl WatchCache for watch::Sender<ApiServices> {
    const DESCRIPTION: &'static str = "APIServices";

    fn reload(&mut self, store: &Store) -> Result<Revision, Status> {
        let (kvs, revision) = store.read_prefix(&API_SERVICE.prefix(None))?;
        let values = kvs.iter().filter_map(|kv| Stored::new(kv).value().ok());
        let remotes = values.filter_map(|value| Remote::of(&value));
        let remotes = remotes.map(|remote| (remote.name.clone(), Arc::new(remote)));
        self.send_replace(ApiServices {
            remotes: Arc::new(remotes.collect()),
            revision,
        });
        Ok(revision)
    }

    fn apply_events(
        &mut self,
        store: &Store,
        events: &[Arc<Event>],
        _: Revision,
    ) -> Result<(), Status> {
        // APIServices are few and rarely change, so reload them all.
        if !events.is_empty() {
            self.reload(store)?;
        }
        Ok(())
    }
}

/// Proxies an authorized request to an extension API server.
pub(crate) async fn proxy_request(
    aggregator: &Aggregation,
    identity: &Identity,
    remote: &Remote,
    request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let unavailable = |cause: &str| {
        let name = &remote.name;
        let host = remote.host();
        Status::unavailable(format!(
            "service unavailable: {host}, the backend of APIService {name}: {cause}"
        ))
    };
    if !remote.is_available {
        return Err(unavailable(
            "the backend is not available; check the conditions of the APIService",
        ));
    }

    let client = request.extensions().get::<OnUpgrade>().cloned();
    let upstream = upstream_request(remote, identity, request)?;
    let mut sender = connect(aggregator, remote)
        .await
        .map_err(|error| unavailable(&error.to_string()))?;
    let reply = sender.send_request(upstream).await;
    let reply = reply.map_err(|error| unavailable(&error.to_string()))?;
    if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
        return node_client::proxy_upgrade(client, reply);
    }

    let (parts, body) = reply.into_parts();
    let mut response = Response::new(node_client::stream_body(body, sender));
    *response.status_mut() = parts.status;
    *response.headers_mut() = rewrite_response_headers(parts.headers, "");
    response.extensions_mut().insert(pretty::Verbatim);
    Ok(response)
}

/// Builds the upstream request, replacing the client's credentials with identity headers.
fn upstream_request(
    remote: &Remote,
    identity: &Identity,
    request: Request<Bytes>,
) -> Result<Request<Full<Bytes>>, Status> {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut upstream = Request::new(Full::new(body));
    *upstream.method_mut() = parts.method;
    *upstream.uri_mut() = path.parse().map_err(|_| {
        Status::bad_request("cannot proxy the request because its path is not a valid URI")
    })?;
    let upgrades = parts.headers.contains_key(header::UPGRADE);
    let headers = upstream.headers_mut();
    for (name, value) in &parts.headers {
        let is_forwarded = !HOP_BY_HOP.contains(name) || (upgrades && *name == header::CONNECTION);
        if is_forwarded
            && !node_client::is_credential_header(name)
            && !name.as_str().starts_with(IDENTITY_HEADER_PREFIX)
        {
            headers.append(name, value.clone());
        }
    }
    set_identity_headers(remote, identity, headers)?;
    Ok(upstream)
}

/// Sets the `Host` header and the `X-Remote-*` identity headers.
fn set_identity_headers(
    remote: &Remote,
    identity: &Identity,
    headers: &mut HeaderMap,
) -> Result<(), Status> {
    let value = |text: &str| {
        HeaderValue::from_bytes(text.as_bytes()).map_err(|_| {
            Status::bad_request(format!(
                "{text:?} is not a valid header value for an extension API server"
            ))
        })
    };
    headers.insert(header::HOST, value(&remote.host())?);
    headers.insert(USER, value(&identity.user)?);
    if !identity.uid.is_empty() {
        headers.insert(UID, value(&identity.uid)?);
    }
    for group in &identity.groups {
        headers.append(GROUP, value(group)?);
    }

    for (key, values) in &identity.extra {
        let key = utf8_percent_encode(key, HEADER_NAME_ESCAPES);
        let name = HeaderName::from_bytes(format!("{EXTRA}{key}").as_bytes()).map_err(|_| {
            Status::bad_request(format!(
                "cannot forward user extra key {key} to the extension API server because the key is not a valid header name"
            ))
        })?;
        for one in values {
            headers.append(name.clone(), value(one)?);
        }
    }
    Ok(())
}

/// The reason that a request to an extension API server failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackendError {
    #[error("{path}: {error}")]
    InvalidPath {
        path: String,
        error: http::uri::InvalidUri,
    },
    #[error(transparent)]
    IdentityHeaders(Status),
    #[error(transparent)]
    TlsConfig(#[from] rustls::Error),
    #[error(transparent)]
    ClientCertificate(#[from] front_proxy::CertificateError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Send(#[from] hyper::Error),
    #[error("bad status: {}", .0.as_u16())]
    BadStatus(StatusCode),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("timed out after {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
}

/// A request that this API server sent to an extension API server on its own behalf failed.
#[derive(Debug, thiserror::Error)]
#[error("failing or missing response from {url}: {error}")]
pub(crate) struct FetchError {
    url: String,
    error: BackendError,
}

/// Opens a TLS connection, authenticated with the front-proxy client certificate.
async fn connect(
    aggregator: &Aggregation,
    remote: &Remote,
) -> Result<SendRequest<Full<Bytes>>, BackendError> {
    let mut tls = match remote.skip_tls_verify {
        true => trireme_client::unverified_config()?,
        false => ca_bundle::config(&remote.ca_bundle)?,
    };
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    tls.client_auth_cert_resolver = aggregator.certificate.get(&aggregator.store)?;
    let tls = Arc::new(tls);
    let connecting = async {
        let stream = dial(
            &aggregator.egress,
            &remote.namespace,
            &remote.service,
            remote.port,
        )
        .await?;
        node_client::handshake(node_client::tls(&tls, &remote.host(), stream).await?).await
    };
    let connected = tokio::time::timeout(DIAL_TIMEOUT, connecting).await;
    Ok(connected.unwrap_or(Err(ConnectError::Timeout))?)
}

/// Sends a GET request for `path` to an extension API server and returns the response body. The request is made with
/// this API server's own identity, not on behalf of a client.
pub(crate) async fn fetch(
    aggregator: &Aggregation,
    remote: &Remote,
    path: &str,
) -> Result<Bytes, FetchError> {
    call(aggregator, remote, Method::GET, path).await
}

async fn call(
    aggregator: &Aggregation,
    remote: &Remote,
    method: Method,
    path: &str,
) -> Result<Bytes, FetchError> {
    let exchange = async {
        let mut request = Request::new(Full::default());
        *request.method_mut() = method;
        *request.uri_mut() = path.parse().map_err(|error| BackendError::InvalidPath {
            path: path.to_owned(),
            error,
        })?;
        let headers = request.headers_mut();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::ACCEPT, json);
        let identity = Identity::new("system:kube-aggregator", [MASTERS]);
        set_identity_headers(remote, &identity, headers).map_err(BackendError::IdentityHeaders)?;
        let mut sender = connect(aggregator, remote).await?;
        let reply = sender.send_request(request).await?;
        let code = reply.status();
        if !code.is_success() && !code.is_redirection() {
            return Err(BackendError::BadStatus(code));
        }
        let body = Limited::new(reply.into_body(), MAX_RESPONSE_BYTES).collect();
        let body = body.await.map_err(BackendError::Body)?;
        Ok(body.to_bytes())
    };

    let reply = tokio::time::timeout(REQUEST_TIMEOUT, exchange)
        .await
        .unwrap_or(Err(BackendError::Timeout));
    let host = remote.host();
    let port = remote.port;
    reply.map_err(|error| FetchError {
        url: format!("https://{host}:{port}{path}"),
        error,
    })
}

/// Characters that must be percent-encoded in a URL path.
const PATH_ESCAPES: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?');

/// Fetches a path from the extension API server that serves the preferred version of `group`. Returns `None` if the
/// group is not aggregated.
pub(crate) async fn fetch_from_group(
    aggregator: &Aggregation,
    group: &str,
    path: &str,
    query: &[(&str, String)],
) -> Option<Result<Value, RequestError>> {
    let remotes = aggregator.remotes();
    let remote = remotes.iter().find(|remote| remote.group == group)?;
    if !remote.is_available {
        return Some(Err(RequestError::Unavailable {
            host: remote.host(),
        }));
    }
    let query = Serializer::new(String::new()).extend_pairs(query).finish();
    let path = utf8_percent_encode(path, PATH_ESCAPES);
    let reply = fetch(
        aggregator,
        remote,
        &format!("{}/{path}?{query}", remote.root()),
    )
    .await;
    let reply = reply.map_err(|error| RequestError::Failed(error.to_string()));
    Some(reply.and_then(|bytes| {
        serde_json::from_slice(&bytes).map_err(|error| RequestError::InvalidJson(error.to_string()))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn remote() -> Remote {
        let object = json!({"metadata": {"name": "v1.example.com"}, "spec": {"group": "example.com", "version": "v1",
            "service": {"namespace": "a", "name": "b"}, "caBundle": "Yg=="}});
        Remote::of(&object).unwrap()
    }

    #[test]
    fn remote_is_parsed_from_api_service() {
        let remote = remote();
        assert_eq!((remote.host().as_str(), remote.port), ("b.a.svc", 443));
        assert_eq!(remote.root(), "/apis/example.com/v1");
        assert!(!remote.is_available && !remote.skip_tls_verify);
        assert_eq!(Remote::of(&json!({"spec": {"group": "apps"}})), None);
    }

    #[test]
    fn identity_headers_replace_client_credentials() {
        let mut identity = Identity::new("jane", ["devs"]);
        let extra = ("example.com/Scopes".to_owned(), vec!["a".to_owned()]);
        identity.extra = BTreeMap::from([extra]);
        let request = Request::builder()
            .uri("https://here/apis/example.com/v1/tabs?watch=true")
            .header("authorization", "Bearer x")
            .header("X-Remote-User", "root")
            .header("X-Remote-Group", "system:masters")
            .header("accept", "application/json")
            .body(Bytes::new())
            .unwrap();
        let upstream = upstream_request(&remote(), &identity, request).unwrap();
        assert_eq!(upstream.uri(), "/apis/example.com/v1/tabs?watch=true");
        let headers = upstream.headers();
        let all = |name: &str| -> Vec<&str> {
            let values = headers.get_all(name).iter();
            values.map(|value| value.to_str().unwrap()).collect()
        };
        assert_eq!(all("x-remote-user"), ["jane"]);
        assert_eq!(all("x-remote-group"), ["devs", "system:authenticated"]);
        assert_eq!(all("x-remote-extra-example.com%2fscopes"), ["a"]);
        assert_eq!(all("authorization"), [""; 0]);
        assert_eq!(all("host"), ["b.a.svc"]);
        assert_eq!(all("accept"), ["application/json"]);
    }
}
