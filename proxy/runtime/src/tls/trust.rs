//! Certificate chain validation against a CA bundle.
//!
//! webpki validates ordinary chains. It rejects two kinds of end-entity certificate that OpenSSL makes by default and that
//! Envoy accepts: X.509 version 1 (`openssl x509 -req`), and those that are marked as a CA (`openssl req -x509`). These are
//! accepted if the bundle contains them or their issuer, so that no path has to be built.

use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::revocation::Revocations;
use super::{TlsError, algorithms};
use crate::peer_cert;

/// The end of a connection that presents a certificate.
#[derive(Clone, Copy, Debug)]
pub(super) enum PeerRole {
    Client,
    Server,
}

/// The trusted CAs and their revocation lists.
#[derive(Debug)]
pub(super) struct Trust {
    pub roots: RootCertStore,
    bundle: Vec<CertificateDer<'static>>,
    revocations: Option<Revocations>,
}

impl Trust {
    pub fn new(
        bundle: Vec<CertificateDer<'static>>,
        revocations: Option<Revocations>,
    ) -> Result<Trust, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in &bundle {
            roots.add(certificate.clone())?;
        }
        Ok(Trust {
            roots,
            bundle,
            revocations,
        })
    }

    /// Verifies the certificates that a peer has presented.
    pub fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: PeerRole,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if let Err(error) = self.verify_path(end_entity, intermediates, role, now) {
            // webpki rejects these two kinds of certificate, which Envoy accepts.
            let parsed = peer_cert::parse(end_entity)?;
            if parsed.version() != X509Version::V1 && !parsed.is_ca() {
                return Err(error.into());
            }
            check_usage(end_entity, &parsed, role)?;
            check_validity(&parsed, now)?;
            self.verify_issuer(end_entity, &parsed)?;
        }

        let Some(revocations) = &self.revocations else {
            return Ok(());
        };
        let mut presented = parse_all(intermediates)?;
        presented.insert(0, peer_cert::parse(end_entity)?);
        Ok(revocations.check(&presented, &parse_all(&self.bundle)?, now)?)
    }

    fn verify_path(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: PeerRole,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let usage = match role {
            PeerRole::Client => KeyUsage::client_auth(),
            PeerRole::Server => KeyUsage::server_auth(),
        };
        let certificate = EndEntityCert::try_from(end_entity).map_err(certificate_error)?;
        let roots = &self.roots.roots;
        let all = algorithms().all;
        let path = certificate.verify_for_usage(all, roots, intermediates, now, usage, None, None);
        path.map(drop).map_err(certificate_error)
    }

    /// Succeeds if the bundle contains the certificate itself, or the CA that signed it.
    fn verify_issuer(
        &self,
        end_entity: &CertificateDer<'_>,
        parsed: &X509Certificate<'_>,
    ) -> Result<(), rustls::Error> {
        if self.bundle.contains(end_entity) {
            return Ok(());
        }
        for ca in &self.bundle {
            let ca = peer_cert::parse(ca)?;
            // Only webpki evaluates name constraints.
            let is_unconstrained = matches!(ca.name_constraints(), Ok(None));
            if ca.subject().as_raw() == parsed.issuer().as_raw()
                && is_unconstrained
                && is_signed_by(parsed, &ca)
            {
                return Ok(());
            }
        }
        Err(CertificateError::UnknownIssuer.into())
    }
}

fn parse_all<'a>(
    certificates: &'a [CertificateDer<'_>],
) -> Result<Vec<X509Certificate<'a>>, rustls::Error> {
    certificates.iter().map(peer_cert::parse).collect()
}

fn is_signed_by(certificate: &X509Certificate<'_>, ca: &X509Certificate<'_>) -> bool {
    let key = SubjectPublicKeyInfoDer::from(ca.public_key().raw);
    let Ok(key) = RawPublicKeyEntity::try_from(&key) else {
        return false;
    };
    let message = certificate.tbs_certificate.as_ref();
    let signature = &certificate.signature_value.data;
    let mut all = algorithms().all.iter();
    all.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

fn check_validity(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = now.as_secs().cast_signed();
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Checks the extended key usage, and that no critical extension is unknown.
fn check_usage(
    der: &CertificateDer<'_>,
    parsed: &X509Certificate<'_>,
    role: PeerRole,
) -> Result<(), rustls::Error> {
    if !parsed.extensions().is_empty() {
        ParsedCertificate::try_from(der)?;
    }
    let usage = parsed
        .extended_key_usage()
        .map_err(|_| CertificateError::BadEncoding)?;
    let is_allowed = usage.is_none_or(|usage| match role {
        PeerRole::Client => usage.value.client_auth,
        PeerRole::Server => usage.value.server_auth,
    });
    match is_allowed {
        true => Ok(()),
        false => Err(CertificateError::InvalidPurpose.into()),
    }
}

fn certificate_error(error: webpki::Error) -> CertificateError {
    use webpki::Error;
    match error {
        Error::CertExpired { .. } => CertificateError::Expired,
        Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
        Error::UnknownIssuer => CertificateError::UnknownIssuer,
        Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(rustls::OtherError(std::sync::Arc::new(other))),
    }
}
