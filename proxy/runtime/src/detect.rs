//! Protocol detection from a client's first bytes. It never waits for more bytes than the decision needs.

/// The first bytes of HTTP/2 with prior knowledge (RFC 9113 §3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Maximum number of bytes that protocol detection examines. A longer first line is classified by its beginning.
pub const MAX_LINE_BYTES: usize = 8 * 1024;
/// Maximum length of a method name. The longest registered method has 17 characters.
const MAX_METHOD_BYTES: usize = 20;
/// The content type of a TLS handshake record. TLS detection checks only this byte and the major version that follows
/// it.
const TLS_HANDSHAKE: u8 = 22;

/// The result of protocol detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detected {
    /// HTTP/1.
    Http1,
    /// HTTP/2 with prior knowledge.
    Http2,
    /// TLS. The caller should inspect the ClientHello.
    Tls,
    /// Any other protocol.
    Other,
    /// More bytes are needed.
    Undecided,
}

/// Detects the start of a TLS handshake.
#[must_use]
pub fn is_tls(bytes: &[u8]) -> Detected {
    match bytes {
        [] | [TLS_HANDSHAKE] => Detected::Undecided,
        [TLS_HANDSHAKE, 3, ..] => Detected::Tls,
        _ => Detected::Other,
    }
}

fn request_line(line: &[u8]) -> Detected {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    // An HTTP request line has a method, a target and a version (RFC 9112 §3). The version distinguishes it from
    // similar-looking text commands of other protocols, such as `GET key`.
    let versioned = line.ends_with(b" HTTP/1.1") || line.ends_with(b" HTTP/1.0");
    if versioned && line.len() > " HTTP/1.1".len() + 2 {
        Detected::Http1
    } else {
        Detected::Other
    }
}

/// Classifies a line whose end is beyond [`MAX_LINE_BYTES`]. `rest` is the examined part after the method. A long URL
/// must be detected as HTTP, because the request would otherwise bypass the routes.
fn truncated_request_line(rest: &[u8]) -> Detected {
    let is_url = [&b"/"[..], b"http://", b"https://"]
        .iter()
        .any(|start| rest.starts_with(start));
    let version = rest.iter().skip_while(|byte| **byte != b' ');
    if is_url
        && version
            .zip(b" HTTP/1.")
            .all(|(found, expected)| found == expected)
    {
        Detected::Http1
    } else {
        Detected::Other
    }
}

/// Detects plaintext HTTP/1 or HTTP/2.
#[must_use]
pub fn http(bytes: &[u8]) -> Detected {
    let preface = bytes.len().min(PREFACE.len());
    if bytes[..preface] == PREFACE[..preface] {
        return if preface == PREFACE.len() {
            Detected::Http2
        } else {
            Detected::Undecided
        };
    }

    let method = bytes
        .iter()
        .take_while(|byte| byte.is_ascii_uppercase() || **byte == b'-')
        .count();
    if method > MAX_METHOD_BYTES {
        return Detected::Other;
    }

    match bytes.get(method) {
        None => return Detected::Undecided,
        Some(b' ') if method > 0 => {}
        Some(_) => return Detected::Other,
    }

    let bytes = &bytes[..bytes.len().min(MAX_LINE_BYTES)];
    let end = bytes.iter().position(|byte| *byte == b'\n');
    // Apply the same checks to complete and incomplete lines, so that the result does not depend on how the bytes are
    // split across reads.
    let line = &bytes[..end.unwrap_or(bytes.len())];
    let control = |byte: &u8| *byte < 0x20 && *byte != b'\r' && *byte != b'\t';
    if line.iter().any(control) {
        return Detected::Other;
    }

    match end {
        Some(_) => request_line(line),
        None if line.len() == MAX_LINE_BYTES => truncated_request_line(&line[method + 1..]),
        None => Detected::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn distinguishes_http_from_similar_protocols() {
        assert_eq!(http(b"GET / HTTP/1.1\r\n"), Detected::Http1);
        assert_eq!(http(b"GET /"), Detected::Undecided);
        assert_eq!(http(b"GET key\r\n"), Detected::Other);
        assert_eq!(http(b"PRI"), Detected::Undecided);
        assert_eq!(http(PREFACE), Detected::Http2);
        assert_eq!(http(b"PRI * HTTP/2.0\r\n\r\nXX"), Detected::Other);
        assert_eq!(http(b""), Detected::Undecided);
        assert_eq!(http(b"\x16\x03\x01"), Detected::Other);
        assert_eq!(http(b"SSH-2.0-OpenSSH"), Detected::Other);
        assert_eq!(is_tls(b"\x16\x03\x01"), Detected::Tls);
        assert_eq!(is_tls(b"\x16"), Detected::Undecided);
        assert_eq!(is_tls(b"GET"), Detected::Other);
    }

    #[test]
    fn control_byte_is_not_http_even_when_complete() {
        assert_eq!(http(b"GET /\x04"), Detected::Other);
        assert_eq!(http(b"GET /\x04 HTTP/1.1\r\n"), Detected::Other);
    }

    #[test]
    fn long_urls_are_http_and_other_long_commands_are_not() {
        for length in (MAX_LINE_BYTES - 32..MAX_LINE_BYTES).chain([9_000, 100_000]) {
            let filler = "x".repeat(length);
            for start in ["GET /", "GET http://a/"] {
                let line = format!("{start}{filler} HTTP/1.1\r\n");
                assert_eq!(http(line.as_bytes()), Detected::Http1, "{length}");
            }
            for start in ["GET key", "SET /key "] {
                let line = format!("{start}{filler}\r\n");
                assert_eq!(http(line.as_bytes()), Detected::Other, "{length}");
            }
        }
    }

    proptest! {
        #[test]
        fn later_bytes_do_not_change_result(bytes in proptest::collection::vec(any::<u8>(), 0..64), cut in 0_usize..64) {
            let cut = cut.min(bytes.len());
            let early = http(&bytes[..cut]);
            if early != Detected::Undecided {
                prop_assert_eq!(early, http(&bytes));
            }
        }

        #[test]
        fn max_length_line_is_never_undecided(bytes in proptest::collection::vec(any::<u8>(), 0..MAX_LINE_BYTES)) {
            let mut bytes = bytes;
            bytes.extend_from_slice(&[b'x'; MAX_LINE_BYTES]);
            prop_assert_ne!(http(&bytes), Detected::Undecided);
        }
    }
}
