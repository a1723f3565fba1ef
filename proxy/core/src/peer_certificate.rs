//! The TLS session of a downstream connection, and the client's certificate.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use ring::digest;

/// Number of characters in a PEM line.
const PEM_LINE_LENGTH: usize = 64;

/// The negotiated parameters of a TLS connection, with OpenSSL's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsSession {
    /// The protocol version, such as `TLSv1.3`.
    pub version: &'static str,
    /// The cipher suite, such as `TLS_AES_128_GCM_SHA256`.
    pub cipher_suite: &'static str,
}

/// A verified client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The certificate details, formatted as an element of the `x-forwarded-client-cert` header that is sent upstream.
    pub forwarded: HeaderValue,
    /// The URI SANs, which include the SPIFFE ID of a mesh workload.
    pub uris: Vec<Box<str>>,
    /// The DNS SANs.
    pub dns_names: Vec<Box<str>>,
    /// The email SANs.
    pub emails: Vec<Box<str>>,
    /// The IP address SANs.
    pub addresses: Vec<Box<str>>,
    /// The subject name in RFC 2253 format.
    pub subject: Box<str>,
    /// The issuer name in RFC 2253 format.
    pub issuer: Box<str>,
    /// The serial number in lowercase hexadecimal.
    pub serial: Box<str>,
    /// The start of the validity period, in seconds since the Unix epoch.
    pub not_before: u64,
    /// The end of the validity period, in seconds since the Unix epoch.
    pub not_after: u64,
    /// The DER encoding.
    pub der: Box<[u8]>,
}

impl PeerCertificate {
    /// Creates a certificate of which only the mesh identity is known.
    #[must_use]
    pub fn with_identity(identity: &str) -> PeerCertificate {
        PeerCertificate {
            forwarded: HeaderValue::from_static(""),
            uris: vec![identity.into()],
            dns_names: Vec::new(),
            emails: Vec::new(),
            addresses: Vec::new(),
            subject: Box::default(),
            issuer: Box::default(),
            serial: Box::default(),
            not_before: 0,
            not_after: 0,
            der: Box::default(),
        }
    }

    /// Returns the peer's mesh identity: the first URI SAN.
    #[must_use]
    pub fn identity(&self) -> Option<&str> {
        self.uris.first().map(|uri| &**uri)
    }

    /// Returns the SHA-256 fingerprint in lowercase hexadecimal.
    #[must_use]
    pub fn sha256_fingerprint(&self) -> String {
        hex(digest::digest(&digest::SHA256, &self.der).as_ref())
    }

    /// Returns the SHA-1 fingerprint in lowercase hexadecimal.
    #[must_use]
    pub fn sha1_fingerprint(&self) -> String {
        hex(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &self.der).as_ref())
    }

    /// Returns the certificate as URL-encoded PEM, for use in a header.
    #[must_use]
    pub fn url_encoded_pem(&self) -> String {
        let mut pem = String::from("-----BEGIN%20CERTIFICATE-----");
        for (index, character) in STANDARD.encode(&self.der).chars().enumerate() {
            if index % PEM_LINE_LENGTH == 0 {
                pem.push_str("%0A");
            }
            match character {
                '+' => pem.push_str("%2B"),
                '/' => pem.push_str("%2F"),
                '=' => pem.push_str("%3D"),
                character => pem.push(character),
            }
        }
        pem.push_str("%0A-----END%20CERTIFICATE-----%0A");
        pem
    }
}

/// Encodes bytes in lowercase hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}
