//! HTTP bodies: reads those of requests, and builds responses around others.

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use serde_json::Value;
use trireme_http_codec::{Body, Response};
use trireme_state::etcd::{Code, Error};

use crate::Result;

/// The content type of all responses other than gRPC.
pub const JSON_CONTENT_TYPE: &str = "application/json";

/// Returns the next chunk of a request body, or `None` at the end of its data.
pub async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>> {
    match body.frame().await {
        Some(Ok(frame)) => Ok(frame.into_data().ok()),
        Some(Err(error)) => Err(Error::new(Code::UNAVAILABLE, error)),
        None => Ok(None),
    }
}

/// Returns a body that sends each frame as soon as the stream yields it.
pub fn streaming_body(frames: impl Stream<Item = Frame<Bytes>> + 'static) -> Body {
    Body::Boxed(Box::pin(StreamBody::new(frames.map(Ok))))
}

/// Returns a response whose only header is its content type.
pub fn http_response(status: StatusCode, content_type: &'static str, body: Body) -> Response {
    let header = (CONTENT_TYPE, HeaderValue::from_static(content_type));
    Response {
        status,
        headers: [header].into_iter().collect(),
        body,
    }
}

/// Returns a response whose body is a JSON document.
pub fn json_response(status: StatusCode, document: &Value) -> Response {
    http_response(status, JSON_CONTENT_TYPE, Body::text(document.to_string()))
}
