//! The `proxy` of pods, Services and nodes: HTTP through this server to what they serve.

use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::OnUpgrade;
use rand::seq::IteratorRandom;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use trireme_model::kinds::{ENDPOINT_SLICE, NODE, POD};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::api::Api;
use crate::pretty;
use crate::reach::{self, Agent, DIAL_TIMEOUT};
use crate::respond::{self, Body};
use crate::route::Target;
use crate::store::Freshness;
use crate::subresource;
use crate::verb::Caller;

mod dial;
mod links;

pub(crate) use dial::dial;

/// The part of pods, Services and nodes that is answered here.
pub(crate) const PART: &str = "proxy";
/// A longer page is shown with the links that it has.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// Headers that speak of one connection, not of the message.
pub(crate) const HOP: [HeaderName; 7] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
];

/// Who is meant: `[SCHEME:]NAME[:PORT]`.
#[derive(Debug, PartialEq, Eq)]
struct Address<'a> {
    tls: bool,
    name: &'a str,
    port: &'a str,
}

impl Address<'_> {
    fn parse(text: &str) -> Option<Address<'_>> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme @ ("" | "http" | "https"), name, port] => (scheme, name, port),
            _ => return None,
        };
        (!name.is_empty()).then_some(Address {
            tls: scheme == "https",
            name,
            port,
        })
    }

    fn number(&self) -> Result<u16, Status> {
        match self.port {
            "" => Ok(if self.tls { 443 } else { 80 }),
            text => text
                .parse()
                .map_err(|_| Status::bad_request(format!("invalid port {text:?}"))),
        }
    }
}

/// Where the answer comes from.
#[derive(Debug, PartialEq, Eq)]
enum Backend {
    Pod {
        node: String,
        name: String,
        port: u16,
    },
    /// Outside any pod of the cluster.
    Host { address: String, port: u16 },
}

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
    let options = json!({ "path": rest });
    let warnings = subresource::connect(caller, target, options).await?;
    let mut response = pass(caller, target, request).await?;
    respond::warn(&mut response, &warnings);
    Ok(response)
}

/// Passes a request on that was allowed.
async fn pass(
    caller: &Caller<'_>,
    target: &Target,
    request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let (prefix, _) = split(request.uri().path());
    let address = Address::parse(&target.name).ok_or_else(|| {
        Status::bad_request(format!(
            "invalid {} request {:?}: it has the form [http:|https:]NAME[:PORT]",
            target.kind.singular(),
            target.name
        ))
    })?;
    let api = caller.api;
    api.store.fresh(Freshness::Linearizable).await?;
    let read = |name: &str| {
        api.store
            .read_value(&target.kind.key(target.namespace(), name))?
            .ok_or_else(|| Status::not_found(&target.kind, name))
    };
    let object = read(address.name)?;
    let prefix = prefix.to_owned();
    let backend = if target.kind == *NODE {
        let (host, port) = reach::node_address(&object)?;
        if address.port.is_empty() || address.port == port.to_string() {
            let mut agent = Agent::of(api, address.name).await?;
            let (client, onward) = onward(request, None)?;
            let answer = agent.ask(onward).await?;
            return answer_with(client, answer, agent, &prefix).await;
        }
        Backend::Host {
            address: host,
            port: address.number()?,
        }
    } else if target.kind == *POD {
        of_pod(&address, &object)?
    } else {
        let slices = api
            .store
            .read_prefix(&ENDPOINT_SLICE.prefix(target.namespace.as_deref()))?
            .0;
        let slices: Vec<Value> = slices
            .iter()
            .filter_map(|kv| crate::store::Stored::new(kv).value().ok())
            .collect();
        of_service(&address, &object, &slices)?
    };
    let mut sender = open(api, target.namespace(), &backend, address.tls).await?;
    let (client, onward) = onward(request, Some(&prefix))?;
    let answer = sender.send_request(onward).await.map_err(unreached)?;
    answer_with(client, answer, sender, &prefix).await
}

/// What stands before the part that is passed on, and that part with its slash.
fn split(path: &str) -> (&str, &str) {
    // `/api/v1/nodes/NAME/proxy` and `/api/v1/namespaces/NAMESPACE/KIND/NAME/proxy`: names cannot hide a slash, so
    // the first `proxy` behind a name is the one.
    let mut at = 0;
    let mut segments = 0;
    let namespaced = path
        .split('/')
        .filter(|segment| !segment.is_empty())
        .nth(2)
        .is_some_and(|segment| segment == "namespaces");
    let wanted = if namespaced { 7 } else { 5 };
    for segment in path.split_inclusive('/') {
        if segment != "/" {
            segments += 1;
        }
        at += segment.len();
        if segments == wanted {
            let end = at - usize::from(segment.ends_with('/'));
            return path.split_at(end);
        }
    }
    (path, "")
}

/// A page's relative links need the slash at the end.
fn redirect(request: &Request<Bytes>) -> Result<Response<Body>, Status> {
    let uri = request.uri();
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let to = HeaderValue::from_str(&format!("{}/{query}", uri.path()))
        .map_err(|_| Status::bad_request("this path cannot be redirected"))?;
    let mut response = Response::new(respond::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, to);
    Ok(response)
}

fn text<'a>(value: &'a Value, path: &[&str]) -> &'a str {
    let found = path.iter().try_fold(value, |value, field| value.get(field));
    found.and_then(Value::as_str).unwrap_or_default()
}

fn list<'a>(value: &'a Value, path: &[&str]) -> impl Iterator<Item = &'a Value> {
    let found = path.iter().try_fold(value, |value, field| value.get(field));
    found.and_then(Value::as_array).into_iter().flatten()
}

fn port_of(value: &Value, field: &str) -> Option<u16> {
    u16::try_from(value.get(field)?.as_u64()?).ok()
}

fn of_pod(address: &Address<'_>, pod: &Value) -> Result<Backend, Status> {
    let name = address.name;
    let node = text(pod, &["spec", "nodeName"]);
    if node.is_empty() {
        return Err(Status::bad_request(format!(
            "pod {name} does not have a host assigned"
        )));
    }
    // Nothing said: the first port that a container names.
    let first = list(pod, &["spec", "containers"])
        .flat_map(|container| list(container, &["ports"]))
        .find_map(|port| port_of(port, "containerPort"))
        .filter(|_| address.port.is_empty());
    Ok(Backend::Pod {
        node: node.to_owned(),
        name: name.to_owned(),
        port: first.map_or_else(|| address.number(), Ok)?,
    })
}

/// One of the Service's ready endpoints, by chance.
fn of_service(address: &Address<'_>, service: &Value, slices: &[Value]) -> Result<Backend, Status> {
    let name = address.name;
    let port_name = match address.port.parse::<u16>() {
        Ok(number) => {
            let port = list(service, &["spec", "ports"])
                .find(|port| port_of(port, "port") == Some(number))
                .ok_or_else(|| {
                    Status::unavailable(format!(
                        "no service port {number} found for service {name:?}"
                    ))
                })?;
            text(port, &["name"])
        }
        Err(_) => address.port,
    };
    let endpoints = slices
        .iter()
        .filter(|slice| meta::label(slice, "kubernetes.io/service-name") == Some(name))
        .filter_map(|slice| {
            let port = list(slice, &["ports"]).find(|port| text(port, &["name"]) == port_name)?;
            Some((slice, port_of(port, "port")?))
        })
        .flat_map(|(slice, port)| list(slice, &["endpoints"]).map(move |endpoint| (endpoint, port)))
        .filter(|(endpoint, _)| {
            let ready = endpoint.get("conditions").and_then(|it| it.get("ready"));
            ready.and_then(Value::as_bool) != Some(false)
        });
    let (endpoint, port) = endpoints.choose(&mut rand::rng()).ok_or_else(|| {
        Status::unavailable(format!("no endpoints available for service {name:?}"))
    })?;
    let node = text(endpoint, &["nodeName"]);
    if text(endpoint, &["targetRef", "kind"]) == "Pod" && !node.is_empty() {
        return Ok(Backend::Pod {
            node: node.to_owned(),
            name: text(endpoint, &["targetRef", "name"]).to_owned(),
            port,
        });
    }
    let address = list(endpoint, &["addresses"]).find_map(Value::as_str);
    Ok(Backend::Host {
        address: address.unwrap_or_default().to_owned(),
        port,
    })
}

/// Whoever may write an EndpointSlice must not reach this server's own machine by it.
fn check_host(address: &str) -> Result<(), Status> {
    let own = match address.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(IpAddr::V4(ip)) => {
            ip.is_loopback() || ip.is_link_local() || ip.is_unspecified() || ip.is_multicast()
        }
        Ok(IpAddr::V6(ip)) => {
            ip.is_loopback()
                || ip.is_unicast_link_local()
                || ip.is_unspecified()
                || ip.is_multicast()
        }
        Err(_) => true,
    };
    if own {
        return Err(Status::bad_request("address not allowed"));
    }
    Ok(())
}

fn unreached(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("error trying to reach service: {error}"))
}

async fn open(
    api: &Api,
    namespace: &str,
    backend: &Backend,
    tls: bool,
) -> Result<SendRequest<Full<Bytes>>, Status> {
    match backend {
        Backend::Pod { node, name, port } => {
            // Clients try again after 503, as they should where a pod does not listen yet.
            let failed = |status: Status| unreached(status.message);
            let agent = Agent::of(api, node).await.map_err(failed)?;
            let tunnel = agent.tunnel(namespace, name, *port).await;
            begin(tunnel.map_err(failed)?, tls).await
        }
        Backend::Host { address, port } => {
            check_host(address)?;
            let dialled = tokio::time::timeout(DIAL_TIMEOUT, reach::tcp(address, *port)).await;
            let stream = dialled
                .unwrap_or_else(|_| Err("timed out".to_owned()))
                .map_err(|error| unreached(format!("dial tcp {address}:{port}: {error}")))?;
            begin(stream, tls).await
        }
    }
}

async fn begin<Io>(stream: Io, tls: bool) -> Result<SendRequest<Full<Bytes>>, Status>
where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    if !tls {
        return reach::converse(stream).await.map_err(unreached);
    }
    // Whoever answers is believed, as by kube-apiserver: the cluster knows which pod it connects to, and what certificate
    // runs there is its owner's choice.
    let mut config = trireme_client::unverified_config().map_err(unreached)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let config = Arc::new(config);
    let secured = reach::tls(&config, "localhost", stream);
    let secured = tokio::time::timeout(DIAL_TIMEOUT, secured)
        .await
        .unwrap_or_else(|_| Err("TLS handshake timed out".to_owned()));
    reach::converse(secured.map_err(unreached)?)
        .await
        .map_err(unreached)
}

/// The request as the backend gets it, and the client's connection if it wants another protocol. `prefix`: where the
/// backend's pages seem to be; nodes are not told.
fn onward(
    request: Request<Bytes>,
    prefix: Option<&str>,
) -> Result<(Option<OnUpgrade>, Request<Full<Bytes>>), Status> {
    let (parts, body) = request.into_parts();
    let (_, rest) = split(parts.uri.path());
    let path = if rest.is_empty() { "/" } else { rest };
    let query = parts.uri.query();
    let uri = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut onward = Request::new(Full::new(body));
    *onward.method_mut() = parts.method;
    *onward.uri_mut() = uri
        .parse()
        .map_err(|_| Status::bad_request("this path cannot be passed on"))?;
    let upgrades = parts.headers.contains_key(header::UPGRADE);
    let headers = onward.headers_mut();
    for (name, value) in &parts.headers {
        let kept = !HOP.contains(name) || (upgrades && *name == header::CONNECTION);
        if kept && !reach::is_private(name) {
            headers.append(name, value.clone());
        }
    }
    // A browser's pages come as text, so that their links can be led through here.
    let browses = headers
        .get(header::ACCEPT)
        .is_some_and(|kinds| kinds.as_bytes().starts_with(b"text/html"));
    if browses {
        headers.remove(header::ACCEPT_ENCODING);
    }
    // HTTP/2 names the host in the address.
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
        let told = [
            (
                "x-forwarded-uri",
                HeaderValue::from_str(&format!("{prefix}{path}")).ok(),
            ),
            ("x-forwarded-host", host),
            ("x-forwarded-proto", Some(HeaderValue::from_static("https"))),
        ];
        for (name, value) in told {
            if let Some(value) = value {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
    }
    let client = parts.extensions.get::<OnUpgrade>().cloned();
    Ok((client, onward))
}

async fn answer_with<T: Send + 'static>(
    client: Option<OnUpgrade>,
    answer: Response<Incoming>,
    open: T,
    prefix: &str,
) -> Result<Response<Body>, Status> {
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        return reach::switch(client, answer);
    }
    let (parts, body) = answer.into_parts();
    let mut headers = back(parts.headers, prefix);
    let body = if is_page(&headers) {
        headers.remove(header::CONTENT_LENGTH);
        page(body, open, prefix).await?
    } else {
        reach::pass_on(body, open)
    };
    let mut response = Response::new(body);
    *response.status_mut() = parts.status;
    *response.headers_mut() = headers;
    response.extensions_mut().insert(pretty::Verbatim);
    Ok(response)
}

/// A page with its links led through here; what is longer than a page comes as it is.
async fn page<T: Send + 'static>(
    mut body: Incoming,
    open: T,
    prefix: &str,
) -> Result<Body, Status> {
    let mut read = BytesMut::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(unreached)?.into_data() {
            read.extend_from_slice(&data);
        }
        if read.len() > MAX_PAGE_BYTES {
            let start = stream::once(ready(Ok(Frame::data(read.freeze()))));
            let rest = BodyStream::new(reach::pass_on(body, open));
            return Ok(StreamBody::new(start.chain(rest)).boxed_unsync());
        }
    }
    Ok(respond::full(links::rewrite(&read, prefix)))
}

/// HTML that can be read here.
fn is_page(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"))
        && !headers.contains_key(header::CONTENT_ENCODING)
}

/// The answer's headers, with redirects that lead through here again.
pub(crate) fn back(mut headers: HeaderMap, prefix: &str) -> HeaderMap {
    for name in HOP.iter().filter(|name| **name != header::CONTENT_LENGTH) {
        headers.remove(name);
    }
    headers.remove("keep-alive");
    headers.remove(header::UPGRADE);
    let moved = headers
        .get(header::LOCATION)
        .and_then(|to| to.to_str().ok())
        .and_then(|to| HeaderValue::from_str(&links::moved(to, prefix)?).ok());
    if let Some(moved) = moved {
        headers.insert(header::LOCATION, moved);
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_address_has_scheme_name_and_port() {
        let address = |tls, name, port| Some(Address { tls, name, port });
        assert_eq!(Address::parse("web"), address(false, "web", ""));
        assert_eq!(Address::parse("web:80"), address(false, "web", "80"));
        assert_eq!(Address::parse("https:web:"), address(true, "web", ""));
        assert_eq!(Address::parse("http:web:api"), address(false, "web", "api"));
        for wrong in ["", ":80", "ftp:web:21", "a:b:c:d"] {
            assert_eq!(Address::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_rest_of_the_path_is_passed_on_as_it_is() {
        let pod = "/api/v1/namespaces/proxy/pods/proxy/proxy";
        assert_eq!(split(&format!("{pod}/a%2Fb//c/")), (pod, "/a%2Fb//c/"));
        assert_eq!(split(pod), (pod, ""));
        let node = "/api/v1/nodes/n:9100/proxy";
        assert_eq!(split(&format!("{node}/")), (node, "/"));
    }

    #[test]
    fn a_pod_answers_at_its_first_port() {
        let pod = json!({"spec": {"nodeName": "n1", "containers": [
            {"name": "a"}, {"name": "b", "ports": [{"containerPort": 8080}, {"containerPort": 9090}]}]}});
        let port = |asked: &str| match of_pod(&Address::parse(asked).unwrap(), &pod) {
            Ok(Backend::Pod { port, .. }) => Ok(port),
            Ok(other) => panic!("{other:?}"),
            Err(status) => Err(status.code),
        };
        assert_eq!(port("web"), Ok(8080));
        assert_eq!(port("web:9090"), Ok(9090));
        assert_eq!(port("web:http"), Err(400));
        let waiting = json!({"spec": {"containers": []}});
        assert_eq!(
            of_pod(&Address::parse("web").unwrap(), &waiting)
                .unwrap_err()
                .message,
            "pod web does not have a host assigned"
        );
    }

    #[test]
    fn a_service_answers_by_a_ready_endpoint_of_the_port() {
        let service = json!({"spec": {"ports": [
            {"name": "web", "port": 80}, {"name": "metrics", "port": 9090}]}});
        let slices = [
            json!({"metadata": {"labels": {"kubernetes.io/service-name": "s"}},
                "ports": [{"name": "web", "port": 8080}],
                "endpoints": [
                    {"addresses": ["10.42.0.4"], "nodeName": "n1", "conditions": {"ready": false},
                     "targetRef": {"kind": "Pod", "name": "not-ready"}},
                    {"addresses": ["10.42.0.5"], "nodeName": "n1", "conditions": {"ready": true},
                     "targetRef": {"kind": "Pod", "name": "s-1"}}]}),
            json!({"metadata": {"labels": {"kubernetes.io/service-name": "s"}},
                "ports": [{"name": "metrics", "port": 9090}], "endpoints": [{"addresses": ["192.0.2.1"]}]}),
        ];
        let of = |asked: &str| of_service(&Address::parse(asked).unwrap(), &service, &slices);
        let pod = Backend::Pod {
            node: "n1".to_owned(),
            name: "s-1".to_owned(),
            port: 8080,
        };
        assert_eq!(of("s:80").unwrap(), pod);
        assert_eq!(of("s:web").unwrap(), pod);
        assert_eq!(
            of("s:metrics").unwrap(),
            Backend::Host {
                address: "192.0.2.1".to_owned(),
                port: 9090
            }
        );
        assert_eq!(
            of("s:81").unwrap_err().message,
            "no service port 81 found for service \"s\""
        );
        assert_eq!(of("other:web").unwrap_err().code, 503);
    }

    #[test]
    fn endpoints_cannot_name_this_machine() {
        for own in [
            "127.0.0.1",
            "169.254.0.9",
            "0.0.0.0",
            "::1",
            "::ffff:127.0.0.1",
            "fe80::1",
            "name",
        ] {
            assert_eq!(check_host(own).unwrap_err().code, 400, "{own}");
        }
        assert!(check_host("192.0.2.1").is_ok());
    }

    #[test]
    fn redirects_lead_through_here_again() {
        let moved = |to: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::LOCATION, HeaderValue::from_static(to));
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            let headers = back(headers, "/api/v1/nodes/n/proxy");
            assert!(!headers.contains_key(header::CONNECTION));
            headers[header::LOCATION].to_str().unwrap().to_owned()
        };
        assert_eq!(moved("/login?next=a"), "/api/v1/nodes/n/proxy/login?next=a");
        assert_eq!(moved("login"), "login");
        assert_eq!(moved("https://elsewhere/"), "https://elsewhere/");
    }
}
