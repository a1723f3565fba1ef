//! Sanitizes headers and adds the proxy's own headers, like Envoy's `ConnectionManagerUtility`. These changes apply to
//! every request and response, regardless of the route.

use std::net::{IpAddr, SocketAddr};

use http::header::{CONNECTION, SERVER, TE, TRANSFER_ENCODING, UPGRADE, VIA};
use http::{HeaderName, HeaderValue};
use rand_core::Rng;

use super::connection::{Connection, Protocol};
use crate::config::{ForwardClientCert, Scheme, ServerHeader, StripPort};
use crate::head::RequestHead;
use crate::headers::Headers;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const CLIENT_CERT: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
pub(super) const INTERNAL: HeaderName = HeaderName::from_static("x-envoy-internal");
const EXTERNAL_ADDRESS: HeaderName = HeaderName::from_static("x-envoy-external-address");
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");

/// The `x-envoy-*` headers that the proxy removes from a request unless the client's address counts as internal.
const INTERNAL_ONLY: [&str; 14] = [
    "x-envoy-retriable-status-codes",
    "x-envoy-retriable-header-names",
    "x-envoy-retry-on",
    "x-envoy-retry-grpc-on",
    "x-envoy-max-retries",
    "x-envoy-upstream-alt-stat-name",
    "x-envoy-upstream-rq-timeout-ms",
    "x-envoy-upstream-rq-per-try-timeout-ms",
    "x-envoy-upstream-rq-timeout-alt-response",
    "x-envoy-expected-rq-timeout-ms",
    "x-envoy-force-trace",
    "x-envoy-ip-tags",
    "x-envoy-original-url",
    "x-envoy-hedge-on-per-try-timeout",
];

/// The headers that an edge proxy (one that uses the connection's peer address as the client address) removes from
/// external requests, in addition to `INTERNAL_ONLY`.
const EDGE_ONLY: [&str; 5] = [
    "x-envoy-original-path",
    "x-envoy-original-host",
    "x-envoy-decorator-operation",
    "x-envoy-downstream-service-cluster",
    "x-envoy-downstream-service-node",
];

/// Prefixes that identify the `x-envoy-*` headers that control proxy behavior, such as retries and timeouts. In such a
/// header's name, one of these prefixes follows `x-envoy-`. All other `x-envoy-*` headers are informational.
const CONTROL_HEADER_PREFIXES: [&str; 11] = [
    "re", "max", "up", "exp", "force", "ip", "orig", "hedge", "int", "dec", "down",
];

/// Records which hop-by-hop, `x-forwarded-*` and other proxy-related headers a request or response has. It is computed
/// in a single pass over the headers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PresentHeaders {
    /// True if the request or response has a hop-by-hop header, such as `connection`, `upgrade` or `transfer-encoding`.
    hop_by_hop: bool,
    forwarded_for: bool,
    forwarded_proto: bool,
    client_cert: bool,
    request_id: bool,
    te: bool,
    /// True if there is an `x-envoy-*` header that controls proxy behavior, such as retries or timeouts.
    pub has_control_headers: bool,
}

impl PresentHeaders {
    fn of(headers: &Headers) -> PresentHeaders {
        let mut present = PresentHeaders::default();
        for name in headers.keys() {
            if *name == CONNECTION || *name == UPGRADE || *name == TRANSFER_ENCODING {
                present.hop_by_hop = true;
            } else if *name == TE {
                present.te = true;
            } else {
                let name = name.as_str();
                if let Some(rest) = name.strip_prefix("x-") {
                    match rest {
                        "forwarded-for" => present.forwarded_for = true,
                        "forwarded-proto" => present.forwarded_proto = true,
                        "forwarded-client-cert" => present.client_cert = true,
                        "request-id" => present.request_id = true,
                        _ => {
                            present.has_control_headers |=
                                rest.strip_prefix("envoy-").is_some_and(|rest| {
                                    CONTROL_HEADER_PREFIXES
                                        .iter()
                                        .any(|prefix| rest.starts_with(prefix))
                                });
                        }
                    }
                } else if name == "keep-alive" || name == "proxy-connection" {
                    present.hop_by_hop = true;
                }
            }
        }
        present
    }
}

/// Properties of a request that are determined while its headers are sanitized.
#[derive(Clone, Debug)]
pub(super) struct RequestProperties {
    /// The client's address. It comes from the connection or, if the previous proxies are trusted, from
    /// `x-forwarded-for`.
    pub remote: SocketAddr,
    /// Whether the client's address counts as internal, so that the request's `x-envoy-*` headers are trusted.
    pub internal: bool,
    /// The protocol to which the client asks to upgrade the connection, such as `websocket`, if any.
    pub upgrade: Option<Box<str>>,
    /// Whether the request has an `x-envoy-*` header that controls proxy behavior, such as retries or timeouts.
    pub has_control_headers: bool,
}

/// Sanitizes an incoming request head, adds the proxy headers, and determines the client address.
pub(super) fn mutate_request_headers(
    connection: &Connection,
    head: &mut RequestHead,
    internal_only: &[HeaderName],
    rng: &mut dyn Rng,
) -> RequestProperties {
    let hcm = &*connection.hcm;
    let headers = &mut head.headers;
    let present = PresentHeaders::of(headers);
    let mut upgrade = None;
    if present.hop_by_hop {
        remove_connection_headers(headers);
        upgrade = upgrade_of(headers);
        let upgrades = upgrade.is_some();
        headers.remove_all(|name| {
            is_hop_by_hop(name) || (!upgrades && (name == CONNECTION || name == UPGRADE))
        });
    }

    if present.te {
        keep_trailers_only(headers);
    }
    if present.has_control_headers {
        headers.remove(&INTERNAL);
    }

    let scheme = HeaderValue::from_static(if connection.tls { "https" } else { "http" });
    let hops = hcm.xff_num_trusted_hops as usize;
    let (address, is_single_hop) = if hcm.use_remote_address {
        let is_single_hop = !present.forwarded_for;
        let trusted = match hops.checked_sub(1) {
            Some(skip) => last_forwarded(headers, skip).map(|(address, _)| address),
            None => None,
        };
        if !hcm.skip_xff_append {
            append_forwarded_for(headers, connection);
        }
        if hops == 0 || !present.forwarded_proto {
            headers.insert(FORWARDED_PROTO, scheme.clone());
        }
        (
            Some(trusted.unwrap_or(connection.remote.ip())),
            is_single_hop,
        )
    } else if present.forwarded_for {
        match last_forwarded(headers, hops) {
            Some((address, is_single_hop)) => (Some(address), is_single_hop),
            None => (None, false),
        }
    } else {
        (None, false)
    };
    if !present.forwarded_proto && !hcm.use_remote_address {
        headers.insert(FORWARDED_PROTO, scheme);
    }

    // HTTP/1 requests carry no scheme. Take the scheme from the `x-forwarded-proto` header of a trusted proxy, or else
    // derive the scheme from the connection.
    if connection.protocol != Protocol::Http2
        && let Some(scheme) = headers.get(&FORWARDED_PROTO)
    {
        head.https = match scheme.as_bytes() {
            b"https" => true,
            b"http" => false,
            _ => connection.tls,
        };
    }

    if let Scheme::Overwritten { https } = hcm.scheme {
        head.https = https;
        let scheme = if https { "https" } else { "http" };
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));
    }

    let internal = is_single_hop
        && address.is_some_and(|address| {
            hcm.internal_addresses
                .iter()
                .any(|cidr| cidr.contains(address))
        });
    let edge = !internal && hcm.use_remote_address;
    if internal {
        headers.insert(INTERNAL, HeaderValue::from_static("true"));
    } else {
        if present.has_control_headers {
            for name in INTERNAL_ONLY {
                headers.remove(name);
            }
            if edge {
                for name in EDGE_ONLY {
                    headers.remove(name);
                }
            }
        }
        for name in internal_only {
            headers.remove(name);
        }
    }

    if edge
        && let Some(address) = address
        && let Ok(value) = HeaderValue::from_str(&address.to_string())
    {
        headers.insert(EXTERNAL_ADDRESS, value);
    }

    append_via(headers, hcm.via.as_deref());
    if hcm.generate_request_id
        && ((edge && !hcm.preserve_external_request_id) || !present.request_id)
    {
        headers.insert(REQUEST_ID, request_id(rng));
    }

    if present.client_cert || connection.peer_certificate.is_some() {
        client_certificate(connection, headers);
    }
    strip_authority(connection, head);
    let remote = match address {
        Some(address) if address != connection.remote.ip() => SocketAddr::new(address, 0),
        _ => connection.remote,
    };
    RequestProperties {
        remote,
        internal,
        upgrade,
        has_control_headers: present.has_control_headers,
    }
}

/// Sanitizes the response headers and adds the proxy headers.
pub(super) fn mutate_response_headers(
    connection: &Connection,
    request: &RequestHead,
    headers: &mut Headers,
) {
    let hcm = &*connection.hcm;
    if PresentHeaders::of(headers).hop_by_hop {
        remove_connection_headers(headers);
        let upgrades = upgrade_of(&request.headers).is_some() && upgrade_of(headers).is_some();
        headers.remove_all(|name| is_hop_by_hop(name) || (!upgrades && name == CONNECTION));
    }

    let server = match hcm.server_header {
        ServerHeader::Overwrite => true,
        ServerHeader::AppendIfAbsent => !headers.contains_key(SERVER),
        ServerHeader::PassThrough => false,
    };
    if server {
        // The server name is almost always one of these defaults, for which a header value can be created without
        // allocating.
        let name = match &*hcm.server_name {
            "envoy" => Some(HeaderValue::from_static("envoy")),
            "istio-envoy" => Some(HeaderValue::from_static("istio-envoy")),
            name => HeaderValue::from_str(name).ok(),
        };
        if let Some(name) = name {
            headers.insert(SERVER, name);
        }
    }

    if hcm.always_set_request_id_in_response
        && let Some(id) = request.headers.get(&REQUEST_ID)
    {
        headers.insert(REQUEST_ID, id.clone());
    }
    append_via(headers, hcm.via.as_deref());
}

/// Returns true for the hop-by-hop headers that the proxy always removes, even from a protocol upgrade such as a
/// WebSocket handshake.
fn is_hop_by_hop(name: &HeaderName) -> bool {
    name == TRANSFER_ENCODING || name == KEEP_ALIVE || name == PROXY_CONNECTION
}

/// Removes the hop-by-hop headers that the `connection` header lists (RFC 9110 §7.6.1).
fn remove_connection_headers(headers: &mut Headers) {
    if headers
        .get_all(CONNECTION)
        .all(|value| value == "keep-alive")
    {
        return;
    }
    let Some(listed) = crate::head::joined(headers, &CONNECTION) else {
        return;
    };
    let listed = listed.to_ascii_lowercase();
    for name in listed.split(',').map(str::trim_ascii) {
        match name {
            // These values of the `connection` header do not cause a header to be removed here. They have their own
            // semantics and are handled separately.
            "" | "close" | "connection" | "http2-settings" | "keep-alive" | "te" | "upgrade" => {}
            name => drop(headers.remove(name)),
        }
    }
}

/// Returns the value of the `upgrade` header if the `connection` header lists `upgrade`.
fn upgrade_of(headers: &Headers) -> Option<Box<str>> {
    let protocol = headers.get(UPGRADE)?.to_str().ok()?;
    let listed = headers
        .get_all(CONNECTION)
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|token| token.trim().eq_ignore_ascii_case("upgrade"));
    listed.then(|| protocol.into())
}

/// Reduces the `te` header to `trailers`, the only value that may be forwarded. Removes the header if it does not list
/// `trailers`.
fn keep_trailers_only(headers: &mut Headers) {
    let Some(value) = headers.get(TE) else { return };
    let trailers = value.to_str().is_ok_and(|value| {
        value
            .split(',')
            .any(|token| token.trim().eq_ignore_ascii_case("trailers"))
    });
    if trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    } else {
        headers.remove(TE);
    }
}

/// Returns the address that is `skip` entries before the last one in the `x-forwarded-for` header. The returned flag is
/// true if that address is the header's only entry.
fn last_forwarded(headers: &Headers, skip: usize) -> Option<(IpAddr, bool)> {
    let name = FORWARDED_FOR;
    let all = crate::head::joined(headers, &name)?;
    let parts: Vec<&str> = all.split(',').map(str::trim).collect();
    let text = parts.get(parts.len().checked_sub(skip + 1)?)?;
    Some((text.parse().ok()?, parts.len() == 1 && skip == 0))
}

fn append_forwarded_for(headers: &mut Headers, connection: &Connection) {
    let remote = connection.remote.ip();
    // Choose the address to append to `x-forwarded-for`. If the client connected from a loopback address, use the IP
    // address of the proxy's own workload instead.
    let entry = if remote.is_loopback() {
        connection.host_address()
    } else {
        remote
    };
    let name = FORWARDED_FOR;
    let text = match crate::head::joined(headers, &name) {
        Some(before) if !before.is_empty() => format!("{before},{entry}"),
        _ => entry.to_string(),
    };
    if let Ok(value) = HeaderValue::from_str(&text) {
        headers.insert(FORWARDED_FOR, value);
    }
}

fn append_via(headers: &mut Headers, via: Option<&str>) {
    let Some(via) = via.filter(|via| !via.is_empty()) else {
        return;
    };
    let text = match headers.get(VIA).and_then(|value| value.to_str().ok()) {
        Some(before) if !before.is_empty() => format!("{before}, {via}"),
        _ => via.to_owned(),
    };
    if let Ok(value) = HeaderValue::from_str(&text) {
        headers.insert(VIA, value);
    }
}

fn client_certificate(connection: &Connection, headers: &mut Headers) {
    let client_cert = connection.peer_certificate.as_ref();
    match (connection.hcm.forward_client_cert, client_cert) {
        (ForwardClientCert::AlwaysForwardOnly, _) | (ForwardClientCert::ForwardOnly, Some(_)) => {}
        (ForwardClientCert::AppendForward, Some(client_cert)) => {
            let name = CLIENT_CERT;
            let both = crate::head::joined(headers, &name)
                .and_then(|before| {
                    client_cert
                        .forwarded
                        .to_str()
                        .ok()
                        .map(|client_cert| format!("{before},{client_cert}"))
                })
                .and_then(|both| HeaderValue::from_str(&both).ok());
            headers.insert(
                CLIENT_CERT,
                both.unwrap_or_else(|| client_cert.forwarded.clone()),
            );
        }
        (ForwardClientCert::SanitizeSet, Some(client_cert)) => {
            headers.insert(CLIENT_CERT, client_cert.forwarded.clone());
        }
        _ => drop(headers.remove(&CLIENT_CERT)),
    }
}

fn strip_authority(connection: &Connection, head: &mut RequestHead) {
    let hcm = &*connection.hcm;
    if matches!(hcm.strip_port, StripPort::Keep) && !hcm.strip_trailing_host_dot {
        return;
    }
    let before = head.authority();
    let mut authority = before;
    let bare = crate::route::without_port(authority);
    let port = authority.get(bare.len() + 1..).unwrap_or("");
    let strips = match hcm.strip_port {
        StripPort::Keep => false,
        StripPort::Any => !port.is_empty(),
        StripPort::Matching => port
            .parse()
            .is_ok_and(|port: u16| port == connection.local.port()),
    };
    if strips {
        authority = bare;
    }
    if hcm.strip_trailing_host_dot {
        authority = authority.strip_suffix('.').unwrap_or(authority);
    }
    if authority.len() != before.len()
        && let Ok(value) = HeaderValue::from_str(authority)
    {
        head.authority = value;
    }
}

/// Generates a random version 4 UUID (RFC 9562).
fn request_id(rng: &mut dyn Rng) -> HeaderValue {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    /// Offset of each byte's two hex digits in the UUID string.
    const OFFSETS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    let mut random = [0u8; 16];
    rng.fill_bytes(&mut random);
    random[6] = random[6] & 0x0f | 0x40;
    random[8] = random[8] & 0x3f | 0x80;
    let mut text = [b'-'; 36];
    for (at, byte) in OFFSETS.into_iter().zip(random) {
        text[at] = DIGITS[usize::from(byte >> 4)];
        text[at + 1] = DIGITS[usize::from(byte & 0x0f)];
    }
    // Hex digits and hyphens are always a valid header value.
    HeaderValue::from_bytes(&text).unwrap_or(HeaderValue::from_static("-"))
}
