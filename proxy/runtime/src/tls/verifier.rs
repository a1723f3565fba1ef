//! Verification of peer certificates as in Envoy. The chain is verified only if a CA bundle is configured, and the SANs and
//! hashes only if they are configured.

use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use trireme_proxy_core::config::{StringMatch, StringMatcher, ValidationContext};
use trireme_proxy_core::peer_certificate::hex;
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509CertificateParser;
use x509_parser::nom::Parser;

use super::algorithms;
use super::trust::{PeerRole, Trust};
use crate::peer_cert;

/// SAN matchers and hashes that a peer certificate must satisfy in addition to chain validation. An empty list allows
/// any certificate.
#[derive(Debug)]
pub(super) struct CertConstraints {
    san_matchers: Vec<StringMatcher>,
    certificate_hashes: Vec<String>,
    public_key_hashes: Vec<Arc<str>>,
}

impl CertConstraints {
    pub fn from_context(context: &ValidationContext) -> CertConstraints {
        let hashes = context.certificate_hashes.iter();
        CertConstraints {
            san_matchers: context.subject_alt_names.clone(),
            certificate_hashes: hashes
                .map(|hash| hash.replace(':', "").to_ascii_lowercase())
                .collect(),
            public_key_hashes: context.public_key_hashes.clone(),
        }
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        if self.allows_hash(certificate)? && self.allows_names(certificate)? {
            return Ok(());
        }
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    /// Returns true if the hash of either the certificate or its public key is listed.
    fn allows_hash(&self, certificate: &CertificateDer<'_>) -> Result<bool, rustls::Error> {
        if self.certificate_hashes.is_empty() && self.public_key_hashes.is_empty() {
            return Ok(true);
        }
        let certificate_hash = hex(digest(&SHA256, certificate).as_ref());
        let key_hash = STANDARD.encode(digest(&SHA256, &public_key(certificate)?));
        Ok(self.certificate_hashes.contains(&certificate_hash)
            || self.public_key_hashes.contains(&key_hash.into()))
    }

    fn allows_names(&self, certificate: &CertificateDer<'_>) -> Result<bool, rustls::Error> {
        if self.san_matchers.is_empty() {
            return Ok(true);
        }
        let matchers = &self.san_matchers;
        Ok(peer_cert::names(certificate)?
            .all()
            .any(|name| matchers.iter().any(|matcher| san_matches(matcher, name))))
    }
}

/// Returns true if a SAN satisfies a matcher. In a wildcard SAN such as `*.example.com`, the `*` matches exactly one
/// DNS label.
fn san_matches(matcher: &StringMatcher, presented: &str) -> bool {
    let fold = |text: &str| {
        if matcher.ignore_case {
            text.to_ascii_lowercase()
        } else {
            text.to_owned()
        }
    };
    let presented = fold(presented);
    match &matcher.pattern {
        StringMatch::Exact(name) => {
            let name = fold(name);
            let by_wildcard = presented.strip_prefix("*.").is_some_and(|parent| {
                name.split_once('.')
                    .is_some_and(|(label, rest)| !label.is_empty() && rest == parent)
            });
            presented == name || by_wildcard
        }
        StringMatch::Prefix(start) => presented.starts_with(&fold(start)),
        StringMatch::Suffix(end) => presented.ends_with(&fold(end)),
        StringMatch::Contains(part) => presented.contains(&fold(part)),
        StringMatch::Regex(pattern) => pattern.matches(&presented),
    }
}

pub(super) fn public_key<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'a>, rustls::Error> {
    // Every handshake needs the key, and the extensions are most of the cost of parsing.
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (_, parsed) = parser
        .parse(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate.subject_pki.raw.into())
}

/// Verifies a TLS 1.2 handshake signature. rustls's own function for this cannot read X.509 version 1.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let key = public_key(certificate)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    let schemes = algorithms().mapping.iter();
    let is_valid = schemes
        .filter(|(scheme, _)| *scheme == signed.scheme)
        .flat_map(|(_, candidates)| *candidates)
        .any(|algorithm| {
            key.verify_signature(*algorithm, message, signed.signature())
                .is_ok()
        });
    match is_valid {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let key = public_key(certificate)?;
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, algorithms())
}

#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub trust: Trust,
    pub constraints: CertConstraints,
    /// The names of the trusted CAs, which help a client to choose its certificate.
    pub ca_names: Vec<DistinguishedName>,
    pub is_mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.ca_names
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trust
            .verify(end_entity, intermediates, PeerRole::Client, now)?;
        self.constraints.check(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub trust: Option<Trust>,
    pub constraints: CertConstraints,
    /// True if the certificate must be valid for the SNI that was sent.
    pub verify_sni: bool,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(trust) = &self.trust {
            trust.verify(end_entity, intermediates, PeerRole::Server, now)?;
        }
        if self.verify_sni {
            let parsed = rustls::server::ParsedCertificate::try_from(end_entity)?;
            rustls::client::verify_server_name(&parsed, server_name)?;
        }
        self.constraints.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

/// Describes a handshake failure that was caused by the client's certificate. Returns `None` for other failures.
pub fn rejection_reason(error: &io::Error) -> Option<&'static str> {
    use rustls::CertificateError as CertError;
    let cause = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::NoCertificatesPresented => {
            return Some("the client presented no certificate");
        }
        rustls::Error::InvalidCertificate(cause) => cause,
        _ => return None,
    };
    Some(match cause {
        CertError::Expired | CertError::ExpiredContext { .. } => {
            "the client certificate has expired"
        }
        CertError::NotValidYet | CertError::NotValidYetContext { .. } => {
            "the client certificate is not valid yet; check for clock skew"
        }
        CertError::UnknownIssuer | CertError::BadSignature => {
            "the client certificate is not signed by a trusted CA"
        }
        CertError::Revoked => "the client certificate or its CA has been revoked",
        CertError::UnknownRevocationStatus => {
            "there is no revocation list for the CA of the client certificate"
        }
        CertError::ExpiredRevocationList => {
            "the revocation list for the client certificate has expired; issue a new one"
        }
        CertError::ApplicationVerificationFailure => {
            "the client certificate's name, trust domain or hash is not allowed"
        }
        _ => "the certificate is not valid for client authentication",
    })
}
