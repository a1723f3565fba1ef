//! Encodes the response of a list or deletecollection request. A small list is encoded at once. A large list is
//! streamed chunk by chunk, so its size does not affect the server's memory use.

pub(super) mod protobuf;
pub(super) mod text;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http::{HeaderValue, Request, Response, StatusCode, header};
use trireme_model::status::Status;
use trireme_rules::protobuf::MEDIA_TYPE;

use super::streaming::{FRAME_BYTES, Parts, Streaming};
use super::{Handler, transform};
use crate::filters::flowcontrol::Permit;
use crate::registry::verb::list::{Cursor, Listed, Listing};
use crate::request::respond::{self, Accepted, Body, BodyError, Encoding, StreamedList};
use crate::request::{clock, offload, pretty};
use text::{JsonEncoder, Rendering, YamlEncoder};

/// Encodes the chunks of a large list. The concatenated results form the encoded list.
pub(super) trait ChunkEncoder: Clone + Send + 'static {
    /// Encodes the next chunk. The first chunk has at least one object. Only the last chunk has the list's final
    /// metadata.
    fn encode(&mut self, chunk: &Listing, is_last: bool) -> Result<Vec<u8>, Status>;

    /// Encodes the next chunk in pieces of about one frame, which stay in the CPU cache.
    fn encode_frames(&mut self, chunk: Listing, is_last: bool) -> Result<Vec<Bytes>, Status> {
        let mut pieces = chunk.split(FRAME_BYTES).into_iter().peekable();
        let mut frames = Vec::new();
        while let Some(piece) = pieces.next() {
            frames.push(
                self.encode(&piece, is_last && pieces.peek().is_none())?
                    .into(),
            );
        }
        Ok(frames)
    }
}

/// Builds the REST response for a list. `include` is the `includeObject` parameter.
pub(super) async fn respond(
    handler: &Handler,
    request: &Request<Bytes>,
    accepted: Accepted,
    include: &str,
    listed: Listed,
    permit: Permit,
) -> Result<Response<Body>, Status> {
    let cursor = match listed {
        Listed::Large(cursor) => cursor,
        Listed::Complete(listing) => {
            let json = transform::list(accepted.shape, &listing, include, clock::now())?;
            if accepted.encoding != Encoding::Json || accepted.beta {
                offload::if_large(json.len()).await;
            }
            let json = transform::in_version(accepted, json);
            return Ok(respond::document(accepted.encoding, StatusCode::OK, json));
        }
    };
    let rendering = Rendering::new(accepted.shape, accepted.beta, include);
    let (content_type, parts) = match accepted.encoding {
        Encoding::Json => {
            let is_pretty = pretty::is_requested(request);
            let encoder = JsonEncoder::new(rendering, cursor.is_paginated(), is_pretty);
            ("application/json", encode(cursor, encoder))
        }
        Encoding::Yaml => {
            let encoder = YamlEncoder::new(rendering);
            ("application/yaml", encode(cursor, encoder))
        }
        Encoding::Protobuf => (MEDIA_TYPE, protobuf::kubernetes_list(cursor).await?),
    };

    let mut response = Response::new(Streaming::for_request(handler, request).list(parts, permit));
    let content_type = HeaderValue::from_static(content_type);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, content_type);
    response.extensions_mut().insert(StreamedList);
    Ok(response)
}

/// Returns a stream that reads and encodes one chunk each time the previous one has been consumed.
fn encode(cursor: Cursor, encoder: impl ChunkEncoder) -> Parts {
    let parts = stream::try_unfold((cursor, encoder), |(mut cursor, mut encoder)| async move {
        if cursor.is_done() {
            return Ok(None);
        }
        let chunk = cursor.next_chunk().await?;
        let frames = encoder.encode_frames(chunk, cursor.is_done())?;
        Ok::<_, BodyError>(Some((stream::iter(frames).map(Ok), (cursor, encoder))))
    });
    parts.try_flatten().boxed()
}
