//! API response compression (KEP-2338): gzip for large objects and lists.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http::{HeaderValue, Method, Request, Response, header};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};

use super::offload::{self, Offloader};
use super::pretty::Verbatim;
use super::respond::{Body, BodyError, StreamedList};

/// Only larger responses are compressed, as in kube-apiserver.
const THRESHOLD_BYTES: u64 = 128 << 10;
/// The maximum input of one compression step. It bounds how long a response occupies a thread.
const STEP_BYTES: usize = 64 << 10;

/// Returns true if the client accepts gzip. As in kube-apiserver, an entry with a quality value does not count.
pub(crate) fn is_accepted(request: &Request<Bytes>) -> bool {
    let encodings = request
        .headers()
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    *request.method() != Method::HEAD && encodings.split(',').any(|name| name.trim() == "gzip")
}

/// Compresses a large response at gzip level 1, step by step as the client reads it. Other responses are unchanged.
pub(crate) fn compress(mut response: Response<Body>, offloader: &Offloader) -> Response<Body> {
    if !is_large(&response) || has_fixed_encoding(&response) {
        return response;
    }
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    response.map(|source| gzip(source, offloader))
}

/// Returns true for a streamed list, and for a body of known size above the threshold. Watches and logs are neither.
fn is_large(response: &Response<Body>) -> bool {
    let size = response.body().size_hint().exact();
    size.is_some_and(|bytes| bytes > THRESHOLD_BYTES)
        || response.extensions().get::<StreamedList>().is_some()
}

/// Returns true if the response is proxied, or has a header that describes its exact bytes.
fn has_fixed_encoding(response: &Response<Body>) -> bool {
    let headers = response.headers();
    response.extensions().get::<Verbatim>().is_some()
        || headers.contains_key(header::CONTENT_ENCODING)
        || headers.contains_key(header::CONTENT_LENGTH)
        || headers.contains_key(header::ETAG)
}

fn gzip(source: Body, offloader: &Offloader) -> Body {
    let compressor = Compressor {
        source,
        pending: Bytes::new(),
        encoder: GzEncoder::new(Vec::new(), Compression::fast()),
        is_finished: false,
    };
    let parts = stream::try_unfold(compressor, |mut compressor| async move {
        let part = compressor.step().await?;
        Ok::<_, BodyError>(part.map(|bytes| (bytes, compressor)))
    });
    let frames = offloader
        .stream(parts.boxed())
        .try_filter(|bytes| std::future::ready(!bytes.is_empty()))
        .map_ok(Frame::data);
    StreamBody::new(frames).boxed_unsync()
}

struct Compressor {
    source: Body,
    /// The rest of the source's current frame.
    pending: Bytes,
    encoder: GzEncoder<Vec<u8>>,
    is_finished: bool,
}

impl Compressor {
    /// Compresses up to [`STEP_BYTES`] and returns the output, which may be empty. Returns `None` after the gzip trailer.
    async fn step(&mut self) -> Result<Option<Bytes>, BodyError> {
        if self.is_finished {
            return Ok(None);
        }
        if self.pending.is_empty() {
            match self.source.frame().await {
                Some(frame) => self.pending = frame?.into_data().unwrap_or_default(),
                None => self.is_finished = true,
            }
        }

        if self.is_finished {
            self.encoder.try_finish()?;
        } else {
            let length = self.pending.len().min(STEP_BYTES);
            offload::if_large(length).await;
            self.encoder.write_all(&self.pending.split_to(length))?;
        }
        Ok(Some(Bytes::from(std::mem::take(self.encoder.get_mut()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::respond;

    fn response_of(bytes: u64) -> Response<Body> {
        Response::new(respond::full(vec![b'x'; bytes as usize]))
    }

    fn is_compressed(response: Response<Body>) -> bool {
        let response = compress(response, &Offloader::default());
        response.headers().contains_key(header::CONTENT_ENCODING)
    }

    #[test]
    fn compression_starts_above_the_threshold() {
        assert!(!is_compressed(response_of(THRESHOLD_BYTES)));
        assert!(is_compressed(response_of(THRESHOLD_BYTES + 1)));
    }

    #[test]
    fn proxied_response_is_not_compressed() {
        let mut response = response_of(THRESHOLD_BYTES + 1);
        response.extensions_mut().insert(Verbatim);
        assert!(!is_compressed(response));
    }

    #[tokio::test]
    async fn output_is_streamed_until_the_source_fails() {
        let frames: [Result<Frame<Bytes>, BodyError>; 2] = [
            Ok(Frame::data(Bytes::from_static(b"{"))),
            Err("compacted".into()),
        ];
        let source = StreamBody::new(stream::iter(frames)).boxed_unsync();
        let mut body = gzip(source, &Offloader::default());
        assert!(body.frame().await.unwrap().is_ok());
        assert!(body.frame().await.unwrap().is_err());
    }
}
