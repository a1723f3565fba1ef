//! Strict decoder for chunked transfer coding (RFC 9112 §7.1). Sizes must be hexadecimal and lines must end with CRLF.

use bytes::{Buf, Bytes, BytesMut};

use super::decode::{BodyError, Step};

/// Maximum length of a chunk size line, including chunk extensions. Extensions are not needed in practice, and
/// attackers have used them to flood servers with data (CVE-2023-39326).
const MAX_SIZE_LINE_BYTES: usize = 256;
/// Maximum total size of the trailers, equal to the limit for a head.
const MAX_TRAILER_BYTES: usize = 60 * 1024;

/// State of the chunked decoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chunked {
    /// Expecting a chunk size line.
    Size,
    /// Inside a chunk, with the number of bytes remaining.
    Data(u64),
    /// Expecting the CRLF that follows chunk data.
    DataEnd,
    /// Reading trailers, with the number of trailer bytes seen so far.
    Trailers(usize),
}

/// Whether whitespace may follow a chunk size. Some servers send it. In a request it could be an attempt at smuggling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Padding {
    Allowed,
    Rejected,
}

fn line_end(buffer: &[u8]) -> Option<usize> {
    buffer.iter().position(|byte| *byte == b'\n')
}

fn size_of(line: &[u8], padding: Padding) -> Result<u64, BodyError> {
    let digits = line
        .iter()
        .take_while(|byte| byte.is_ascii_hexdigit())
        .count();

    // 15 hex digits are enough for any real size and cannot overflow.
    if digits == 0 || digits > 15 {
        return Err(BodyError::Chunk(
            "the chunk size is not a hexadecimal number",
        ));
    }

    let is_padding = |byte: &&u8| padding == Padding::Allowed && matches!(byte, b' ' | b'\t');
    match line[digits..].iter().find(|byte| !is_padding(byte)) {
        None | Some(b';') => {}
        Some(_) => {
            return Err(BodyError::Chunk(
                "the chunk size is followed by something other than an extension",
            ));
        }
    }

    if line[digits..]
        .iter()
        .any(|byte| *byte < 0x20 && *byte != b'\t' || *byte == 0x7f)
    {
        return Err(BodyError::Chunk(
            "a chunk extension has a control character",
        ));
    }

    let mut size = 0_u64;
    for digit in &line[..digits] {
        let value = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => digit - b'A' + 10,
        };
        size = size * 16 + u64::from(value);
    }
    Ok(size)
}

/// Decodes the next part of the body from `buffer`. Returns the new decoder state and the decoded part.
pub(super) fn step(
    state: Chunked,
    padding: Padding,
    buffer: &mut BytesMut,
) -> Result<(Chunked, Step), BodyError> {
    let mut state = state;
    loop {
        match state {
            Chunked::Size => {
                let Some(end) = line_end(&buffer[..buffer.len().min(MAX_SIZE_LINE_BYTES)]) else {
                    if buffer.len() >= MAX_SIZE_LINE_BYTES {
                        return Err(BodyError::Chunk("the chunk size line is too long"));
                    }
                    return Ok((state, Step::More));
                };
                if end == 0 || buffer[end - 1] != b'\r' {
                    return Err(BodyError::Chunk(
                        "the chunk size line does not end with CRLF",
                    ));
                }
                let size = size_of(&buffer[..end - 1], padding)?;
                buffer.advance(end + 1);
                state = if size == 0 {
                    Chunked::Trailers(0)
                } else {
                    Chunked::Data(size)
                };
            }
            Chunked::Data(left) => {
                if buffer.is_empty() {
                    return Ok((state, Step::More));
                }
                let take = usize::try_from(left)
                    .unwrap_or(usize::MAX)
                    .min(buffer.len());
                let data: Bytes = buffer.split_to(take).freeze();
                let left = left - take as u64;
                let next = if left == 0 {
                    Chunked::DataEnd
                } else {
                    Chunked::Data(left)
                };
                return Ok((next, Step::Data(data)));
            }
            Chunked::DataEnd => {
                if buffer.len() < 2 {
                    if buffer.first().is_some_and(|byte| *byte != b'\r') {
                        return Err(BodyError::Chunk("a chunk is longer than its declared size"));
                    }
                    return Ok((state, Step::More));
                }
                if &buffer[..2] != b"\r\n" {
                    return Err(BodyError::Chunk("a chunk is longer than its declared size"));
                }
                buffer.advance(2);
                state = Chunked::Size;
            }
            Chunked::Trailers(seen) => {
                let Some(end) = line_end(buffer) else {
                    if seen + buffer.len() > MAX_TRAILER_BYTES {
                        return Err(BodyError::Chunk("the trailers are too long"));
                    }
                    return Ok((state, Step::More));
                };
                if end == 0 || buffer[end - 1] != b'\r' {
                    return Err(BodyError::Chunk("a trailer does not end with CRLF"));
                }
                let last = end == 1;
                if !last {
                    let line = &buffer[..end - 1];
                    let name = line.iter().position(|byte| *byte == b':');
                    if name.is_none_or(|name| {
                        name == 0 || http::HeaderName::from_bytes(&line[..name]).is_err()
                    }) {
                        return Err(BodyError::Chunk("a trailer is malformed"));
                    }
                }
                buffer.advance(end + 1);
                if last {
                    return Ok((Chunked::Size, Step::End));
                }
                let seen = seen + end + 1;
                if seen > MAX_TRAILER_BYTES {
                    return Err(BodyError::Chunk("the trailers are too long"));
                }
                state = Chunked::Trailers(seen);
            }
        }
    }
}
