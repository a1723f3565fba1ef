//! Protections for browser clients. Browsers need special handling for three reasons. They present their client
//! certificate on cross-site requests, which enables CSRF. They run content that is proxied from a pod with this
//! server's origin. And they cannot set headers, such as `Authorization`, on a WebSocket.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{self, AsHeaderName};
use http::{HeaderMap, HeaderValue, Request};
use trireme_model::status::Status;

use crate::endpoints::websocket::TOKEN_PROTOCOL;

fn text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}

/// Returns true if the client is a browser that is connected directly, which is the only case in which the `Origin`
/// check applies.
///
/// Two kinds of client are exempt from the check: non-browser WebSocket clients, which send arbitrary `Origin` values,
/// and browsers behind `kubectl proxy`, which send the proxy's origin. Proxied requests are recognized by
/// `X-Forwarded-For`. A web page cannot forge that header to skip the check, because this server grants no CORS
/// permissions.
pub(super) fn is_browser(headers: &HeaderMap) -> bool {
    let agent = text(headers, header::USER_AGENT).unwrap_or_default();
    (agent.starts_with("Mozilla/") || headers.contains_key("sec-fetch-site"))
        && !headers.contains_key("x-forwarded-for")
}

/// Rejects cross-site requests, based on `Sec-Fetch-Site` and `Origin`.
pub(super) fn check_site<B>(request: &Request<B>) -> Result<(), Status> {
    let headers = request.headers();
    let host = request.uri().authority().map(http::uri::Authority::as_str);
    let host = host
        .or_else(|| text(headers, header::HOST))
        .unwrap_or_default();
    let site = text(headers, "sec-fetch-site");
    let origin = text(headers, header::ORIGIN);
    if matches!(site, None | Some("same-origin" | "none"))
        && origin.is_none_or(|origin| origin.strip_prefix("https://") == Some(host))
    {
        return Ok(());
    }
    Err(Status::forbidden_path(
        "client certificates are not accepted for cross-site browser requests; enter this URL in the address bar \
         instead",
    ))
}

/// Adds a Content Security Policy that makes the browser sandbox a response in an opaque origin. Scripts in the
/// response can then use neither the dashboard's token nor the user's client certificate.
pub(super) fn isolate(headers: &mut HeaderMap) {
    let sandbox = HeaderValue::from_static("sandbox allow-scripts allow-forms allow-downloads");
    headers.append(header::CONTENT_SECURITY_POLICY, sandbox);
    headers.remove("service-worker-allowed");
}

/// Moves a bearer token from the WebSocket subprotocols to the `Authorization` header. That header is never forwarded,
/// so the token does not reach a node or pod.
pub(super) fn take_token(headers: &mut HeaderMap) -> Result<(), Status> {
    let offered = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let offered = offered.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let (tokens, others): (Vec<&str>, Vec<&str>) = offered
        .map(str::trim)
        .partition(|protocol| protocol.starts_with(TOKEN_PROTOCOL));
    let token = match tokens[..] {
        [] => return Ok(()),
        [token] if !others.is_empty() => {
            URL_SAFE_NO_PAD.decode(&token[TOKEN_PROTOCOL.len()..]).ok()
        }
        _ => None,
    };
    let bearer =
        token.and_then(|token| HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat()).ok());
    let others = HeaderValue::from_str(&others.join(", ")).ok();
    let (bearer, others) = bearer.zip(others).ok_or_else(Status::unauthorized)?;
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
    headers.entry(header::AUTHORIZATION).or_insert(bearer);
    Ok(())
}
