//! The gRPC framing of CRI messages, and their common field types.

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use jiff::Timestamp;
use prost::Message;
use serde_json::Value;
use std::collections::BTreeMap;
use tonic::Status;
use trireme_http_codec::{Body, Response};

pub(super) type Map = BTreeMap<String, String>;

pub(super) fn decode<M: Message + Default>(body: &[u8]) -> Result<M, Status> {
    match body {
        [0, _, _, _, _, message @ ..] => {
            M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
        }
        _ => Err(Status::invalid_argument(
            "expected one uncompressed message",
        )),
    }
}

pub(super) fn reply(message: impl Message) -> Result<Response, Status> {
    Ok(stream(
        stream::iter([message.encode_to_vec()]).boxed_local(),
    ))
}

/// Returns a successful response with the encoded messages.
pub(super) fn stream(messages: LocalBoxStream<'static, Vec<u8>>) -> Response {
    let mut headers = HeaderMap::new();
    headers.insert("content-type", HeaderValue::from_static("application/grpc"));
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));

    let data = messages.map(|message| {
        let length = (message.len() as u32).to_be_bytes();
        Frame::data(Bytes::from([&[0], &length[..], &message].concat()))
    });
    let frames = data.chain(stream::iter([Frame::trailers(trailers)]));
    Response {
        status: StatusCode::OK,
        headers: (&headers).into(),
        body: Body::Boxed(Box::pin(StreamBody::new(frames.map(Ok)))),
    }
}

pub(super) fn nanoseconds(time: Timestamp) -> i64 {
    time.as_nanosecond() as i64
}

/// Returns the `info` of a response, which only a verbose request gets.
pub(super) fn info(is_verbose: bool, details: Value) -> Map {
    Map::from_iter(is_verbose.then(|| ("info".to_owned(), details.to_string())))
}

pub(super) fn has_labels(labels: &Map, selector: &Map) -> bool {
    selector
        .iter()
        .all(|(key, value)| labels.get(key) == Some(value))
}

pub(super) fn failed(error: impl std::fmt::Display) -> Status {
    Status::unknown(error.to_string())
}
