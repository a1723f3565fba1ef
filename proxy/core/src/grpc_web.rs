//! gRPC-Web: the headers and framing of Envoy's `grpc_web` filter.
//!
//! Browsers cannot read HTTP trailers, so gRPC-Web sends them as the last frame of the response body. Its text variant
//! also encodes the bodies with base64, in chunks that are padded separately.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue};

use crate::headers::Headers;

const TRAILER_FLAG: u8 = 0x80;
/// The length of the smallest base64 text that can be decoded on its own.
const QUANTUM_BYTES: usize = 4;

/// The encoding of a gRPC-Web body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// gRPC frames.
    Binary,
    /// gRPC frames in base64.
    Text,
}

impl Encoding {
    /// Returns the encoding that a `Content-Type` or `Accept` header names, if it names gRPC-Web.
    #[must_use]
    pub fn of(media_type: Option<&HeaderValue>) -> Option<Encoding> {
        match media_type?
            .as_bytes()
            .strip_prefix(b"application/grpc-web")?
        {
            b"" | b"+proto" => Some(Encoding::Binary),
            b"-text" | b"-text+proto" => Some(Encoding::Text),
            _ => None,
        }
    }

    pub(crate) fn content_type(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Encoding::Binary => "application/grpc-web+proto",
            Encoding::Text => "application/grpc-web-text+proto",
        })
    }
}

/// If the headers are those of a gRPC-Web request, rewrites them to gRPC and returns the encoding of the response.
pub(crate) fn translate_request(headers: &mut Headers) -> Option<Encoding> {
    Encoding::of(headers.get(CONTENT_TYPE))?;
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers.insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    Some(Encoding::of(headers.get(ACCEPT)).unwrap_or(Encoding::Binary))
}

/// Returns the body frame that carries a response's trailers.
#[must_use]
pub fn trailer_frame(trailers: &HeaderMap) -> Vec<u8> {
    let lines = trailers
        .iter()
        .flat_map(|(name, value)| [name.as_str().as_bytes(), b":", value.as_bytes(), b"\r\n"]);
    let text = lines.collect::<Vec<_>>().concat();
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
    [&[TRAILER_FLAG][..], &length.to_be_bytes(), &text].concat()
}

/// Decodes a text body as it arrives.
#[derive(Debug, Default)]
pub struct TextDecoder {
    pending: Vec<u8>,
}

impl TextDecoder {
    /// Decodes the next part of the body. Returns `None` if it is not valid base64.
    pub fn decode(&mut self, data: &[u8]) -> Option<Vec<u8>> {
        self.pending.extend_from_slice(data);
        let (quanta, rest) = self.pending.as_chunks::<QUANTUM_BYTES>();
        let mut decoded = Vec::new();
        for chunk in quanta.split_inclusive(|quantum| quantum.ends_with(b"=")) {
            STANDARD
                .decode_vec(chunk.as_flattened(), &mut decoded)
                .ok()?;
        }
        self.pending = rest.to_vec();
        Some(decoded)
    }

    /// Returns true if the body may end here.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.pending.is_empty()
    }
}
