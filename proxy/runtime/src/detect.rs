//! Protocol detection from a client's first bytes. It never waits for more bytes than the decision needs.

/// The first bytes of HTTP/2 with prior knowledge (RFC 9113 §3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Maximum length of an HTTP/1 request line. If a connection's first line is longer, protocol detection treats the
/// connection as non-HTTP.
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
    let end = bytes.iter().position(|byte| *byte == b'\n');
    // Apply the same checks to complete and incomplete lines, so that the result does not depend on how the bytes are
    // split across reads.
    let line = &bytes[..end.unwrap_or(bytes.len())];
    let control = |byte: &u8| *byte < 0x20 && *byte != b'\r' && *byte != b'\t';
    if line.len() >= MAX_LINE_BYTES || line.iter().any(control) {
        return Detected::Other;
    }
    match end {
        Some(_) => request_line(line),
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
    fn control_byte_or_long_line_is_not_http_even_when_complete() {
        for (prefix, complete) in [
            (&b"GET /\x04"[..], b"GET /\x04 HTTP/1.1\r\n".to_vec()),
            (
                &[b"GET /".as_slice(), &[b'x'; MAX_LINE_BYTES]].concat(),
                [
                    b"GET /".as_slice(),
                    &[b'x'; MAX_LINE_BYTES],
                    b" HTTP/1.1\r\n",
                ]
                .concat(),
            ),
        ] {
            assert_eq!(http(prefix), Detected::Other);
            assert_eq!(http(&complete), Detected::Other);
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
