//! HTTP/1.1 encoder for heads and bodies.

use std::io::Write as _;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use trireme_http_types::head::RequestHead;
use trireme_http_types::headers::Headers;

use super::decode::BodyError;
use crate::interim::InterimResponse;

/// Initial output buffer capacity. Most heads fit, so the buffer is allocated only once.
const INITIAL_HEAD_CAPACITY: usize = 1024;

/// Framing of an outgoing body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// The message has no body, or must not have one.
    None,
    /// `Content-Length` framing, with the number of bytes remaining.
    Length(u64),
    /// Chunked transfer coding.
    Chunked,
    /// The body is delimited by connection close (HTTP/1.0).
    UntilClose,
}

fn reserve_head(output: &mut Vec<u8>) {
    if output.capacity() == 0 {
        *output = Vec::with_capacity(INITIAL_HEAD_CAPACITY);
    }
}

fn put_headers(output: &mut Vec<u8>, headers: &Headers) {
    for (name, value) in headers {
        put_header(output, name, value);
    }
}

fn put_header(output: &mut Vec<u8>, name: &HeaderName, value: &HeaderValue) {
    output.extend_from_slice(name.as_str().as_bytes());
    output.extend_from_slice(b": ");
    output.extend_from_slice(value.as_bytes());
    output.extend_from_slice(b"\r\n");
}

fn put_number(output: &mut Vec<u8>, number: u64) {
    let mut digits = [0_u8; 20];
    let mut at = digits.len();
    let mut rest = number;
    loop {
        at -= 1;
        digits[at] = b'0' + u8::try_from(rest % 10).unwrap_or(0);
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    output.extend_from_slice(&digits[at..]);
}

fn content_length(headers: &Headers) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

fn put_status_line(output: &mut Vec<u8>, status: StatusCode) {
    reserve_head(output);
    output.extend_from_slice(b"HTTP/1.1 ");
    put_number(output, u64::from(status.as_u16()));
    output.push(b' ');
    output.extend_from_slice(status.canonical_reason().unwrap_or("Unknown").as_bytes());
    output.extend_from_slice(b"\r\n");
}

/// Writes an interim response, without the headers that describe a connection or a body.
pub(super) fn interim_head(output: &mut Vec<u8>, response: &InterimResponse) {
    put_status_line(output, response.status);
    for (name, value) in &response.headers {
        if ![CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING].contains(name) {
            put_header(output, name, value);
        }
    }
    output.extend_from_slice(b"\r\n");
}

/// Writes an HTTP/1.1 response head to `output`, and returns how the body must be delimited: by length, chunked, or by
/// closing the connection. `body_length` is the length of the body, if known. This function chooses the framing itself.
/// Any framing headers in `headers` are used only to learn the body's length.
pub(super) fn response_head(
    output: &mut Vec<u8>,
    status: StatusCode,
    headers: &mut Headers,
    request_method: &Method,
    body_length: Option<u64>,
    close: bool,
    http_10: bool,
) -> Framing {
    put_status_line(output, status);
    headers.remove(TRANSFER_ENCODING);

    let bodiless = *request_method == Method::HEAD
        || status.is_informational()
        || status == StatusCode::NO_CONTENT
        || status == StatusCode::NOT_MODIFIED;
    let framing = if bodiless {
        if status.is_informational() || status == StatusCode::NO_CONTENT {
            headers.remove(CONTENT_LENGTH);
        }
        Framing::None
    } else if let Some(length) = content_length(headers) {
        Framing::Length(length)
    } else if let Some(length) = body_length {
        output.extend_from_slice(b"content-length: ");
        put_number(output, length);
        output.extend_from_slice(b"\r\n");
        Framing::Length(length)
    } else if http_10 {
        Framing::UntilClose
    } else {
        output.extend_from_slice(b"transfer-encoding: chunked\r\n");
        Framing::Chunked
    };
    put_headers(output, headers);
    if close || framing == Framing::UntilClose {
        output.extend_from_slice(b"connection: close\r\n");
    } else if http_10 {
        output.extend_from_slice(b"connection: keep-alive\r\n");
    }
    output.extend_from_slice(b"\r\n");
    framing
}

/// Writes a request head whose target is in origin form (path and query), and returns the body's framing.
pub(super) fn request_head(
    output: &mut Vec<u8>,
    head: &RequestHead,
    extra: Option<(&HeaderName, &HeaderValue)>,
    body_length: Option<u64>,
    has_body: bool,
) -> Framing {
    reserve_head(output);
    output.extend_from_slice(head.method.as_str().as_bytes());
    output.push(b' ');
    output.extend_from_slice(head.path.as_str().as_bytes());
    output.extend_from_slice(b" HTTP/1.1\r\nhost: ");
    output.extend_from_slice(head.authority.as_bytes());
    output.extend_from_slice(b"\r\n");

    let framing = if let Some(length) = content_length(&head.headers) {
        Framing::Length(length)
    } else if !has_body {
        // The methods listed here normally have no body. For any other method, send `content-length: 0` to state that
        // there is no body.
        let bodiless = matches!(
            head.method,
            Method::GET | Method::HEAD | Method::DELETE | Method::TRACE | Method::CONNECT
        );
        if !bodiless {
            output.extend_from_slice(b"content-length: 0\r\n");
        }
        Framing::None
    } else if let Some(length) = body_length {
        output.extend_from_slice(b"content-length: ");
        put_number(output, length);
        output.extend_from_slice(b"\r\n");
        Framing::Length(length)
    } else {
        output.extend_from_slice(b"transfer-encoding: chunked\r\n");
        Framing::Chunked
    };
    for (name, value) in &head.headers {
        if name != TRANSFER_ENCODING {
            put_header(output, name, value);
        }
    }

    if let Some((name, value)) = extra {
        put_header(output, name, value);
    }
    output.extend_from_slice(b"\r\n");
    framing
}

/// Writes a chunk of the body.
///
/// # Errors
/// Fails if the body exceeds its declared length.
pub(super) fn body_chunk(
    output: &mut Vec<u8>,
    framing: &mut Framing,
    data: &Bytes,
) -> Result<(), BodyError> {
    match framing {
        Framing::None => Ok(()),
        Framing::Length(left) => {
            *left = left
                .checked_sub(data.len() as u64)
                .ok_or(BodyError::Length)?;
            output.extend_from_slice(data);
            Ok(())
        }
        Framing::UntilClose => {
            output.extend_from_slice(data);
            Ok(())
        }
        Framing::Chunked => {
            // Skip empty data, because an empty chunk would terminate the body.
            if !data.is_empty() {
                let _ = write!(output, "{:x}\r\n", data.len());
                output.extend_from_slice(data);
                output.extend_from_slice(b"\r\n");
            }
            Ok(())
        }
    }
}

/// Writes the end of the body.
///
/// # Errors
/// Fails if the body is shorter than its declared length.
#[inline]
pub(super) fn end(output: &mut Vec<u8>, framing: Framing) -> Result<(), BodyError> {
    match framing {
        Framing::None | Framing::UntilClose | Framing::Length(0) => Ok(()),
        Framing::Length(_) => Err(BodyError::Length),
        Framing::Chunked => {
            output.extend_from_slice(b"0\r\n\r\n");
            Ok(())
        }
    }
}
