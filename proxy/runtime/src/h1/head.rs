//! Heads of requests and responses: parsed, limited, and their framing decided without ambiguity (RFC 9112 §6.3;
//! where it says MAY refuse, we refuse).

use std::mem::MaybeUninit;

use bytes::{Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, Version};
use thiserror::Error;
use trireme_proxy_core::headers::Headers;

use super::decode::Decoder;

/// Envoy's default (max_request_headers_kb).
pub const MAX_HEAD_BYTES: usize = 60 * 1024;
/// Envoy's default (max_headers_count).
pub const MAX_HEADERS: usize = 100;

/// What a request's head may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes.
    pub bytes: usize,
    /// Headers; never more than [`MAX_HEADERS`] are parsed.
    pub headers: usize,
    /// HTTP/1.0 is answered.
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

/// Why a head is refused.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum HeadError {
    /// Answered 431.
    #[error("the head is too large")]
    TooLarge,
    /// Answered 431.
    #[error("the head has too many headers")]
    TooMany,
    /// Answered 400.
    #[error("{0}")]
    Malformed(&'static str),
    /// Answered 501.
    #[error("the transfer coding is not chunked")]
    Coding,
    /// Answered 426, as Envoy does.
    #[error("HTTP/1.0 is not accepted")]
    Version,
}

impl HeadError {
    /// The status that answers it.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        match self {
            Self::TooLarge | Self::TooMany => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::Coding => StatusCode::NOT_IMPLEMENTED,
            Self::Version => StatusCode::UPGRADE_REQUIRED,
        }
    }
}

/// Finds the end of a head without looking at a byte twice, so that a trickle of bytes costs no more than a burst.
#[derive(Clone, Copy, Debug)]
pub struct HeadEnd {
    scanned: usize,
    max_bytes: usize,
}

impl HeadEnd {
    /// Of a head that may have so many bytes.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self {
            scanned: 0,
            max_bytes,
        }
    }

    /// Where the head ends that the buffer starts with.
    ///
    /// # Errors
    /// When it is larger than allowed.
    pub fn scan(&mut self, buffer: &[u8]) -> Result<Option<usize>, HeadError> {
        // Empty lines before a request line are skipped by the parser; they are no end.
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

/// Goes on, sixteen bytes at a time, as long as no line among them can be empty.
fn skip_lines(buffer: &[u8], mut at: usize) -> usize {
    while let Some(bytes) = buffer.get(at..).and_then(<[u8]>::first_chunk::<17>) {
        // Without branches, so that it becomes a few instructions on vectors.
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

/// A request's head.
#[derive(Debug)]
pub struct RequestHead {
    /// The method.
    pub method: Method,
    /// The target as sent: a path, `*`, or an absolute URI.
    pub uri: Uri,
    /// HTTP/1.0, to which no chunks may be sent.
    pub http_10: bool,
    /// The headers, framing ones included.
    pub headers: Headers,
    /// How the body is framed.
    pub body: Decoder,
    /// The client waits for 100 (Continue).
    pub expects_continue: bool,
    /// The client asks to close after the response.
    pub close: bool,
    /// The client asks for another protocol.
    pub upgrade: bool,
}

/// A response's head.
#[derive(Debug)]
pub struct ResponseHead {
    /// The status.
    pub status: StatusCode,
    /// The headers, framing ones included.
    pub headers: Headers,
    /// How the body is framed.
    pub body: Decoder,
    /// The connection cannot be used again.
    pub close: bool,
}

fn parser_error(error: httparse::Error) -> HeadError {
    match error {
        httparse::Error::TooManyHeaders => HeadError::TooMany,
        httparse::Error::HeaderName => HeadError::Malformed("a header's name is malformed"),
        httparse::Error::HeaderValue => HeadError::Malformed("a header's value is malformed"),
        httparse::Error::NewLine => HeadError::Malformed("a line end is malformed"),
        httparse::Error::Status => HeadError::Malformed("the status is malformed"),
        httparse::Error::Token => HeadError::Malformed("the request line is malformed"),
        httparse::Error::Version => HeadError::Malformed("the version is malformed"),
    }
}

fn headers_from(head: &Bytes, parsed: &[httparse::Header<'_>]) -> Result<Headers, HeadError> {
    let mut headers = Headers::with_capacity(parsed.len() + SPARE_HEADERS);
    for header in parsed {
        let name = HeaderName::from_bytes(header.name.as_bytes())
            .map_err(|_| HeadError::Malformed("a header's name is malformed"))?;
        // SAFETY: the parser lets the same octets pass as a value may have, which a test tries for each.
        let value =
            unsafe { HeaderValue::from_maybe_shared_unchecked(head.slice_ref(header.value)) };
        headers.append(name, value);
    }
    Ok(headers)
}

/// Room for the headers that a proxy adds, so that the list does not grow again.
const SPARE_HEADERS: usize = 8;

/// The members of a header that is a list.
fn tokens<'a>(headers: &'a Headers, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]> {
    let values = headers.get_all(name).map(HeaderValue::as_bytes);
    let parts = values.flat_map(|value| value.split(|byte| *byte == b','));
    parts.map(<[u8]>::trim_ascii)
}

/// Whether a list header has a token.
#[must_use]
pub fn has_token(headers: &Headers, name: &HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|part| part.eq_ignore_ascii_case(token.as_bytes()))
}

/// Headers that one Connection may name: more are refused, as Envoy does.
const MAX_CONNECTION_TOKENS: usize = 10;
/// What a proxy tells the next of the client: whoever could have it removed would be taken for another.
const PROTECTED_HEADERS: [&str; 3] = ["x-forwarded-for", "x-forwarded-host", "x-forwarded-proto"];

/// Whether Connection names nothing that a client may not take away from those behind.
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
            "both Content-Length and Transfer-Encoding",
        )),
        (Some(coding), None) => {
            if codings.next().is_some() || !coding.as_bytes().eq_ignore_ascii_case(b"chunked") {
                return Err(HeadError::Coding);
            }
            Ok(Framing::Chunked)
        }
        (None, Some(length)) => {
            if lengths.next().is_some() {
                return Err(HeadError::Malformed("more than one Content-Length"));
            }
            let digits = length.as_bytes();
            if digits.is_empty() || digits.len() > 19 || !digits.iter().all(u8::is_ascii_digit) {
                return Err(HeadError::Malformed("Content-Length is not a number"));
            }
            // 19 digits always fit.
            Ok(Framing::Length(digits.iter().fold(0, |length, digit| {
                length * 10 + u64::from(digit - b'0')
            })))
        }
        (None, None) => Ok(Framing::None),
    }
}

/// Parses a request's head that [`HeadEnd`] found to be whole and [`take`] took off the buffer.
///
/// # Errors
/// When it is to be refused; the connection is of no further use then.
pub fn request(head: &Bytes, limits: &Limits) -> Result<RequestHead, HeadError> {
    let mut storage = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut parsed = httparse::Request::new(&mut []);
    match parsed.parse_with_uninit_headers(head, &mut storage) {
        Ok(httparse::Status::Complete(length)) if length == head.len() => {}
        Ok(_) => {
            return Err(HeadError::Malformed(
                "the head does not end at its first empty line",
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
        .map_err(|_| HeadError::Malformed("the target is malformed"))?;
    let mut headers = headers_from(head, parsed.headers)?;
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
        return Err(HeadError::Malformed("more than one Host"));
    }
    let body = match framing(&headers)? {
        Framing::None => Decoder::length(0),
        Framing::Length(length) => Decoder::length(length),
        Framing::Chunked => Decoder::chunked(),
    };
    let expects_continue = take_expect_continue(&mut headers) && !body.is_done();
    let (close, upgrade) = if headers.contains_key(CONNECTION) {
        if !connection_header_is_valid(&headers) {
            return Err(HeadError::Malformed(
                "Connection lists too many headers or a protected header",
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

/// Takes the wish for 100 (Continue) out of the headers: it is fulfilled here, and the upstream asked nothing.
pub fn take_expect_continue(headers: &mut Headers) -> bool {
    let expects = headers
        .get(EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    if expects {
        headers.remove(EXPECT);
    }
    expects
}

/// A target in which clients such as Prometheus' left what a URI has in escaped form only, as browsers escape it.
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

/// Takes so many bytes off the buffer.
#[must_use]
pub fn take(buffer: &mut BytesMut, length: usize) -> Bytes {
    if length == buffer.len() {
        std::mem::take(buffer).freeze()
    } else {
        buffer.split_to(length).freeze()
    }
}

/// Parses a response's head likewise. `to` is the request's method.
///
/// # Errors
/// When it is not HTTP/1, or ambiguous.
pub fn response(head: &Bytes, request_method: &Method) -> Result<ResponseHead, HeadError> {
    let mut storage = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut parsed = httparse::Response::new(&mut []);
    let parser = httparse::ParserConfig::default();
    match parser.parse_response_with_uninit_headers(&mut parsed, head, &mut storage) {
        Ok(httparse::Status::Complete(length)) if length == head.len() => {}
        Ok(_) => {
            return Err(HeadError::Malformed(
                "the head does not end at its first empty line",
            ));
        }
        Err(error) => return Err(parser_error(error)),
    }
    let (Some(code), Some(minor)) = (parsed.code, parsed.version) else {
        return Err(HeadError::Malformed("the status line is incomplete"));
    };
    let status =
        StatusCode::from_u16(code).map_err(|_| HeadError::Malformed("the status is malformed"))?;
    let headers = headers_from(head, parsed.headers)?;
    let framing = framing(&headers)?;
    // Neither has a body (RFC 9110, 8.6): who says otherwise means to be read in two ways.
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
        Framing::Chunked => Decoder::chunked(),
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
