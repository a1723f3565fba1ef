//! The identity in a downstream client's mTLS certificate.

use http::HeaderValue;

/// The identity in a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The certificate details, formatted as an element of the `x-forwarded-client-cert` header that is sent upstream.
    pub forwarded: HeaderValue,
    /// The URI SANs, which include the SPIFFE ID of a mesh workload.
    pub uris: Vec<Box<str>>,
    /// The DNS SANs.
    pub dns_names: Vec<Box<str>>,
    /// The subject name in RFC 2253 format.
    pub subject: Box<str>,
}

impl PeerCertificate {
    /// Returns the peer's mesh identity: the first URI SAN.
    #[must_use]
    pub fn identity(&self) -> Option<&str> {
        self.uris.first().map(|uri| &**uri)
    }
}
