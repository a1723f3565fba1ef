//! The JSON gateway: <https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use http_body::Frame;
use serde_json::{Value, json};
use trireme_proto_etcd::json::{take_message, write_message};
use trireme_proxy::{Body, Response};
use trireme_state::etcd::{Code, Error};

use crate::connection::{json_response, next_chunk, response, streamed};
use crate::limits::MAX_MESSAGE_BYTES;
use crate::method::{ROUTES, Route};
use crate::{Messages, Result, Server, grpc};

pub const CONTENT_TYPE: &str = "application/json";
/// Leaves room for the base64 encoding of the largest message.
const MAX_BODY_BYTES: usize = MAX_MESSAGE_BYTES * 3 / 2;
/// An incomplete request of a stream is parsed again with each chunk.
const MAX_STREAMED_REQUEST_BYTES: usize = 64 << 10;

pub fn route(path: &str) -> Option<&'static Route> {
    let path = path
        .strip_prefix("/v3/")
        .or(path.strip_prefix("/v3beta/"))?;
    let path = path
        .strip_prefix("kv/")
        .filter(|it| it.starts_with("lease/"))
        .unwrap_or(path);
    ROUTES.iter().find(|it| it.gateway == path)
}

fn invalid(error: impl ToString) -> Error {
    Error::new(Code::INVALID_ARGUMENT, error)
}

async fn next_request(
    server: &Server,
    route: &Route,
    body: &mut Body,
    buffer: &mut Vec<u8>,
) -> Result<Option<Bytes>> {
    let is_stream = route.streams_requests();
    let mut has_ended = false;
    let mut _memory = None;
    loop {
        if (is_stream || has_ended)
            && let Some(request) = take_message(route.request, buffer).map_err(invalid)?
        {
            return server.limits.hold(request).map(Some);
        }

        if has_ended {
            return match buffer.trim_ascii().is_empty() {
                true => Ok((!is_stream).then(Bytes::new)),
                false => Err(invalid("unexpected EOF")),
            };
        }

        if buffer.len()
            > if is_stream {
                MAX_STREAMED_REQUEST_BYTES
            } else {
                MAX_BODY_BYTES
            }
        {
            return Err(Error::REQUEST_TOO_LARGE);
        }

        match next_chunk(body).await? {
            Some(chunk) => buffer.extend_from_slice(&chunk),
            None => has_ended = true,
        }
        _memory = server.limits.reserve(buffer.len())?;
    }
}

pub fn requests(server: Arc<Server>, route: &'static Route, body: Body) -> Messages {
    let requests = stream::try_unfold(
        (server, body, Vec::new()),
        move |(server, mut body, mut buffer)| async move {
            Ok(next_request(&server, route, &mut body, &mut buffer)
                .await?
                .map(|it| (it, (server, body, buffer))))
        },
    );
    requests
        .take(if route.streams_requests() {
            usize::MAX
        } else {
            1
        })
        .boxed_local()
}

fn to_json(route: &Route, frame: &Bytes) -> Result<Vec<u8>> {
    let (before, after) = if route.streams_responses() {
        ("{\"result\":", "}\n")
    } else {
        ("", "")
    };
    let mut json = Vec::from(before);
    write_message(route.response, frame.slice(grpc::PREFIX_BYTES..), &mut json).map_err(invalid)?;
    json.extend(after.bytes());
    Ok(json)
}

async fn next_response(
    server: &Server,
    route: &'static Route,
    messages: &mut Messages,
) -> Result<Option<Bytes>> {
    let json = match messages.next().await.transpose()? {
        None => return Ok(None),
        Some(frame) if frame.len() > MAX_MESSAGE_BYTES => {
            server
                .limits
                .run_blocking(move || to_json(route, &frame))
                .await?
        }
        Some(frame) => to_json(route, &frame)?,
    };
    server.limits.hold(json).map(Some)
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::INVALID_ARGUMENT | Code::OUT_OF_RANGE | Code::FAILED_PRECONDITION => {
            StatusCode::BAD_REQUEST
        }
        Code::UNAUTHENTICATED => StatusCode::UNAUTHORIZED,
        Code::PERMISSION_DENIED => StatusCode::FORBIDDEN,
        Code::NOT_FOUND => StatusCode::NOT_FOUND,
        Code::RESOURCE_EXHAUSTED => StatusCode::TOO_MANY_REQUESTS,
        Code::UNIMPLEMENTED => StatusCode::NOT_IMPLEMENTED,
        Code::UNAVAILABLE => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn error_body(route: &Route, Error { code, message }: &Error) -> Value {
    let status = http_status(*code);
    match route.streams_responses() {
        true => {
            json!({"error": {
                "grpc_code": code.0, "http_code": status.as_u16(),
                "message": message, "http_status": status.canonical_reason(),
            }})
        }
        false => json!({"error": message, "code": code.0, "message": message}),
    }
}

pub async fn respond(
    server: Arc<Server>,
    route: &'static Route,
    result: Result<Messages>,
) -> Response {
    // The first message decides the HTTP status.
    let started = async {
        let mut messages = result?;
        Ok::<_, Error>((
            next_response(&server, route, &mut messages)
                .await?
                .unwrap_or_default(),
            messages,
        ))
    };
    let (first, messages) = match started.await {
        Err(error) => {
            return json_response(http_status(error.code).as_u16(), &error_body(route, &error));
        }
        Ok((only, _)) if !route.streams_responses() => {
            return response(200, CONTENT_TYPE, Body::Full(only));
        }
        Ok(started) => started,
    };

    let rest = stream::try_unfold(
        (server, messages),
        move |(server, mut messages)| async move {
            Ok(next_response(&server, route, &mut messages)
                .await?
                .map(|it| (it, (server, messages))))
        },
    );
    let lines = stream::iter([first]).chain(rest.map(|line| {
        line.unwrap_or_else(|error| format!("{}\n", error_body(route, &error)).into())
    }));
    response(200, CONTENT_TYPE, streamed(lines.map(Frame::data)))
}
