//! The command operators that describe the client certificate, such as `%DOWNSTREAM_PEER_SUBJECT%`.

use std::sync::Arc;

use super::strftime;
use crate::peer_certificate::PeerCertificate;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A field of the client certificate.
#[derive(Clone, Debug, PartialEq)]
pub enum CertificateField {
    /// The subject name.
    Subject,
    /// The issuer name.
    Issuer,
    /// The serial number.
    Serial,
    /// The comma-separated URI SANs.
    Uris,
    /// The comma-separated DNS SANs.
    DnsNames,
    /// The comma-separated email SANs.
    Emails,
    /// The comma-separated IP address SANs.
    Addresses,
    /// The SHA-256 fingerprint.
    Sha256Fingerprint,
    /// The SHA-1 fingerprint.
    Sha1Fingerprint,
    /// The whole certificate, as URL-encoded PEM.
    Pem,
    /// The start of the validity period, in the given time format.
    NotBefore(Arc<str>),
    /// The end of the validity period, in the given time format.
    NotAfter(Arc<str>),
}

impl CertificateField {
    /// Returns the field that an operator refers to, or `None` if it is another operator.
    pub(super) fn of_operator(name: &str, argument: Option<&str>) -> Option<CertificateField> {
        let time_format = || Arc::from(argument.unwrap_or(""));
        Some(match name.strip_prefix("DOWNSTREAM_PEER_")? {
            "SUBJECT" => Self::Subject,
            "ISSUER" => Self::Issuer,
            "SERIAL" => Self::Serial,
            "URI_SAN" => Self::Uris,
            "DNS_SAN" => Self::DnsNames,
            "EMAIL_SAN" => Self::Emails,
            "IP_SAN" => Self::Addresses,
            "FINGERPRINT_256" => Self::Sha256Fingerprint,
            "FINGERPRINT_1" => Self::Sha1Fingerprint,
            "CERT" => Self::Pem,
            "CERT_V_START" => Self::NotBefore(time_format()),
            "CERT_V_END" => Self::NotAfter(time_format()),
            _ => return None,
        })
    }

    /// Returns the field's value, which is empty if the certificate has none.
    pub(super) fn value(&self, certificate: &PeerCertificate) -> String {
        let time = |format: &str, seconds: u64| {
            let mut text = String::new();
            strftime(format, seconds.saturating_mul(NANOS_PER_SECOND), &mut text);
            text
        };
        match self {
            Self::Subject => certificate.subject.to_string(),
            Self::Issuer => certificate.issuer.to_string(),
            Self::Serial => certificate.serial.to_string(),
            Self::Uris => certificate.uris.join(","),
            Self::DnsNames => certificate.dns_names.join(","),
            Self::Emails => certificate.emails.join(","),
            Self::Addresses => certificate.addresses.join(","),
            Self::Sha256Fingerprint => certificate.sha256_fingerprint(),
            Self::Sha1Fingerprint => certificate.sha1_fingerprint(),
            Self::Pem => certificate.url_encoded_pem(),
            Self::NotBefore(format) => time(format, certificate.not_before),
            Self::NotAfter(format) => time(format, certificate.not_after),
        }
    }
}
