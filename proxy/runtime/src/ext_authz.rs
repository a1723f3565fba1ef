//! The external authorization (ext_authz) client for requests and connections, over gRPC (`envoy.service.auth.v3`) or
//! HTTP. Any result other than an unambiguous allow or deny is treated as an error, and the cause of the error is
//! logged.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HOST, LOCATION, TRANSFER_ENCODING, UPGRADE,
    WWW_AUTHENTICATE,
};
use http::{HeaderName, HeaderValue, StatusCode};
use trireme_proxy_core::config::{
    AppendAction, Authorizer, HttpAuthorizer, StringMatcher, matches_string,
};
use trireme_proxy_core::exchange::{Authorization, AuthzMutations, HeaderEdit, ResponseHead};
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::service::auth::v3::attribute_context::{
    HttpRequest, Peer, Request,
};
use trireme_proxy_xds::pb::envoy::service::auth::v3::check_response::HttpResponse;
use trireme_proxy_xds::pb::envoy::service::auth::v3::{
    AttributeContext, CheckRequest, CheckResponse, DeniedHttpResponse, OkHttpResponse,
};
use trireme_proxy_xds::pb::google::protobuf::Timestamp;

use crate::callout::{self, CallError, CallResponse};
use crate::downstream::Downstream;
use crate::net::Local;
use crate::worker::Worker;

const PATH: &str = "/envoy.service.auth.v3.Authorization/Check";
/// Header that indicates whether the body sent to the authorization service is truncated.
const PARTIAL_BODY: &str = "x-envoy-auth-partial-body";
/// Header in which an HTTP authorization service lists the headers to remove from the request.
const HEADERS_TO_REMOVE: &str = "x-envoy-auth-headers-to-remove";
/// Headers that control the framing and routing of a single HTTP message. They must not be copied between the client's
/// request and the messages exchanged with the authorization service.
static FRAMING: [HeaderName; 6] = [
    CONNECTION,
    CONTENT_LENGTH,
    EXPECT,
    HOST,
    TRANSFER_ENCODING,
    UPGRADE,
];

/// The first bytes of a request body, which are sent to the authorization service.
pub struct BodyPrefix {
    pub bytes: Bytes,
    /// True if the body continues beyond `bytes`.
    pub partial: bool,
}

/// Asks the external authorization service whether to allow the HTTP request in `info`. If `info` contains no request,
/// the check applies to the TCP connection.
pub fn check(
    worker: &Rc<Worker>,
    authorizer: &Arc<Authorizer>,
    downstream: &Downstream,
    info: &StreamInfo<'_>,
    body: Option<BodyPrefix>,
) -> Local<'static, Authorization> {
    let worker = worker.clone();
    let authorizer = authorizer.clone();
    let (head, message) = match authorizer.http.as_ref().zip(info.request) {
        Some((http, request)) => (
            http_check_request(&authorizer, http, request, info, body.as_ref()),
            CheckRequest::default(),
        ),
        None => (
            callout::head(&authorizer.service, PATH, info),
            grpc_check_request(&authorizer, downstream, info, body.as_ref()),
        ),
    };
    Box::pin(async move {
        let service = &authorizer.service;
        let outcome = async {
            match &authorizer.http {
                Some(http) => {
                    let body = body.map(|prefix| prefix.bytes).unwrap_or_default();
                    from_http_response(http, callout::http(&worker, service, head?, body).await?)
                }
                None => from_grpc_response(callout::grpc(&worker, service, head?, &message).await?),
            }
        };
        outcome.await.unwrap_or_else(|error| {
            if worker.may_log("authorizer") {
                tracing::warn!(cluster = %service.cluster, %error, fails_open = authorizer.fails_open, "external authorization check failed");
            }
            Authorization::Error
        })
    })
}

fn matches_any(names: &[StringMatcher], name: &str) -> bool {
    names.iter().any(|matcher| matches_string(matcher, name))
}

/// Returns the headers that the predicate selects, excluding framing headers.
fn select_headers(headers: &Headers, selection: impl Fn(&HeaderName) -> bool) -> Headers {
    let selected = headers
        .iter()
        .filter(|(name, _)| !FRAMING.contains(name) && selection(name));
    selected
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

fn http_check_request(
    authorizer: &Authorizer,
    http: &HttpAuthorizer,
    request: &RequestHead,
    info: &StreamInfo<'_>,
    body: Option<&BodyPrefix>,
) -> Result<RequestHead, CallError> {
    let base = callout::head(
        &authorizer.service,
        &format!("{}{}", http.path_prefix, request.path),
        info,
    )?;
    let allowed_headers = authorizer.allowed_headers.as_deref().unwrap_or_default();
    let mut headers = select_headers(&request.headers, |name| {
        name == AUTHORIZATION || matches_any(allowed_headers, name.as_str())
    });
    headers.remove(PARTIAL_BODY);
    if let Some(body) = body {
        headers.insert(
            PARTIAL_BODY,
            HeaderValue::from_static(if body.partial { "true" } else { "false" }),
        );
    }

    headers.overwrite(base.headers);
    Ok(RequestHead {
        method: request.method.clone(),
        https: request.https,
        authority: headers
            .remove(HOST)
            .unwrap_or_else(|| request.authority.clone()),
        path: base.path,
        headers,
    })
}

fn from_http_response(
    http: &HttpAuthorizer,
    response: CallResponse,
) -> Result<Authorization, CallError> {
    let ResponseHead { status, headers } = response.head;
    if !(200..500).contains(&status.as_u16()) {
        return Err(CallError::Status(status));
    }
    if status != StatusCode::OK {
        let names = &http.to_denied_client;
        let headers = select_headers(&headers, |name| {
            names.is_empty()
                || name == LOCATION
                || name == WWW_AUTHENTICATE
                || matches_any(names, name.as_str())
        });
        return Ok(Authorization::Denied(
            ResponseHead { status, headers },
            response.body,
        ));
    }

    let edits = |names: &[StringMatcher], action| -> Vec<HeaderEdit> {
        let selected = select_headers(&headers, |name| {
            name != HEADERS_TO_REMOVE && matches_any(names, name.as_str())
        });
        selected
            .iter()
            .map(|(name, value)| (name.clone(), value.clone(), action))
            .collect()
    };
    let lists = headers
        .get_all(HEADERS_TO_REMOVE)
        .filter_map(|value| value.to_str().ok());
    Ok(Authorization::Allowed(AuthzMutations {
        request: edits(&http.to_upstream, AppendAction::OverwriteIfExistsOrAdd),
        removed: removable(lists.flat_map(|list| list.split(','))),
        parameters: Vec::new(),
        response: edits(&http.to_client, AppendAction::AppendIfExistsOrAdd),
    }))
}

fn removable<'a>(names: impl Iterator<Item = &'a str>) -> Vec<HeaderName> {
    let names = names.filter_map(|name| name.trim().parse().ok());
    names.filter(|name| !FRAMING.contains(name)).collect()
}

fn peer_attributes(address: SocketAddr, principal: Option<&str>) -> Option<Peer> {
    let socket = core::SocketAddress {
        address: address.ip().to_string(),
        port_specifier: Some(core::socket_address::PortSpecifier::PortValue(
            address.port().into(),
        )),
        ..core::SocketAddress::default()
    };
    Some(Peer {
        address: Some(core::Address {
            address: Some(core::address::Address::SocketAddress(socket)),
        }),
        principal: principal.unwrap_or_default().to_owned(),
        ..Peer::default()
    })
}

fn grpc_check_request(
    authorizer: &Authorizer,
    downstream: &Downstream,
    info: &StreamInfo<'_>,
    body: Option<&BodyPrefix>,
) -> CheckRequest {
    let client = downstream.certificate.as_ref().map(|certificate| {
        &**certificate
            .uris
            .first()
            .or(certificate.dns_names.first())
            .unwrap_or(&certificate.subject)
    });
    let start = Duration::from_nanos(info.start_unix_nanos);
    let request = info.request.map(|head| Request {
        time: Some(Timestamp {
            seconds: start.as_secs().cast_signed(),
            nanos: start.subsec_nanos().cast_signed(),
        }),
        http: Some(HttpRequest {
            protocol: info.protocol.unwrap_or_default().to_owned(),
            ..http_attributes(authorizer, head, body)
        }),
    });
    CheckRequest {
        attributes: Some(AttributeContext {
            source: peer_attributes(downstream.peer, client),
            destination: peer_attributes(
                downstream.destination,
                downstream.own_identity.as_deref(),
            ),
            request,
            ..AttributeContext::default()
        }),
    }
}

fn http_attributes(
    authorizer: &Authorizer,
    head: &RequestHead,
    body: Option<&BodyPrefix>,
) -> HttpRequest {
    let text = |name: &str| head.first(name).unwrap_or_default().to_owned();
    let mut request = HttpRequest {
        id: text("x-request-id"),
        method: text(":method"),
        path: text(":path"),
        host: text(":authority"),
        scheme: text(":scheme"),
        ..HttpRequest::default()
    };
    let pseudo = [":authority", ":method", ":path", ":scheme"].map(|name| (name, None));
    for (name, key) in head
        .headers
        .keys()
        .map(|key| (key.as_str(), Some(key)))
        .chain(pseudo)
    {
        if name != PARTIAL_BODY
            && authorizer
                .allowed_headers
                .as_ref()
                .is_none_or(|allowed| matches_any(allowed, name))
        {
            request.headers.insert(
                name.to_owned(),
                head.joined(name, key).unwrap_or_default().into_owned(),
            );
        }
    }

    if let Some((body, selection)) = body.zip(authorizer.body) {
        request
            .headers
            .insert(PARTIAL_BODY.to_owned(), body.partial.to_string());
        request.size = text("content-length").parse().unwrap_or(-1);
        match selection.as_bytes {
            true => request.raw_body = body.bytes.to_vec(),
            false => request.body = String::from_utf8_lossy(&body.bytes).into_owned(),
        }
    }
    request
}

fn from_grpc_response(response: CheckResponse) -> Result<Authorization, CallError> {
    // A missing status counts as OK, because OK is the protobuf default value and some authorization services omit the
    // status.
    let allowed = response.status.is_none_or(|status| status.code == 0);
    match (allowed, response.http_response) {
        (_, Some(HttpResponse::ErrorResponse(_))) => Err(CallError::Failed(
            "the service returned an error response".into(),
        )),
        (_, Some(HttpResponse::DeniedResponse(denied))) => Ok(from_denied_response(denied)),
        (false, _) => Ok(from_denied_response(DeniedHttpResponse::default())),
        (true, Some(HttpResponse::OkResponse(ok))) => from_ok_response(ok),
        (true, None) => Ok(Authorization::Allowed(AuthzMutations::default())),
    }
}

fn from_denied_response(denied: DeniedHttpResponse) -> Authorization {
    let code = denied
        .status
        .and_then(|status| u16::try_from(status.code).ok())
        .filter(|code| (200..600).contains(code));
    // The request is denied even if some headers of the denial response are invalid. The invalid headers are skipped.
    let headers = denied
        .headers
        .iter()
        .filter_map(|option| callout::header(option.header.as_ref()?));
    let head = ResponseHead {
        status: code
            .and_then(|code| StatusCode::from_u16(code).ok())
            .unwrap_or(StatusCode::FORBIDDEN),
        headers: select_headers(&headers.collect(), |_| true),
    };
    Authorization::Denied(head, denied.body.into_bytes())
}

fn from_ok_response(ok: OkHttpResponse) -> Result<Authorization, CallError> {
    let set = ok
        .query_parameters_to_set
        .into_iter()
        .map(|parameter| (parameter.key, Some(parameter.value)));
    let unset = ok
        .query_parameters_to_remove
        .into_iter()
        .map(|name| (name, None));
    Ok(Authorization::Allowed(AuthzMutations {
        // By default, headers set by the authorization service overwrite those that the client sent.
        request: edits(&ok.headers, AppendAction::OverwriteIfExistsOrAdd)?,
        removed: removable(ok.headers_to_remove.iter().map(String::as_str)),
        parameters: set.chain(unset).collect(),
        response: edits(
            &ok.response_headers_to_add,
            AppendAction::AppendIfExistsOrAdd,
        )?,
    }))
}

fn edits(
    options: &[core::HeaderValueOption],
    default_action: AppendAction,
) -> Result<Vec<HeaderEdit>, CallError> {
    use core::header_value_option::HeaderAppendAction as ProtoAction;
    let mut edits = Vec::with_capacity(options.len());
    for option in options {
        let (name, value) = option
            .header
            .as_ref()
            .and_then(callout::header)
            .ok_or(CallError::Malformed("a response header"))?;
        #[allow(deprecated)]
        let action = match (
            option.append.as_ref().map(|append| append.value),
            option.append_action(),
        ) {
            (Some(true), _) => AppendAction::AppendIfExistsOrAdd,
            (Some(false), _) | (None, ProtoAction::OverwriteIfExistsOrAdd) => {
                AppendAction::OverwriteIfExistsOrAdd
            }
            (None, ProtoAction::AddIfAbsent) => AppendAction::AddIfAbsent,
            (None, ProtoAction::OverwriteIfExists) => AppendAction::OverwriteIfExists,
            (None, ProtoAction::AppendIfExistsOrAdd) => default_action,
        };
        if !FRAMING.contains(&name) {
            edits.push((name, value, action));
        }
    }
    Ok(edits)
}
