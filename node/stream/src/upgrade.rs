//! HTTP upgrade handshake and subprotocol negotiation.

use base64::Engine as _;
use bytes::Bytes;
use http::header::{
    CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::Body;

const WEBSOCKET_VERSION: &str = "13";
pub(crate) const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
const ACCEPTED_PROTOCOLS: HeaderName =
    HeaderName::from_static("x-accepted-stream-protocol-versions");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    WebSocket,
    Spdy,
}

/// Returns the transport that the request's `Upgrade` header selects, or a 400 response.
pub(crate) fn transport(headers: &HeaderMap) -> Result<Transport, Response<Body>> {
    let connection =
        header_values(headers, &CONNECTION).any(|word| word.eq_ignore_ascii_case("upgrade"));
    let requests_upgrade_to =
        |name: &str| header_values(headers, &UPGRADE).any(|word| word.eq_ignore_ascii_case(name));
    if connection && requests_upgrade_to("websocket") {
        return Ok(Transport::WebSocket);
    }
    if connection && requests_upgrade_to("SPDY/3.1") {
        return Ok(Transport::Spdy);
    }
    Err(error_response(
        StatusCode::BAD_REQUEST,
        "BadRequest",
        "Upgrade request required",
    ))
}

/// Returns the comma-separated values of all headers named `name`.
pub(crate) fn header_values<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> {
    headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|word| !word.is_empty())
}

/// Selects the subprotocol of a streaming session: the first one in the client's `offered` list that is also in
/// `supported`. A client that offers none gets the oldest protocol version, whose name is the empty string.
pub(crate) fn negotiate<'k>(offered: &[&str], supported: &[&'k str]) -> Option<&'k str> {
    if offered.is_empty() {
        return supported.iter().copied().find(|name| name.is_empty());
    }
    offered
        .iter()
        .find_map(|offer| supported.iter().copied().find(|name| name == offer))
}

/// Validates a WebSocket handshake (RFC 6455, section 4.2.1), and returns the response that accepts or rejects it.
pub(crate) fn accept_websocket<B>(
    request: &Request<B>,
    protocol: &str,
) -> Result<Response<Body>, Response<Body>> {
    if request.method() != Method::GET {
        return Err(error_response(
            StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            "a WebSocket handshake must use the method GET",
        ));
    }
    let headers = request.headers();
    let key = headers
        .get(SEC_WEBSOCKET_KEY)
        .map(HeaderValue::as_bytes)
        .filter(|key| {
            base64::engine::general_purpose::STANDARD
                .decode(key)
                .is_ok_and(|nonce| nonce.len() == 16)
        });
    let Some(key) = key else {
        return Err(error_response(
            StatusCode::BAD_REQUEST,
            "BadRequest",
            "Sec-WebSocket-Key is missing or not 16 bytes in base64",
        ));
    };
    if !header_values(headers, &SEC_WEBSOCKET_VERSION).eq([WEBSOCKET_VERSION]) {
        let message = "Sec-WebSocket-Version must be 13";
        let mut rejection = error_response(StatusCode::BAD_REQUEST, "BadRequest", message);
        let version = HeaderValue::from_static(WEBSOCKET_VERSION);
        rejection
            .headers_mut()
            .insert(SEC_WEBSOCKET_VERSION, version);
        return Err(rejection);
    }

    let mut response = switching_protocols("websocket");
    let accept = derive_accept_key(key);
    if let Ok(accept) = HeaderValue::from_str(&accept) {
        response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, accept);
    }

    if let Ok(protocol) = HeaderValue::from_str(protocol)
        && !protocol.is_empty()
    {
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

pub(crate) fn accept_spdy(protocol: &str) -> Response<Body> {
    let mut response = switching_protocols("SPDY/3.1");
    if let Ok(protocol) = HeaderValue::from_str(protocol)
        && !protocol.is_empty()
    {
        response.headers_mut().insert(STREAM_PROTOCOL, protocol);
    }
    response
}

fn switching_protocols(to: &'static str) -> Response<Body> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response
        .headers_mut()
        .insert(UPGRADE, HeaderValue::from_static(to));
    response
}

/// Returns the error response for a client that offers no supported protocol, with Kubernetes' message.
pub(crate) fn reject_protocol(
    transport: Transport,
    offered: &[&str],
    supported: &[&str],
) -> Response<Body> {
    let message = format!(
        "unable to upgrade: unable to negotiate protocol: client supports {offered:?}, server accepts {supported:?}"
    );
    match transport {
        Transport::WebSocket => error_response(StatusCode::BAD_REQUEST, "BadRequest", &message),
        Transport::Spdy => {
            let mut response = error_response(StatusCode::FORBIDDEN, "Forbidden", &message);
            for name in supported.iter().filter(|name| !name.is_empty()) {
                if let Ok(name) = HeaderValue::from_str(name) {
                    response.headers_mut().append(ACCEPTED_PROTOCOLS, name);
                }
            }
            response
        }
    }
}

/// Returns an error response with a Kubernetes `Status` body.
pub(crate) fn error_response(code: StatusCode, reason: &str, message: &str) -> Response<Body> {
    let status = serde_json::json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "reason": reason,
        "code": code.as_u16(),
    });
    let mut response = Response::new(Full::new(Bytes::from(status.to_string())));
    *response.status_mut() = code;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn too_many_sessions_response() -> Response<Body> {
    error_response(
        StatusCode::TOO_MANY_REQUESTS,
        "TooManyRequests",
        "this node has reached its limit of exec, attach, port-forward and proxy sessions; close one, or try again \
         later",
    )
}
