//! Translates request bodies from gRPC-Web to gRPC, and response bodies back.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http_body::Frame;
use trireme_http_codec::h1::BodyError;
use trireme_http_codec::{Body, Timed};
use trireme_proxy_core::config::HttpFilter;
use trireme_proxy_core::grpc_web::{Encoding, TextDecoder, trailer_frame};
use trireme_proxy_core::head::RequestHead;

type NextFrame = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

/// Decodes the body if the `grpc_web` filter applies to a text request. Other bodies are returned unchanged.
pub(super) fn decode_request(filters: &[HttpFilter], head: &RequestHead, body: Body) -> Body {
    let has_filter = filters
        .iter()
        .any(|filter| matches!(filter, HttpFilter::GrpcWeb));
    if !has_filter || Encoding::of(head.headers.get(CONTENT_TYPE)) != Some(Encoding::Text) {
        return body;
    }
    // A boxed body cannot relay the upstream's `100 Continue`.
    body.send_continue();
    Body::Boxed(Box::pin(TextRequest {
        body,
        decoder: TextDecoder::default(),
    }))
}

pub(super) fn encode_response(encoding: Encoding, body: Body) -> Body {
    Body::Timed(Box::pin(WebResponse { body, encoding }))
}

struct TextRequest {
    body: Body,
    decoder: TextDecoder,
}

impl http_body::Body for TextRequest {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        while let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) {
            let text = frame?.into_data().unwrap_or_default();
            let data = self.decoder.decode(&text).ok_or(BodyError::Base64)?;
            if !data.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(data.into()))));
            }
        }
        Poll::Ready((!self.decoder.is_complete()).then_some(Err(BodyError::Base64)))
    }
}

struct WebResponse {
    body: Body,
    encoding: Encoding,
}

impl http_body::Body for WebResponse {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let encoding = self.encoding;
        Pin::new(&mut self.body)
            .poll_frame(context)
            .map_ok(|frame| {
                let data = match frame.trailers_ref() {
                    Some(trailers) => trailer_frame(trailers).into(),
                    None => frame.into_data().unwrap_or_default(),
                };
                Frame::data(match encoding {
                    Encoding::Binary => data,
                    Encoding::Text => STANDARD.encode(data).into(),
                })
            })
    }
}

impl Timed for WebResponse {
    fn poll_expired(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.body.poll_expired(context)
    }
}
