//! HTTP/1.1 head parsing, size limits and framing (RFC 9112 §6.3). Ambiguous framing is rejected wherever the RFC
//! permits rejection.

use std::mem::MaybeUninit;

use bytes::{Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, Version};
use thiserror::Error;
use trireme_http_types::headers::Headers;

use super::decode::Decoder;

/// Maximum size of an HTTP/1.1 response head. This is Envoy's default for `max_response_headers_kb`.
pub const MAX_RESPONSE_HEAD_BYTES: usize = 80 * 1024;
/// Maximum size of any other head. This is Envoy's default for `max_request_headers_kb`.
pub const MAX_HEAD_BYTES: usize = 60 * 1024;
/// Maximum number of headers. This is Envoy's default for `max_headers_count`.
pub const MAX_HEADERS: usize = 100;

/// Limits for a request head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of the head in bytes.
    pub bytes: usize,
    /// Maximum number of headers.
    pub headers: usize,
    /// True if HTTP/1.0 requests are accepted.
    pub accept_http_10: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            bytes: MAX_HEAD_BYTES,
            headers: MAX_HEADERS,
            accept_http_10: true,
        }
    }
}

/// The reason that a head is rejected.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum HeadError {
    /// The head exceeds the size limit (status 431).
    #[error("the header section is too large")]
    TooLarge,
    /// The head exceeds the header count limit (status 431).
    #[error("the message has too many headers")]
    TooMany,
    /// The head is malformed (status 400).
    #[error("{0}")]
    Malformed(&'static str),
    /// The transfer coding is unsupported (status 501).
    #[error("the transfer coding is not chunked")]
    Coding,
    /// HTTP/1.0 is disabled (status 426, as in Envoy).
    #[error("HTTP/1.0 is not accepted")]
    Version,
}

impl HeadError {
    /// Returns the response status for this error.
    #[must_use]
    #[inline]
    pub fn status(&self) -> StatusCode {
        match self {
            Self::TooLarge | Self::TooMany => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::Coding => StatusCode::NOT_IMPLEMENTED,
            Self::Version => StatusCode::UPGRADE_REQUIRED,
        }
    }
}

/// Finds the empty line that ends an HTTP/1.1 head while the head is still arriving. Bytes are never rescanned, so a
/// head that arrives in many small pieces costs no more than a head that arrives at once.
#[derive(Clone, Copy, Debug)]
pub struct HeadEnd {
    scanned: usize,
    max_bytes: usize,
}

impl HeadEnd {
    /// Creates a scanner for a head of at most `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self {
            scanned: 0,
            max_bytes,
        }
    }

    /// Returns the length of the head at the start of `buffer`, or `None` if the head is incomplete.
    ///
    /// # Errors
    /// Fails if the head exceeds the size limit.
    pub fn scan(&mut self, buffer: &[u8]) -> Result<Option<usize>, HeadError> {
        // The parser skips empty lines before the request line, so they do not end the head.
        let start = buffer
            .iter()
            .take_while(|byte| matches!(byte, b'\r' | b'\n'))
            .count();
        let mut at = skip_lines(buffer, self.scanned.max(start));
        while at < buffer.len() {
            let Some(next) = memchr::memchr(b'\n', &buffer[at..]) else {
                break;
            };
            let line = at + next;
            match buffer.get(line + 1) {
                Some(b'\n') => return self.check_size(line + 2).map(Some),
                Some(b'\r') => match buffer.get(line + 2) {
                    Some(b'\n') => return self.check_size(line + 3).map(Some),
                    Some(_) => {}
                    None => {
                        self.scanned = line;
                        return self.check_size(buffer.len()).map(|_| None);
                    }
                },
                Some(_) => {}
                None => {
                    self.scanned = line;
                    return self.check_size(buffer.len()).map(|_| None);
                }
            }
            at = line + 1;
        }
        self.scanned = buffer.len();
        self.check_size(buffer.len()).map(|_| None)
    }

    fn check_size(&self, length: usize) -> Result<usize, HeadError> {
        if length > self.max_bytes {
            Err(HeadError::TooLarge)
        } else {
            Ok(length)
        }
    }
}

/// Speeds up the search for the empty line that ends an HTTP head. Starting at `at`, skips 16-byte blocks that cannot
/// contain an empty line, and returns the offset at which to continue.
fn skip_lines(buffer: &[u8], mut at: usize) -> usize {
    while let Some(bytes) = buffer.get(at..).and_then(<[u8]>::first_chunk::<17>) {
        // The loop is branchless so that it compiles to a few SIMD instructions.
        let mut any = false;
        for index in 0..16 {
            let next = bytes[index + 1];
            any |= (bytes[index] == b'\n') & ((next == b'\n') | (next == b'\r'));
        }
        if any {
            break;
        }
        at += 16;
    }
    at
}

/// A parsed request head.
#[derive(Debug)]
pub struct RequestHead {
    /// Request method.
    pub method: Method,
    /// The request target as sent: a path, `*`, or an absolute URI.
    pub uri: Uri,
    /// True for HTTP/1.0 clients, which must not be sent chunked responses.
    pub http_10: bool,
    /// All headers, including the framing headers.
    pub headers: Headers,
    /// Decoder for the request body, set up for the framing (`Content-Length` or chunked) that the headers declare.
    pub body: Decoder,
    /// True if the client waits for 100 (Continue).
    pub expects_continue: bool,
    /// True if the connection must close after the response.
    pub close: bool,
    /// True if the client requests a protocol upgrade.
    pub upgrade: bool,
}

/// A parsed response head.
#[derive(Debug)]
pub struct ResponseHead {
    /// Response status.
    pub status: StatusCode,
    /// All headers, including the framing headers.
    pub headers: Headers,
    /// Decoder for the response body, set up for the way the body is delimited: by `Content-Length`, by chunked
    /// encoding or by connection close.
    pub body: Decoder,
    /// True if the connection cannot be reused.
    pub close: bool,
}

fn parser_error(error: httparse::Error) -> HeadError {
    match error {
        httparse::Error::TooManyHeaders => HeadError::TooMany,
        httparse::Error::HeaderName => HeadError::Malformed("a header name is malformed"),
        httparse::Error::HeaderValue => HeadError::Malformed("a header value is malformed"),
        httparse::Error::NewLine => HeadError::Malformed("a line ending is malformed"),
        httparse::Error::Status => HeadError::Malformed("the status code is malformed"),
        httparse::Error::Token => HeadError::Malformed("the request line is malformed"),
        httparse::Error::Version => HeadError::Malformed("the HTTP version is malformed"),
    }
}

fn headers_from(head: &Bytes, parsed: &[httparse::Header<'_>]) -> Result<Headers, HeadError> {
    let mut headers = Headers::with_capacity(parsed.len() + SPARE_HEADERS);
    for header in parsed {
        let name = HeaderName::from_bytes(header.name.as_bytes())
            .map_err(|_| HeadError::Malformed("a header name is malformed"))?;
        // SAFETY: `httparse` accepts exactly the bytes that are valid in a `HeaderValue`. A test checks this for every
        // byte.
        let value =
            unsafe { HeaderValue::from_maybe_shared_unchecked(head.slice_ref(header.value)) };
        headers.append(name, value);
    }
    Ok(headers)
}

/// Extra capacity for headers that the proxy adds, which avoids a reallocation.
const SPARE_HEADERS: usize = 8;

/// Returns the elements of a comma-separated list header.
fn tokens<'a>(headers: &'a Headers, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]> {
    let values = headers.get_all(name).map(HeaderValue::as_bytes);
    let parts = values.flat_map(|value| value.split(|byte| *byte == b','));
    parts.map(<[u8]>::trim_ascii)
}

/// Returns true if a list header contains `token`, ignoring case.
#[must_use]
pub fn has_token(headers: &Headers, name: &HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|part| part.eq_ignore_ascii_case(token.as_bytes()))
}

/// Limit on the number of header names in a request's `Connection` header. As in Envoy, a request that lists this many
/// names or more is rejected.
const MAX_CONNECTION_TOKENS: usize = 10;
/// Header names that a client may not list in its `Connection` header. A proxy strips every header that `Connection`
/// lists. The headers in this array identify the client to the next hop, so stripping them could let the client be
/// mistaken for a different one.
const PROTECTED_HEADERS: [&str; 3] = ["x-forwarded-for", "x-forwarded-host", "x-forwarded-proto"];

/// Returns true if a request's `Connection` header is acceptable. That header lists other headers for the proxy to
/// remove. It may not list a pseudo-header or one of `PROTECTED_HEADERS`, and it must list fewer than
/// `MAX_CONNECTION_TOKENS` names.
fn connection_header_is_valid(headers: &Headers) -> bool {
    for (index, name) in tokens(headers, &CONNECTION).enumerate() {
        let forwarded = PROTECTED_HEADERS
            .iter()
            .any(|protected| name.eq_ignore_ascii_case(protected.as_bytes()));
        if index + 1 >= MAX_CONNECTION_TOKENS || forwarded || name.starts_with(b":") {
            return false;
        }
    }
    true
}

enum Framing {
    None,
    Length(u64),
    Chunked,
}

fn framing(headers: &Headers) -> Result<Framing, HeadError> {
    let mut codings = headers.get_all(TRANSFER_ENCODING);
    let mut lengths = headers.get_all(CONTENT_LENGTH);
    match (codings.next(), lengths.next()) {
        (Some(_), Some(_)) => Err(HeadError::Malformed(
            "both Content-Length and Transfer-Encoding are set",
        )),
        (Some(coding), None) => {
            if codings.next().is_some() || !coding.as_bytes().eq_ignore_ascii_case(b"chunked") {
                return Err(HeadError::Coding);
            }
            Ok(Framing::Chunked)
        }
        (None, Some(length)) => {
            if lengths.next().is_some() {
                return Err(HeadError::Malformed(
                    "more than one Content-Length header is set",
                ));
            }
            let digits = length.as_bytes();
            if digits.is_empty() || digits.len() > 19 || !digits.iter().all(u8::is_ascii_digit) {
                return Err(HeadError::Malformed("Content-Length is not a number"));
            }
            // 19 digits always fit in a `u64`.
            Ok(Framing::Length(digits.iter().fold(0, |length, digit| {
                length * 10 + u64::from(digit - b'0')
            })))
        }
        (None, None) => Ok(Framing::None),
    }
}

/// Parses a complete request head, as delimited by [`HeadEnd`] and removed from the buffer by [`take`].
///
/// # Errors
/// Fails if the request must be rejected. The connection must then be closed.
pub fn request(head: &Bytes, limits: &Limits) -> Result<RequestHead, HeadError> {
    let mut storage = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut large;
    let storage = if limits.headers > MAX_HEADERS {
        large = Box::new_uninit_slice(limits.headers.min(head.len()));
        &mut large[..]
    } else {
        &mut storage[..]
    };

    let mut parsed = httparse::Request::new(&mut []);
    match parsed.parse_with_uninit_headers(head, storage) {
        Ok(httparse::Status::Complete(length)) if length == head.len() => {}
        Ok(_) => {
            return Err(HeadError::Malformed(
                "the header section does not end at the first empty line",
            ));
        }
        Err(error) => return Err(parser_error(error)),
    }

    let (Some(method), Some(target), Some(version)) = (parsed.method, parsed.path, parsed.version)
    else {
        return Err(HeadError::Malformed("the request line is incomplete"));
    };
    let method = Method::from_bytes(method.as_bytes())
        .map_err(|_| HeadError::Malformed("the method is malformed"))?;
    let uri = Uri::from_maybe_shared(head.slice_ref(target.as_bytes()))
        .or_else(|_| Uri::from_maybe_shared(escape_target(target.as_bytes())))
        .map_err(|_| HeadError::Malformed("the request target is malformed"))?;
    let headers = headers_from(head, parsed.headers)?;
    if headers.len() > limits.headers {
        return Err(HeadError::TooMany);
    }

    let http_10 = version == 0;
    if http_10 && !limits.accept_http_10 {
        return Err(HeadError::Version);
    }
    if http_10 && headers.contains_key(TRANSFER_ENCODING) {
        return Err(HeadError::Malformed(
            "Transfer-Encoding is not allowed in HTTP/1.0",
        ));
    }

    let hosts = headers.get_all(HOST).count();
    if hosts == 0 && !http_10 {
        return Err(HeadError::Malformed("missing Host header"));
    }
    if hosts > 1 {
        return Err(HeadError::Malformed("more than one Host header is set"));
    }

    let body = match framing(&headers)? {
        Framing::None => Decoder::length(0),
        Framing::Length(length) => Decoder::length(length),
        Framing::Chunked => Decoder::chunked(),
    };
    let expects_continue = !body.is_done() && expects_continue(&headers);
    let (close, upgrade) = if headers.contains_key(CONNECTION) {
        if !connection_header_is_valid(&headers) {
            return Err(HeadError::Malformed(
                "the Connection header lists too many headers or a header that must not be removed",
            ));
        }
        (
            has_token(&headers, &CONNECTION, "close"),
            headers.contains_key(UPGRADE) && has_token(&headers, &CONNECTION, "upgrade"),
        )
    } else {
        (false, false)
    };

    let close = close || (http_10 && !has_token(&headers, &CONNECTION, "keep-alive"));
    Ok(RequestHead {
        method,
        uri,
        http_10,
        headers,
        body,
        expects_continue,
        close,
        upgrade,
    })
}

#[inline]
pub fn expects_continue(headers: &Headers) -> bool {
    headers
        .get(EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Percent-encodes the characters that are invalid in a URI but that some clients, such as Prometheus, leave unescaped.
/// Browsers percent-encode these characters in the same way.
#[must_use]
pub fn escape_target(target: &[u8]) -> Bytes {
    let mut escaped = BytesMut::with_capacity(target.len() + 16);
    for byte in target {
        match byte {
            b'"' => escaped.extend_from_slice(b"%22"),
            b'<' => escaped.extend_from_slice(b"%3C"),
            b'>' => escaped.extend_from_slice(b"%3E"),
            b'`' => escaped.extend_from_slice(b"%60"),
            byte => escaped.extend_from_slice(&[*byte]),
        }
    }
    escaped.freeze()
}

/// Removes the first `length` bytes from `buffer` and returns them.
#[must_use]
#[inline]
pub fn take(buffer: &mut BytesMut, length: usize) -> Bytes {
    if length == buffer.len() {
        std::mem::take(buffer).freeze()
    } else {
        buffer.split_to(length).freeze()
    }
}

/// Parses a complete response head. `request_method` is the method of the corresponding request.
///
/// # Errors
/// Fails if the head is not valid HTTP/1 or its framing is ambiguous.
pub fn response(head: &Bytes, request_method: &Method) -> Result<ResponseHead, HeadError> {
    unfolded_response(head, request_method)
        .or_else(|error| unfolded_response(&unfold(head).ok_or(error)?, request_method))
}

/// Joins folded header lines, as RFC 9112 §5.2 requires of a proxy that forwards them. Returns `None` if there are none.
fn unfold(head: &[u8]) -> Option<Bytes> {
    let mut unfolded = Vec::with_capacity(head.len());
    let mut is_folded = false;
    for (index, line) in head.split_inclusive(|byte| *byte == b'\n').enumerate() {
        // The first header cannot continue the status line.
        if index > 1 && matches!(line, [b' ' | b'\t', ..]) {
            is_folded = true;
            unfolded.truncate(unfolded.trim_ascii_end().len());
        }
        unfolded.extend_from_slice(line);
    }
    is_folded.then(|| unfolded.into())
}

fn unfolded_response(head: &Bytes, request_method: &Method) -> Result<ResponseHead, HeadError> {
    let mut storage = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut parsed = httparse::Response::new(&mut []);
    let parser = httparse::ParserConfig::default();
    match parser.parse_response_with_uninit_headers(&mut parsed, head, &mut storage) {
        Ok(httparse::Status::Complete(length)) if length == head.len() => {}
        Ok(_) => {
            return Err(HeadError::Malformed(
                "the header section does not end at the first empty line",
            ));
        }
        Err(error) => return Err(parser_error(error)),
    }

    let (Some(code), Some(minor)) = (parsed.code, parsed.version) else {
        return Err(HeadError::Malformed("the status line is incomplete"));
    };
    let status = StatusCode::from_u16(code)
        .map_err(|_| HeadError::Malformed("the status code is malformed"))?;
    let headers = headers_from(head, parsed.headers)?;
    let framing = framing(&headers)?;

    // 1xx and 204 responses have no body (RFC 9110 §8.6). If such a response declares a body, its framing is ambiguous.
    if (status.is_informational() || status == StatusCode::NO_CONTENT)
        && matches!(framing, Framing::Chunked | Framing::Length(1..))
    {
        return Err(HeadError::Malformed(
            "a 1xx or 204 response declares a body",
        ));
    }

    let empty = *request_method == Method::HEAD
        || status.is_informational()
        || status == StatusCode::NO_CONTENT
        || status == StatusCode::NOT_MODIFIED;
    let body = match framing {
        _ if empty => Decoder::length(0),
        Framing::Length(length) => Decoder::length(length),
        Framing::Chunked => Decoder::chunked_response(),
        Framing::None => Decoder::until_close(),
    };
    let version = if minor == 0 {
        Version::HTTP_10
    } else {
        Version::HTTP_11
    };

    let close = body.ends_with_connection()
        || match headers.contains_key(CONNECTION) {
            true if version == Version::HTTP_10 => !has_token(&headers, &CONNECTION, "keep-alive"),
            true => has_token(&headers, &CONNECTION, "close"),
            false => version == Version::HTTP_10,
        };
    Ok(ResponseHead {
        status,
        headers,
        body,
        close,
    })
}
