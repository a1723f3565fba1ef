//! Fuzz properties for the proxy's HTTP/1.1 parser.

use bytes::{Bytes, BytesMut};
use trireme_http_codec::h1::head::{HeadEnd, Limits, MAX_HEAD_BYTES, request, response};
use trireme_http_codec::h1::{Decoder, Step};

fn decode(parts: &[&[u8]]) -> Option<(Vec<u8>, bool)> {
    let mut decoder = Decoder::chunked();
    let mut buffer = BytesMut::new();
    let mut data = Vec::new();
    for part in parts {
        buffer.extend_from_slice(part);
        loop {
            match decoder.step(&mut buffer).ok()? {
                Step::Data(more) => data.extend_from_slice(&more),
                Step::More => break,
                Step::End => return Some((data, true)),
            }
        }
    }
    Some((data, false))
}

/// A chunked body must decode to the same result regardless of where the input is split into two reads. The first two
/// bytes of the input give the split point.
pub fn chunks(bytes: &[u8]) {
    let Some((cut, bytes)) = bytes.split_first_chunk::<2>() else {
        return;
    };
    let cut = usize::from(u16::from_be_bytes(*cut)).min(bytes.len());
    let whole = decode(&[bytes]);
    let halves = decode(&[&bytes[..cut], &bytes[cut..]]);
    if let (Some(whole), Some(halves)) = (whole, halves) {
        assert_eq!(whole, halves);
    }
}

/// Fuzzes the HTTP/1.1 request parser. A request that the parser accepts must have unambiguous body framing and exactly
/// one host. The parser must also find the end of the headers at the same offset, no matter how the input is split into
/// reads.
pub fn request_head(bytes: &[u8]) {
    let mut end = HeadEnd::new(MAX_HEAD_BYTES);
    let Ok(Some(length)) = end.scan(bytes) else {
        return;
    };
    assert!(length <= bytes.len());
    let mut slowly = HeadEnd::new(MAX_HEAD_BYTES);
    let first = (0..=bytes.len()).find_map(|so_far| match slowly.scan(&bytes[..so_far]) {
        Ok(found) => found.map(Ok),
        Err(error) => Some(Err(error)),
    });
    assert!(matches!(first, Some(Ok(found)) if found == length));
    if let Ok(head) = request(
        &Bytes::copy_from_slice(&bytes[..length]),
        &Limits::default(),
    ) {
        let lengths = head.headers.get_all("content-length").count();
        let codings = head.headers.get_all("transfer-encoding").count();
        assert!(lengths + codings <= 1);
        assert!(head.http_10 || head.headers.get_all("host").count() == 1);
    }
}

/// Fuzzes the HTTP/1.1 response parser, which must not panic on any status line and headers from an upstream.
pub fn response_head(bytes: &[u8]) {
    for method in [http::Method::GET, http::Method::HEAD, http::Method::CONNECT] {
        let _ = response(&Bytes::copy_from_slice(bytes), &method);
    }
}
