//! The JSON gateway: <https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>.
//!
//! It converts JSON requests to protobuf and protobuf responses to JSON, so it shares all handlers with gRPC.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use http_body::Frame;
use serde_json::{Value, json};
use trireme_http_codec::{Body, Response};
use trireme_proto_etcd::json::{ChunkedJson, take_message, write_message};
use trireme_state::etcd::{Code, Error};

use crate::Result;
use crate::body::{JSON_CONTENT_TYPE, http_response, json_response, next_chunk, streaming_body};
use crate::limits::MAX_MESSAGE_BYTES;
use crate::message::{MessageStream, PREFIX_BYTES};
use crate::method::{ROUTES, Route};
use crate::server::Server;

/// The limit for a unary request. It allows for the base64 encoding of the largest message.
const MAX_BODY_BYTES: usize = MAX_MESSAGE_BYTES * 3 / 2;
/// The limit for a request in a stream. It is low because an incomplete request is parsed again with each chunk.
const MAX_STREAMED_REQUEST_BYTES: usize = 64 << 10;
/// A response above [`MAX_MESSAGE_BYTES`] is converted in chunks of this size, as the client reads them.
const CHUNK_BYTES: usize = 64 << 10;

/// Returns the route of a gateway path. As in etcd, `/v3beta/` is an alias of `/v3/`, and `kv/lease/` of `lease/`.
pub fn route(path: &str) -> Option<&'static Route> {
    let path = path
        .strip_prefix("/v3/")
        .or(path.strip_prefix("/v3beta/"))?;
    let path = match path.strip_prefix("kv/") {
        Some(rest) if rest.starts_with("lease/") => rest,
        _ => path,
    };
    ROUTES.iter().find(|route| route.gateway_path == path)
}

/// Converts a JSON request body to protobuf messages.
pub fn requests(server: Arc<Server>, route: &'static Route, body: Body) -> MessageStream {
    let reader = RequestReader {
        server,
        route,
        body,
        buffer: Vec::new(),
    };
    let requests = stream::try_unfold(reader, |mut reader| async move {
        let request = reader.next_request().await?;
        Ok(request.map(|request| (request, reader)))
    });

    if route.streams_requests() {
        requests.boxed_local()
    } else {
        requests.take(1).boxed_local()
    }
}

struct RequestReader {
    server: Arc<Server>,
    route: &'static Route,
    body: Body,
    /// The JSON that has been received but not converted yet.
    buffer: Vec<u8>,
}

impl RequestReader {
    /// Returns the next request, or `None` at the end of a stream. A unary request is parsed once, at the end of the body.
    async fn next_request(&mut self) -> Result<Option<Bytes>> {
        let is_stream = self.route.streams_requests();
        let max_bytes = if is_stream {
            MAX_STREAMED_REQUEST_BYTES
        } else {
            MAX_BODY_BYTES
        };

        let mut body_ended = false;
        let mut _buffer_reservation = None;
        loop {
            if (is_stream || body_ended)
                && let Some(request) = self.take_buffered_request()?
            {
                return Ok(Some(request));
            }
            if body_ended {
                return self.finish();
            }
            if self.buffer.len() > max_bytes {
                return Err(Error::REQUEST_TOO_LARGE);
            }

            match next_chunk(&mut self.body).await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => body_ended = true,
            }
            _buffer_reservation = self.server.limits.reserve_memory(self.buffer.len())?;
        }
    }

    /// Removes the first request from the buffer. Returns `None` if the buffer has no complete request.
    fn take_buffered_request(&mut self) -> Result<Option<Bytes>> {
        let request =
            take_message(self.route.request_type, &mut self.buffer).map_err(invalid_argument)?;
        request
            .inspect(|request| self.server.calls.count_received(request.len()))
            .map(|request| self.server.limits.track_buffer(request))
            .transpose()
    }

    /// Handles the end of a body that has no further complete request.
    fn finish(&self) -> Result<Option<Bytes>> {
        if !self.buffer.trim_ascii().is_empty() {
            return Err(invalid_argument("unexpected EOF"));
        }

        if self.route.streams_requests() {
            Ok(None)
        } else {
            // An empty body is a request in which all fields have their default values.
            Ok(Some(Bytes::new()))
        }
    }
}

/// Converts the result of a call to an HTTP response. A stream has one JSON document per line.
pub async fn respond(
    server: Arc<Server>,
    route: &'static Route,
    result: Result<MessageStream>,
) -> Response {
    let mut encoder = match result {
        Ok(messages) => ResponseEncoder {
            server,
            route,
            messages,
        },
        Err(error) => return error_response(route, &error),
    };

    if !route.streams_responses() {
        return match encoder.unary_body().await {
            Ok(body) => http_response(StatusCode::OK, JSON_CONTENT_TYPE, body),
            Err(error) => error_response(route, &error),
        };
    }

    // The first message decides the HTTP status.
    let first = match encoder.next_document().await {
        Ok(document) => document.unwrap_or_default(),
        Err(error) => return error_response(route, &error),
    };

    let documents = stream::try_unfold(encoder, |mut encoder| async move {
        let document = encoder.next_document().await?;
        Ok(document.map(|document| (document, encoder)))
    });
    let later_lines = documents.map(|document: Result<Bytes>| match document {
        Ok(line) => line,
        Err(error) => format!("{}\n", error_document(route, &error)).into(),
    });
    let frames = stream::iter([first]).chain(later_lines).map(Frame::data);
    http_response(StatusCode::OK, JSON_CONTENT_TYPE, streaming_body(frames))
}

struct ResponseEncoder {
    server: Arc<Server>,
    route: &'static Route,
    messages: MessageStream,
}

impl ResponseEncoder {
    /// Returns the only response of a call as JSON. The JSON of a large response is never in memory as a whole.
    async fn unary_body(&mut self) -> Result<Body> {
        let frame = self.messages.next().await.unwrap_or(Err(Error::STOPPED))?;
        if frame.len() <= MAX_MESSAGE_BYTES {
            let document = to_json(self.route, &frame)?;
            return self.server.limits.track_buffer(document).map(Body::Full);
        }

        let json = ChunkedJson::new(
            self.route.response_type,
            frame.slice(PREFIX_BYTES..),
            CHUNK_BYTES,
        )
        .map_err(invalid_argument)?;
        let chunks = stream::unfold(json, |mut json| async move {
            tokio::task::yield_now().await;
            let chunk = json.next_chunk().unwrap_or_else(|error| {
                tracing::error!(%error, "failed to convert an etcd response to JSON");
                None
            })?;
            Some((Frame::data(Bytes::from(chunk)), json))
        });
        Ok(streaming_body(chunks))
    }

    /// Returns the next response as JSON, or `None` at the end. A large response is converted on a blocking thread.
    async fn next_document(&mut self) -> Result<Option<Bytes>> {
        let Some(frame) = self.messages.next().await.transpose()? else {
            return Ok(None);
        };

        let route = self.route;
        let limits = &self.server.limits;
        let document = if frame.len() > MAX_MESSAGE_BYTES {
            limits.run_blocking(move || to_json(route, &frame)).await?
        } else {
            to_json(route, &frame)?
        };
        limits.track_buffer(document).map(Some)
    }
}

/// Converts a gRPC frame to JSON. A response in a stream is wrapped in a `result` field.
fn to_json(route: &Route, frame: &Bytes) -> Result<Vec<u8>> {
    let mut json = Vec::new();
    if route.streams_responses() {
        json.extend_from_slice(b"{\"result\":");
    }
    write_message(route.response_type, frame.slice(PREFIX_BYTES..), &mut json)
        .map_err(invalid_argument)?;
    if route.streams_responses() {
        json.extend_from_slice(b"}\n");
    }
    Ok(json)
}

fn error_response(route: &Route, error: &Error) -> Response {
    json_response(http_status(error.code), &error_document(route, error))
}

/// Returns an error in the format of grpc-gateway, which differs between unary and streaming methods.
fn error_document(route: &Route, error: &Error) -> Value {
    let Error { code, message } = error;
    if !route.streams_responses() {
        return json!({"error": message, "code": code.0, "message": message});
    }

    let status = http_status(*code);
    json!({
        "error": {
            "grpc_code": code.0,
            "http_code": status.as_u16(),
            "message": message,
            "http_status": status.canonical_reason(),
        }
    })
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

fn invalid_argument(cause: impl ToString) -> Error {
    Error::new(Code::INVALID_ARGUMENT, cause)
}
