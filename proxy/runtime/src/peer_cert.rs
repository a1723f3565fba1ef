//! Peer certificate inspection: subject alternative names (SANs), identity checks and the `x-forwarded-client-cert`
//! header.

use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use rustls::pki_types::CertificateDer;
use trireme_proxy_core::config::ClientCertDetails;
use trireme_proxy_core::exchange::PeerCertificate;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::objects::{oid_registry, oid2abbrev};

/// Number of characters in a PEM line.
const PEM_LINE_LENGTH: usize = 64;

/// A certificate's subject alternative names, by type.
#[derive(Debug, Default)]
pub struct SubjectAltNames {
    pub uris: Vec<String>,
    pub dns: Vec<String>,
    /// Email and IP address SANs.
    pub others: Vec<String>,
}

impl SubjectAltNames {
    pub fn all(&self) -> impl Iterator<Item = &str> {
        let all = self.uris.iter().chain(&self.dns).chain(&self.others);
        all.map(String::as_str)
    }
}

/// Returns the hex-encoded SHA-256 digest of a certificate.
pub fn digest(certificate: &CertificateDer<'_>) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, certificate);
    let mut text = String::with_capacity(64);
    for byte in digest.as_ref() {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

fn bad_encoding() -> rustls::Error {
    rustls::Error::InvalidCertificate(rustls::CertificateError::BadEncoding)
}

fn read<T>(
    certificate: &CertificateDer<'_>,
    inspect: impl FnOnce(&X509Certificate<'_>) -> Result<T, rustls::Error>,
) -> Result<T, rustls::Error> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| bad_encoding())?;
    inspect(&parsed)
}

/// Returns a certificate's subject alternative names.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub fn names(certificate: &CertificateDer<'_>) -> Result<SubjectAltNames, rustls::Error> {
    read(certificate, alternative_names)
}

fn alternative_names(certificate: &X509Certificate<'_>) -> Result<SubjectAltNames, rustls::Error> {
    let mut names = SubjectAltNames::default();
    let extension = certificate
        .subject_alternative_name()
        .map_err(|_| bad_encoding())?;
    for name in extension
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        match name {
            GeneralName::URI(name) => names.uris.push((*name).to_owned()),
            GeneralName::DNSName(name) => names.dns.push((*name).to_owned()),
            GeneralName::RFC822Name(name) => names.others.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 =
                    <[u8; 4]>::try_from(*bytes).map(|octets| Ipv4Addr::from(octets).to_string());
                let v6 =
                    <[u8; 16]>::try_from(*bytes).map(|octets| Ipv6Addr::from(octets).to_string());
                names.others.extend(v4.or(v6));
            }
            _ => {}
        }
    }
    Ok(names)
}

/// Verifies that the server's certificate has `identity` as a URI SAN.
///
/// # Errors
/// Fails if the certificate is invalid or was issued to another identity.
pub fn verify_identity(presented: Option<&[CertificateDer<'_>]>, identity: &str) -> io::Result<()> {
    let names = presented.and_then(<[_]>::first).map(names).transpose();
    let names = names.map_err(io::Error::other)?.unwrap_or_default();
    if names.uris.iter().any(|uri| uri == identity) {
        return Ok(());
    }
    let presented = names.uris.join(", ");
    Err(io::Error::other(format!(
        "the server's identity is {presented:?}, expected {identity}"
    )))
}

/// Returns the subject as an RFC 2253 string, with the most specific component first.
fn subject(certificate: &X509Certificate<'_>) -> String {
    let parts = certificate.subject().iter().map(|part| {
        let attributes = part.iter().map(|attribute| {
            let kind = oid2abbrev(attribute.attr_type(), oid_registry());
            let kind = kind.map_or_else(|_| attribute.attr_type().to_id_string(), str::to_owned);
            let value = attribute.as_str().unwrap_or_default();
            let mut text = kind + "=";
            for character in value.chars() {
                if matches!(character, ',' | '+' | '"' | '\\' | '<' | '>' | ';') {
                    text.push('\\');
                }
                text.push(character);
            }
            text
        });
        attributes.collect::<Vec<_>>().join("+")
    });
    let mut parts: Vec<String> = parts.collect();
    parts.reverse();
    parts.join(",")
}

/// Returns the certificate as URL-encoded PEM, for use in a header.
fn escaped_pem(certificate: &CertificateDer<'_>) -> String {
    let text = STANDARD.encode(certificate);
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for (index, character) in text.chars().enumerate() {
        if index > 0 && index % PEM_LINE_LENGTH == 0 {
            pem.push('\n');
        }
        pem.push(character);
    }
    pem.push_str("\n-----END CERTIFICATE-----\n");
    let mut escaped = String::with_capacity(pem.len() + 64);
    for character in pem.chars() {
        match character {
            '\n' => escaped.push_str("%0A"),
            ' ' => escaped.push_str("%20"),
            '+' => escaped.push_str("%2B"),
            '/' => escaped.push_str("%2F"),
            '=' => escaped.push_str("%3D"),
            character => escaped.push(character),
        }
    }
    escaped
}

/// Parses a client certificate and builds its `x-forwarded-client-cert` value. `local_uris` are the URI SANs of the
/// proxy's own certificate.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub fn client(
    certificate: &CertificateDer<'_>,
    details: ClientCertDetails,
    local_uris: &[String],
) -> Result<PeerCertificate, rustls::Error> {
    read(certificate, |parsed| {
        let names = alternative_names(parsed)?;
        let subject = subject(parsed);
        let mut parts: Vec<String> = local_uris.iter().map(|uri| format!("By={uri}")).collect();
        parts.push(format!("Hash={}", digest(certificate)));
        if details.certificate {
            parts.push(format!("Cert=\"{}\"", escaped_pem(certificate)));
        }
        if details.subject {
            parts.push(format!("Subject=\"{subject}\""));
        }
        for (is_enabled, kind, names) in [
            (details.uri, "URI", &names.uris),
            (details.dns, "DNS", &names.dns),
        ] {
            if is_enabled && names.is_empty() && kind == "URI" {
                parts.push(format!("{kind}="));
            }
            let names = names.iter().filter(|_| is_enabled);
            parts.extend(names.map(|name| format!("{kind}={name}")));
        }
        let boxed = |names: &[String]| names.iter().map(|name| name.as_str().into()).collect();
        Ok(PeerCertificate {
            // Use an empty value if the result is not a valid header value.
            forwarded: HeaderValue::from_str(&parts.join(";"))
                .unwrap_or(HeaderValue::from_static("")),
            uris: boxed(&names.uris),
            dns_names: boxed(&names.dns),
            subject: subject.into(),
        })
    })
}
