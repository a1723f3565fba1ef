//! A minimal TLS ClientHello parser that extracts SNI and ALPN for routing. The parser handles arbitrary input, and
//! never needs more than [`MAX_BYTES`] to reach a result.

/// Maximum ClientHello size, as in Envoy. A ClientHello with post-quantum key shares is about 2 KiB.
pub const MAX_BYTES: usize = 16 * 1024;
/// Maximum number of ALPN protocols that are read. The rest are ignored.
const MAX_PROTOCOLS: usize = 32;

const RECORD_HEADER: usize = 5;
const HANDSHAKE: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: u16 = 0;
const ALPN: u16 = 16;
const HOST_NAME: u8 = 0;

/// The fields of a ClientHello that are used for routing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientHello {
    /// The server name, in lower case.
    pub server_name: Option<String>,
    /// ALPN protocols, in the client's order of preference.
    pub protocols: Vec<String>,
}

/// The result of inspecting the first bytes of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeekResult {
    /// A complete ClientHello.
    Hello(ClientHello),
    /// The bytes received so far could be the start of a ClientHello, but more bytes are needed to parse it.
    Incomplete,
    /// The bytes are not a ClientHello.
    NotTls,
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(head)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    fn short(&mut self) -> Option<u16> {
        let bytes = self.take(2)?;
        Some(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    fn vector8(&mut self) -> Option<Reader<'a>> {
        let length = usize::from(self.byte()?);
        self.take(length).map(Reader)
    }

    fn vector16(&mut self) -> Option<Reader<'a>> {
        let length = usize::from(self.short()?);
        self.take(length).map(Reader)
    }
}

/// Tries to parse the first bytes of a connection as a ClientHello.
#[must_use]
pub fn peek(bytes: &[u8]) -> PeekResult {
    // A handshake message may span several records, so concatenate their payloads.
    let mut message = Vec::new();
    let mut records = Reader(bytes);
    loop {
        if records.0.is_empty() {
            break;
        }
        let header = records.0;
        if header[0] != HANDSHAKE || header.get(1).is_some_and(|major| *major != 3) {
            return PeekResult::NotTls;
        }
        if header.len() < RECORD_HEADER {
            break;
        }

        let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
        if length == 0 || length > MAX_BYTES {
            return PeekResult::NotTls;
        }
        let body = &header[RECORD_HEADER..];
        let available = body.len().min(length);
        message.extend_from_slice(&body[..available]);
        if let Some(peeked) = complete(&message) {
            return peeked;
        }
        if available < length {
            break;
        }
        records.0 = &body[available..];
    }

    if bytes.len() >= MAX_BYTES {
        PeekResult::NotTls
    } else {
        PeekResult::Incomplete
    }
}

/// Parses a handshake message. Returns `None` while the message is incomplete and could still be a ClientHello.
fn complete(message: &[u8]) -> Option<PeekResult> {
    let mut reader = Reader(message);
    if reader.byte()? != CLIENT_HELLO {
        return Some(PeekResult::NotTls);
    }
    let length = reader.take(3)?;
    let length =
        usize::from(length[0]) << 16 | usize::from(length[1]) << 8 | usize::from(length[2]);
    if length > MAX_BYTES {
        return Some(PeekResult::NotTls);
    }
    let body = reader.take(length)?;
    Some(hello(Reader(body)).map_or(PeekResult::NotTls, PeekResult::Hello))
}

fn hello(mut body: Reader<'_>) -> Option<ClientHello> {
    body.short()?;
    body.take(32)?;
    body.vector8()?;
    body.vector16()?;
    body.vector8()?;
    let mut parsed = ClientHello::default();
    if body.0.is_empty() {
        return Some(parsed);
    }
    let mut extensions = body.vector16()?;
    while !extensions.0.is_empty() {
        let kind = extensions.short()?;
        let content = extensions.vector16()?;
        match kind {
            SERVER_NAME => parsed.server_name = server_name(content)?,
            ALPN => parsed.protocols = protocols(content)?,
            _ => {}
        }
    }
    Some(parsed)
}

fn server_name(mut content: Reader<'_>) -> Option<Option<String>> {
    let mut names = content.vector16()?;
    while !names.0.is_empty() {
        let kind = names.byte()?;
        let name = names.vector16()?;
        if kind == HOST_NAME {
            let name = std::str::from_utf8(name.0).ok()?;
            return Some(Some(name.to_ascii_lowercase()));
        }
    }
    Some(None)
}

fn protocols(mut content: Reader<'_>) -> Option<Vec<String>> {
    let mut list = content.vector16()?;
    let mut parsed = Vec::new();
    while !list.0.is_empty() && parsed.len() < MAX_PROTOCOLS {
        let name = list.vector8()?;
        parsed.push(String::from_utf8_lossy(name.0).into_owned());
    }
    Some(parsed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;

    fn rustls_client_hello(name: &str, protocols: &[&str]) -> Vec<u8> {
        let provider = Arc::new(crate::tls::crypto_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default TLS versions should be supported")
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        config.alpn_protocols = protocols
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        let name = rustls::pki_types::ServerName::try_from(name.to_owned()).expect("name");
        let mut connection = rustls::ClientConnection::new(Arc::new(config), name)
            .expect("create the client connection");
        let mut bytes = Vec::new();
        connection
            .write_tls(&mut bytes)
            .expect("write the ClientHello");
        bytes
    }

    #[test]
    fn parses_rustls_client_hello() {
        let bytes = rustls_client_hello("Shop.Example.com", &["h2", "http/1.1"]);
        let expected = ClientHello {
            server_name: Some("shop.example.com".into()),
            protocols: vec!["h2".into(), "http/1.1".into()],
        };
        assert_eq!(peek(&bytes), PeekResult::Hello(expected));
        for cut in 0..bytes.len() {
            assert_eq!(peek(&bytes[..cut]), PeekResult::Incomplete, "cut at {cut}");
        }
    }

    #[test]
    fn joins_records() {
        let bytes = rustls_client_hello("shop.example.com", &[]);
        let mut split = Vec::new();
        for chunk in bytes[RECORD_HEADER..].chunks(7) {
            split.extend_from_slice(&[
                HANDSHAKE,
                3,
                1,
                0,
                u8::try_from(chunk.len()).expect("the chunk length should fit in a byte"),
            ]);
            split.extend_from_slice(chunk);
        }
        assert!(
            matches!(peek(&split), PeekResult::Hello(hello) if hello.server_name.as_deref() == Some("shop.example.com"))
        );
    }

    #[test]
    fn ip_address_sends_no_sni() {
        let bytes = rustls_client_hello("127.0.0.1", &[]);
        assert!(matches!(peek(&bytes), PeekResult::Hello(hello) if hello.server_name.is_none()));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..2048)) {
            let _ = peek(&bytes);
        }

        #[test]
        fn corrupt_hello_does_not_panic(at in 0_usize..200, value in any::<u8>()) {
            let mut bytes = rustls_client_hello("shop.example.com", &["h2"]);
            if let Some(byte) = bytes.get_mut(at) {
                *byte = value;
            }
            let _ = peek(&bytes);
        }

        #[test]
        fn never_needs_more_than_max_bytes(filler in any::<u8>()) {
            let mut bytes = vec![HANDSHAKE, 3, 1, 0x40, 0, CLIENT_HELLO, 0, 0x3f, 0xff];
            bytes.resize(MAX_BYTES, filler);
            prop_assert_ne!(peek(&bytes), PeekResult::Incomplete);
        }
    }
}
