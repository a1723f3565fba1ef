//! Peer certificate inspection: names, identity checks and the `x-forwarded-client-cert` header.

use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use http::HeaderValue;
use rustls::pki_types::CertificateDer;
use trireme_proxy_core::config::ClientCertDetails;
use trireme_proxy_core::peer_certificate::{PeerCertificate, hex};
use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// OpenSSL's short names of the attributes in a distinguished name, by OID.
const ATTRIBUTE_NAMES: [(&str, &str); 16] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.42", "GN"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
];

/// A certificate's subject alternative names, by type.
#[derive(Debug, Default)]
pub struct SubjectAltNames {
    pub uris: Vec<String>,
    pub dns: Vec<String>,
    pub emails: Vec<String>,
    pub addresses: Vec<String>,
}

impl SubjectAltNames {
    pub fn all(&self) -> impl Iterator<Item = &str> {
        let lists = [&self.uris, &self.dns, &self.emails, &self.addresses];
        lists.into_iter().flatten().map(String::as_str)
    }
}

fn bad_encoding() -> rustls::Error {
    rustls::Error::InvalidCertificate(rustls::CertificateError::BadEncoding)
}

/// Parses a certificate of any X.509 version.
///
/// # Errors
/// Fails if the certificate is malformed.
pub fn parse<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, rustls::Error> {
    match x509_parser::parse_x509_certificate(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        _ => Err(bad_encoding()),
    }
}

/// Returns a certificate's subject alternative names.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub fn names(certificate: &CertificateDer<'_>) -> Result<SubjectAltNames, rustls::Error> {
    alternative_names(&parse(certificate)?)
}

pub fn alternative_names(
    certificate: &X509Certificate<'_>,
) -> Result<SubjectAltNames, rustls::Error> {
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
            GeneralName::RFC822Name(name) => names.emails.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 =
                    <[u8; 4]>::try_from(*bytes).map(|octets| Ipv4Addr::from(octets).to_string());
                let v6 =
                    <[u8; 16]>::try_from(*bytes).map(|octets| Ipv6Addr::from(octets).to_string());
                names.addresses.extend(v4.or(v6));
            }
            _ => {}
        }
    }
    Ok(names)
}

/// Verifies that the server's certificate has the namespace and service account of the SPIFFE ID `identity`. The trust
/// domain may be an alias, so it is left to the SAN matchers of the TLS context.
///
/// # Errors
/// Fails if the certificate is invalid or was issued to another identity.
pub fn verify_identity(presented: Option<&[CertificateDer<'_>]>, identity: &str) -> io::Result<()> {
    let names = presented.and_then(<[_]>::first).map(names).transpose();
    let names = names.map_err(io::Error::other)?.unwrap_or_default();
    let is_expected = match names.uris.as_slice() {
        [only] => spiffe_path(only) == spiffe_path(identity),
        uris => uris.iter().any(|uri| uri == identity),
    };
    if is_expected {
        return Ok(());
    }
    let presented = names.uris.join(", ");
    Err(io::Error::other(format!(
        "the server's identity is {presented:?}, expected {identity}"
    )))
}

/// Removes the scheme and the trust domain from a SPIFFE ID. Other URIs are returned unchanged.
fn spiffe_path(uri: &str) -> &str {
    let parts = uri
        .strip_prefix("spiffe://")
        .and_then(|rest| rest.split_once('/'));
    parts.map_or(uri, |(_, path)| path)
}

/// Formats a distinguished name as OpenSSL does for RFC 2253, with the most specific component first.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let components = name.iter().map(|component| {
        let attributes: Vec<String> = component.iter().map(attribute).collect();
        attributes.join("+")
    });
    let mut components: Vec<String> = components.collect();
    components.reverse();
    components.join(",")
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let mut text = attribute_name(attribute.attr_type()) + "=";
    let value = attribute_value(attribute);
    for (index, byte) in value.bytes().enumerate() {
        let is_first = index == 0;
        let is_last = index + 1 == value.len();
        let is_special = match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => true,
            b'#' => is_first,
            b' ' => is_first || is_last,
            _ => false,
        };
        if is_special {
            text.push('\\');
        }
        if (b' '..=b'~').contains(&byte) {
            text.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(text, "\\{byte:02X}");
        }
    }
    text
}

fn attribute_name(oid: &Oid<'_>) -> String {
    let oid = oid.to_id_string();
    let known = ATTRIBUTE_NAMES.iter().find(|(known, _)| *known == oid);
    known.map_or(oid, |(_, name)| (*name).to_owned())
}

fn attribute_value(attribute: &AttributeTypeAndValue<'_>) -> String {
    let value = attribute.attr_value();
    match value.tag() {
        Tag::Utf8String => String::from_utf8_lossy(value.data).into_owned(),
        Tag::BmpString => {
            let (pairs, _) = value.data.as_chunks();
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16_lossy(&units)
        }
        // The other string types in use are subsets of Latin-1.
        _ => value.data.iter().copied().map(char::from).collect(),
    }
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
    let parsed = parse(certificate)?;
    let names = alternative_names(&parsed)?;
    let boxed = |names: Vec<String>| names.into_iter().map(Box::from).collect();
    let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    let mut client = PeerCertificate {
        forwarded: HeaderValue::from_static(""),
        uris: boxed(names.uris),
        dns_names: boxed(names.dns),
        emails: boxed(names.emails),
        addresses: boxed(names.addresses),
        subject: distinguished_name(parsed.subject()).into(),
        issuer: distinguished_name(parsed.issuer()).into(),
        serial: match parsed.serial.to_bytes_be().as_slice() {
            [0] => "0".into(),
            bytes => hex(bytes).into(),
        },
        not_before: seconds(parsed.validity().not_before),
        not_after: seconds(parsed.validity().not_after),
        der: certificate.as_ref().into(),
    };

    // The value stays empty if a SAN contains a control character.
    if let Ok(forwarded) = HeaderValue::from_str(&forwarded(&client, details, local_uris)) {
        client.forwarded = forwarded;
    }
    Ok(client)
}

/// Formats an element of `x-forwarded-client-cert`.
fn forwarded(
    client: &PeerCertificate,
    details: ClientCertDetails,
    local_uris: &[String],
) -> String {
    let mut parts: Vec<String> = local_uris.iter().map(|uri| format!("By={uri}")).collect();
    parts.push(format!("Hash={}", client.sha256_fingerprint()));
    if details.certificate {
        parts.push(format!("Cert=\"{}\"", client.url_encoded_pem()));
    }
    if details.subject {
        parts.push(format!("Subject=\"{}\"", client.subject));
    }
    if details.uri {
        if client.uris.is_empty() {
            parts.push("URI=".to_owned());
        }
        parts.extend(client.uris.iter().map(|uri| format!("URI={uri}")));
    }
    if details.dns {
        parts.extend(client.dns_names.iter().map(|name| format!("DNS={name}")));
    }
    parts.join(";")
}
