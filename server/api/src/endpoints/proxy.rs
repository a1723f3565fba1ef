//! The `proxy` subresource of pods, Services and nodes: forwards HTTP requests to them.

use std::future::ready;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::OnUpgrade;
use serde_json::json;

use trireme_model::Value;
use trireme_model::daemon::ORDER_PATH;
use trireme_model::kinds::{ENDPOINT_SLICE, NODE, POD};
use trireme_model::status::Status;

use crate::egress::backend::{
    Address, Backend, check_host, for_pod, for_service, unreachable_error,
};
use crate::egress::error::ConnectError;
use crate::egress::headers::{HOP_BY_HOP, rewrite_response_headers};
use crate::egress::node_client::{self, DIAL_TIMEOUT, Duplex, NodeClient};
use crate::egress::{Egress, link_rewrite};
use crate::registry::subresource;
use crate::registry::verb::Caller;
use crate::request::identity::MASTERS;
use crate::request::pretty;
use crate::request::respond::{self, Body};
use crate::request::route::Target;
use crate::storage::store::Freshness;

/// The name of the subresource that proxies HTTP requests to a pod, Service or node.
pub(crate) const SUBRESOURCE: &str = "proxy";
/// Maximum size of an HTML page whose links are rewritten. Larger pages are forwarded unchanged.
const MAX_PAGE_BYTES: usize = 8 << 20;

pub(crate) async fn connect(
    caller: &Caller<'_>,
    target: &Target,
    request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let verb = match *request.method() {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        Method::OPTIONS => "options",
        _ => return Err(Status::method_not_allowed_here()),
    };
    caller.authorize(verb, target, None).await?;
    let (_, rest) = split(request.uri().path());
    if rest.is_empty() && verb == "get" {
        return redirect(&request);
    }
    // The node would see only this server's identity.
    if target.kind == *NODE
        && rest.starts_with(ORDER_PATH)
        && !caller.identity.groups.iter().any(|group| group == MASTERS)
    {
        return Err(Status::forbidden_path(
            "use `trireme reboot` to reboot a node",
        ));
    }
    let options = json!({ "path": rest });
    let warnings = subresource::connect(caller, target, options).await?;
    let mut response = forward(caller, target, request).await?;
    respond::warn(&mut response, &warnings);
    Ok(response)
}

/// Forwards an authorized request to its backend.
async fn forward(
    caller: &Caller<'_>,
    target: &Target,
    request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let (prefix, _) = split(request.uri().path());
    let address = Address::parse(&target.name).ok_or_else(|| {
        Status::bad_request(format!(
            "invalid {} request {:?}: expected [http:|https:]NAME[:PORT]",
            target.kind.singular(),
            target.name
        ))
    })?;
    let registry = caller.registry;
    registry.store.ensure_fresh(Freshness::Linearizable).await?;

    let read = |name: &str| {
        registry
            .store
            .read_value(&target.kind.key(target.namespace(), name))?
            .ok_or_else(|| Status::not_found(&target.kind, name))
    };
    let object = read(address.name)?;
    let prefix = prefix.to_owned();
    let backend = if target.kind == *NODE {
        let (host, port) = node_client::node_address(&object)?;
        if address.port.is_empty() || address.port == port.to_string() {
            let mut agent = NodeClient::connect(&registry.egress, address.name).await?;
            let (client, upstream) = upstream_request(request, None)?;
            let reply = agent.send(upstream).await?;
            return proxy_response(client, reply, agent, &prefix).await;
        }
        Backend::Host {
            address: host,
            port: address.number()?,
        }
    } else if target.kind == *POD {
        for_pod(&address, &object)?
    } else {
        let slices = registry
            .store
            .read_prefix(&ENDPOINT_SLICE.prefix(target.namespace.as_deref()))?
            .0;
        let slices: Vec<Value> = slices
            .iter()
            .filter_map(|kv| crate::storage::store::Stored::new(kv).value().ok())
            .collect();
        for_service(&address, &object, &slices)?
    };

    let mut sender = open(&registry.egress, target.namespace(), &backend, address.tls).await?;
    let (client, upstream) = upstream_request(request, Some(&prefix))?;
    let reply = sender
        .send_request(upstream)
        .await
        .map_err(unreachable_error)?;
    proxy_response(client, reply, sender, &prefix).await
}

/// Splits the path of a `proxy` subresource request in two. The first part ends with `/proxy`. The second part is the
/// path to forward to the backend, and keeps its leading slash.
fn split(path: &str) -> (&str, &str) {
    // The prefix is `/api/v1/nodes/NAME/proxy` or `/api/v1/namespaces/NAMESPACE/KIND/NAME/proxy`. Names cannot contain
    // a slash, so the end of the prefix can be found by counting path segments.
    let mut at = 0;
    let mut segments = 0;
    let namespaced = path
        .split('/')
        .filter(|segment| !segment.is_empty())
        .nth(2)
        .is_some_and(|segment| segment == "namespaces");
    let prefix_segments = if namespaced { 7 } else { 5 };
    for segment in path.split_inclusive('/') {
        if segment != "/" {
            segments += 1;
        }
        at += segment.len();
        if segments == prefix_segments {
            let end = at - usize::from(segment.ends_with('/'));
            return path.split_at(end);
        }
    }
    (path, "")
}

/// Redirects to the same path with a trailing slash. Without the slash, relative links in the proxied page would not
/// resolve correctly.
fn redirect(request: &Request<Bytes>) -> Result<Response<Body>, Status> {
    let uri = request.uri();
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let to = HeaderValue::from_str(&format!("{}/{query}", uri.path())).map_err(|_| {
        Status::bad_request(
            "cannot redirect the request because its path is not a valid Location header value",
        )
    })?;
    let mut response = Response::new(respond::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, to);
    Ok(response)
}

async fn open(
    egress: &Egress,
    namespace: &str,
    backend: &Backend,
    tls: bool,
) -> Result<SendRequest<Full<Bytes>>, Status> {
    match backend {
        Backend::Pod { node, name, port } => {
            // Return 503 so that clients retry, for example when the pod is not listening yet.
            let failed = |status: Status| unreachable_error(status.message);
            let agent = NodeClient::connect(egress, node).await.map_err(failed)?;
            let tunnel = agent.tunnel(namespace, name, *port).await;
            http_handshake(Box::new(tunnel.map_err(failed)?), tls).await
        }
        Backend::Host { address, port } => {
            check_host(address)?;
            let dialled =
                tokio::time::timeout(DIAL_TIMEOUT, node_client::tcp(address, *port)).await;
            let stream = dialled
                .unwrap_or(Err(ConnectError::Timeout))
                .map_err(|error| {
                    unreachable_error(format!("dial tcp {address}:{port}: {error}"))
                })?;
            http_handshake(stream, tls).await
        }
    }
}

async fn http_handshake(
    stream: Box<dyn Duplex>,
    tls: bool,
) -> Result<SendRequest<Full<Bytes>>, Status> {
    if !tls {
        return node_client::handshake(stream)
            .await
            .map_err(unreachable_error);
    }
    // Like kube-apiserver, do not verify the backend's certificate. The connection goes to a known pod, whose owner
    // chooses the certificate.
    let mut config = trireme_client::unverified_config().map_err(unreachable_error)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let config = Arc::new(config);
    let secured = node_client::tls(&config, "localhost", stream);
    let secured = tokio::time::timeout(DIAL_TIMEOUT, secured)
        .await
        .unwrap_or(Err(ConnectError::TlsTimeout));
    node_client::handshake(secured.map_err(unreachable_error)?)
        .await
        .map_err(unreachable_error)
}

/// Builds the request to send to the proxied backend. If the client requests a protocol upgrade, also returns the
/// client's connection. `prefix` is the proxy path to report in the `X-Forwarded-*` headers. It is `None` for nodes,
/// which do not receive those headers.
fn upstream_request(
    request: Request<Bytes>,
    prefix: Option<&str>,
) -> Result<(Option<OnUpgrade>, Request<Full<Bytes>>), Status> {
    let (parts, body) = request.into_parts();
    let (_, rest) = split(parts.uri.path());
    let path = if rest.is_empty() { "/" } else { rest };
    let query = parts.uri.query();
    let uri = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut upstream = Request::new(Full::new(body));
    *upstream.method_mut() = parts.method;
    *upstream.uri_mut() = uri.parse().map_err(|_| {
        Status::bad_request("cannot proxy the request because its path is not a valid URI")
    })?;

    let upgrades = parts.headers.contains_key(header::UPGRADE);
    let headers = upstream.headers_mut();
    for (name, value) in &parts.headers {
        let is_forwarded = !HOP_BY_HOP.contains(name) || (upgrades && *name == header::CONNECTION);
        if is_forwarded && !node_client::is_credential_header(name) {
            headers.append(name, value.clone());
        }
    }

    // If the client is a browser, request an uncompressed response, so that the links in the HTML can be rewritten.
    let accepts_html = headers
        .get(header::ACCEPT)
        .is_some_and(|kinds| kinds.as_bytes().starts_with(b"text/html"));
    if accepts_html {
        headers.remove(header::ACCEPT_ENCODING);
    }

    // An HTTP/2 request carries the host in the URI authority. Copy it to the `Host` header for the HTTP/1.1 backend.
    if let Some(host) = parts.uri.authority()
        && let Ok(host) = HeaderValue::from_str(host.as_str())
    {
        headers.insert(header::HOST, host);
    }

    if !headers.contains_key(header::HOST) {
        headers.insert(header::HOST, HeaderValue::from_static("localhost"));
    }
    if let Some(prefix) = prefix {
        let host = headers.get(header::HOST).cloned();
        let forwarded = [
            (
                "x-forwarded-uri",
                HeaderValue::from_str(&format!("{prefix}{path}")).ok(),
            ),
            ("x-forwarded-host", host),
            ("x-forwarded-proto", Some(HeaderValue::from_static("https"))),
        ];
        for (name, value) in forwarded {
            if let Some(value) = value {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
    }
    let client = parts.extensions.get::<OnUpgrade>().cloned();
    Ok((client, upstream))
}

async fn proxy_response<T: Send + 'static>(
    client: Option<OnUpgrade>,
    reply: Response<Incoming>,
    connection: T,
    prefix: &str,
) -> Result<Response<Body>, Status> {
    if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
        return node_client::proxy_upgrade(client, reply);
    }
    let (parts, body) = reply.into_parts();
    let mut headers = rewrite_response_headers(parts.headers, prefix);
    let body = if is_plain_html(&headers) {
        headers.remove(header::CONTENT_LENGTH);
        rewrite_html(body, connection, prefix).await?
    } else {
        node_client::stream_body(body, connection)
    };
    let mut response = Response::new(body);
    *response.status_mut() = parts.status;
    *response.headers_mut() = headers;
    response.extensions_mut().insert(pretty::Verbatim);
    Ok(response)
}

/// Buffers an HTML body and rewrites its links. A body larger than `MAX_PAGE_BYTES` is streamed unchanged.
async fn rewrite_html<T: Send + 'static>(
    mut body: Incoming,
    connection: T,
    prefix: &str,
) -> Result<Body, Status> {
    let mut read = BytesMut::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(unreachable_error)?.into_data() {
            read.extend_from_slice(&data);
        }
        if read.len() > MAX_PAGE_BYTES {
            let start = stream::once(ready(Ok(Frame::data(read.freeze()))));
            let rest = BodyStream::new(node_client::stream_body(body, connection));
            return Ok(StreamBody::new(start.chain(rest)).boxed_unsync());
        }
    }
    Ok(respond::full(link_rewrite::rewrite(&read, prefix)))
}

/// Returns true if the response is uncompressed HTML.
fn is_plain_html(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"))
        && !headers.contains_key(header::CONTENT_ENCODING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_suffix_is_forwarded_unchanged() {
        let pod = "/api/v1/namespaces/proxy/pods/proxy/proxy";
        assert_eq!(split(&format!("{pod}/a%2Fb//c/")), (pod, "/a%2Fb//c/"));
        assert_eq!(split(pod), (pod, ""));
        let node = "/api/v1/nodes/n:9100/proxy";
        assert_eq!(split(&format!("{node}/")), (node, "/"));
    }
}
