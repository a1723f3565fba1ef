//! Audit logging of REST requests.

use std::net::IpAddr;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use trireme_model::Value;

use super::{Auditor, CompletionGuard, Entry, Origin};
use crate::auth::authenticate;
use crate::request::identity::Identity;
use crate::request::{body, offload};

use crate::request::respond::{self, Body, StreamedList};
use crate::request::route::{self, RequestInfo};

/// The header that carries the audit ID. It is set on every response. A client may supply its own ID in the request.
pub(crate) const ID_HEADER: &str = "audit-id";
/// Maximum length of an audit ID that a client supplies. Longer IDs are truncated, as in kube-apiserver.
const MAX_ID_BYTES: usize = 64;
/// Path prefixes of the gRPC methods that are audited as non-resource requests: joins, membership changes, backups, keys,
/// maintenance and the network feed.
const CLUSTER: [&str; 4] = [
    "/trireme.v1.Cluster/",
    "/trireme.v1.Credentials/",
    "/trireme.v1.NetworkFeed/",
    "/trireme.raft.Maintenance/Change",
];
const IMPERSONATION: &str = "impersonate-";

/// The client's IP address, stored in the request extensions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer(pub IpAddr);

/// The authenticated user of a gRPC call that uses impersonation, stored in the request extensions.
#[derive(Clone, Debug)]
pub(crate) struct Impersonator(pub Identity);

/// The audit ID, stored in the request extensions.
#[derive(Clone, Debug)]
struct AuditId(HeaderValue);

/// Assigns the request's audit ID and returns it for the response header.
pub(crate) fn assign_id<B>(request: &mut Request<B>) -> HeaderValue {
    let client_value = text(request.headers(), ID_HEADER);
    let client_value = HeaderValue::from_str(&client_value[..client_value.len().min(MAX_ID_BYTES)]);
    let mut audit_id = client_value
        .ok()
        .filter(|client_value| !client_value.is_empty())
        .unwrap_or_else(|| {
            // A UUID is always a valid header value.
            HeaderValue::from_str(&crate::request::uid::generate())
                .unwrap_or(HeaderValue::from_static("-"))
        });
    // HPACK does not index a sensitive value. An ID never repeats, and would only fill each connection's header table.
    audit_id.set_sensitive(true);
    request.extensions_mut().insert(AuditId(audit_id.clone()));
    audit_id
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// Returns the source IPs for an audit event. The addresses from the `X-Forwarded-For` and `X-Real-IP` headers come
/// first, followed by the address of the connection's peer.
fn source_ips<B>(request: &Request<B>) -> Vec<String> {
    let forwarded = ["x-forwarded-for", "x-real-ip"].into_iter();
    let forwarded = forwarded.flat_map(|name| text(request.headers(), name).split(','));
    let peer = request.extensions().get::<Peer>().map(|peer| peer.0);
    let mut all: Vec<String> = forwarded
        .filter_map(|address| address.trim().parse::<IpAddr>().ok())
        .chain(peer)
        .map(|address| address.to_canonical().to_string())
        .collect();
    all.dedup();
    all
}

/// Returns the authenticated user behind an impersonated request, if audit logging is enabled.
pub(crate) async fn impersonator(
    auditor: &Auditor,
    certificate: &Option<Identity>,
    path: &str,
    headers: &HeaderMap,
) -> Option<Identity> {
    auditor.audit()?;
    let mut names = headers.keys().map(header::HeaderName::as_str);
    if !names.any(|name| name.starts_with(IMPERSONATION)) {
        return None;
    }
    let mut auth_headers = HeaderMap::new();
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        auth_headers.insert(header::AUTHORIZATION, authorization.clone());
    }
    let identity = authenticate::authenticate_request(
        &auditor.authenticator,
        certificate.clone(),
        path,
        &auth_headers,
    );
    identity.await.ok()
}

fn entry<B>(
    auditor: &Auditor,
    original_user: Option<&Identity>,
    identity: &Identity,
    request: &Request<B>,
    info: &RequestInfo<'_>,
) -> Option<Entry> {
    let uri = request.uri();
    let audit_id = request.extensions().get::<AuditId>();
    let audit_id = audit_id.and_then(|audit_id| audit_id.0.to_str().ok());
    let origin = Origin {
        id: audit_id.unwrap_or_default(),
        user: original_user.unwrap_or(identity),
        impersonated: original_user.map(|_| identity),
        uri: uri
            .path_and_query()
            .map_or(uri.path(), |path| path.as_str()),
        agent: text(request.headers(), header::USER_AGENT.as_str()),
        sources: source_ips(request),
    };
    Entry::begin(auditor, &origin, info)
}

/// Starts the audit event of an authenticated request.
pub(crate) fn begin(
    auditor: &Auditor,
    original_user: Option<&Identity>,
    identity: &Identity,
    request: &Request<Bytes>,
) -> Option<Entry> {
    auditor.audit()?;
    let segments = route::segments(request.uri().path()).unwrap_or_default();
    let info = RequestInfo::parse(request, &segments);
    let mut entry = entry(auditor, original_user, identity, request, &info)?;
    if !request.body().is_empty() && !info.resource.is_empty() && !info.is_long_running() {
        // Decoding by media type fails for patches, which have their own media types. In that case, parse the body as
        // YAML, which also accepts JSON.
        let decoded = body::decode(request).or_else(|_| body::decode_yaml(request.body()));
        if let Ok(decoded) = decoded {
            entry.record_request(&decoded.object);
        }
    }
    Some(entry)
}

/// Starts the audit event of a request that failed authentication or impersonation.
pub(crate) fn begin_unauthenticated(
    auditor: &Auditor,
    original_user: Option<&Identity>,
    request: &Request<Bytes>,
) -> Option<Entry> {
    let mut unknown = Identity::anonymous();
    unknown.user.clear();
    unknown.groups.clear();

    entry(
        auditor,
        None,
        original_user.unwrap_or(&unknown),
        request,
        &RequestInfo::non_resource(request),
    )
}

/// Starts the audit event of a cluster administration gRPC call, such as a backup. It is logged as a non-resource path.
pub(crate) fn begin_cluster_call<B>(
    auditor: &Auditor,
    original_user: Option<&Identity>,
    identity: &Identity,
    request: &mut Request<B>,
) -> Option<Entry> {
    auditor.audit()?;
    let path = request.uri().path();
    if !CLUSTER.iter().any(|service| path.starts_with(service)) {
        return None;
    }
    assign_id(request);
    entry(
        auditor,
        original_user,
        identity,
        request,
        &RequestInfo::non_resource(request),
    )
}

/// Maps a gRPC response to an HTTP status code. A call that fails immediately has `grpc-status` in its headers.
pub(crate) fn grpc_http_code<B>(response: &Response<B>) -> u16 {
    match text(response.headers(), "grpc-status") {
        "" | "0" => 200,
        "7" => 403,
        "16" => 401,
        _ => 500,
    }
}

impl Entry {
    /// Records the response in the audit event and returns it unchanged.
    pub async fn observe_response(mut self, response: Response<Body>) -> Response<Body> {
        let code = response.status().as_u16();
        let is_streaming = response.body().size_hint().exact().is_none();
        let is_upgrade = code == 101;
        // A streamed response counts as long-running only if it has no `Content-Length` header. Streaming alone is not
        // a sufficient criterion, because every response from an extension API server is streamed, even a short
        // response.
        let has_length = response.headers().contains_key(header::CONTENT_LENGTH);
        let is_list = response.extensions().get::<StreamedList>().is_some();
        if is_streaming && !has_length && !is_list || is_upgrade {
            self.started(code);
        }
        if is_list {
            self.omit_streamed_list();
        }

        let (head, body) = response.into_parts();
        if is_streaming {
            let guard = CompletionGuard::new(self, code);
            let body = body.map_frame(move |frame| guard.pass(frame));
            return Response::from_parts(head, body.boxed_unsync());
        }

        if code < 400 && !self.records_response() {
            self.complete(code, None);
            return Response::from_parts(head, body);
        }

        // Collecting an in-memory body cannot fail.
        let bytes = body.collect().await.map(|body| body.to_bytes());
        let bytes = bytes.unwrap_or_default();
        offload::if_large(bytes.len()).await;
        self.complete(code, decode_body(&head.headers, &bytes));
        Response::from_parts(head, respond::full(bytes))
    }
}

fn decode_body(headers: &HeaderMap, bytes: &Bytes) -> Option<Value> {
    match text(headers, header::CONTENT_TYPE.as_str()) {
        "application/json" => serde_json::from_slice(bytes).ok(),
        "application/yaml" => body::decode_yaml(bytes).ok().map(|decoded| decoded.object),
        _ => None,
    }
}
