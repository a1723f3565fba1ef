//! Certificate revocation lists (CRLs), with Envoy's rules: once a list is configured, every CA that issued a presented
//! certificate needs a current one.
//!
//! webpki reads only version 2 lists, but `openssl ca -gencrl` makes version 1 by default. The signatures of the lists are
//! not verified, because they come from the same source as the CA bundle.

use std::collections::{BTreeMap, BTreeSet};

use rustls::CertificateError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use x509_parser::certificate::X509Certificate;

use super::TlsError;

/// The revocations of one CA.
#[derive(Debug, Default)]
struct IssuerRevocations {
    serials: BTreeSet<Vec<u8>>,
    /// The time at which the CA's last list expires, in seconds since the Unix epoch.
    expires: i64,
}

/// Revoked certificates, by the DER encoding of their issuer's name.
#[derive(Debug)]
pub(super) struct Revocations(BTreeMap<Vec<u8>, IssuerRevocations>);

impl Revocations {
    /// Parses one or more PEM-encoded lists.
    pub fn parse(pem: &[u8]) -> Result<Revocations, TlsError> {
        let invalid = |cause: String| {
            TlsError::Secret(format!("invalid certificate revocation list: {cause}"))
        };
        let mut issuers: BTreeMap<Vec<u8>, IssuerRevocations> = BTreeMap::new();
        for der in CertificateRevocationListDer::pem_slice_iter(pem) {
            let der = der.map_err(|error| invalid(error.to_string()))?;
            let (_, list) =
                x509_parser::parse_x509_crl(&der).map_err(|error| invalid(error.to_string()))?;

            let issuer = issuers.entry(list.issuer().as_raw().to_vec()).or_default();
            let expires = list.next_update().map_or(i64::MAX, |time| time.timestamp());
            issuer.expires = issuer.expires.max(expires);
            let revoked = list.iter_revoked_certificates();
            issuer
                .serials
                .extend(revoked.map(|entry| entry.serial().to_bytes_be()));
        }
        if issuers.is_empty() {
            return Err(invalid("no PEM block of type X509 CRL".to_owned()));
        }
        Ok(Revocations(issuers))
    }

    /// Checks the certificates that a peer has presented, its own first, and their issuers in the CA `bundle`. All presented
    /// certificates are checked, and not only one path, so that a peer cannot hide a revoked CA behind another of the
    /// same name.
    pub fn check(
        &self,
        presented: &[X509Certificate<'_>],
        bundle: &[X509Certificate<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        for (index, certificate) in presented.iter().enumerate() {
            let is_root =
                index > 0 && certificate.issuer().as_raw() == certificate.subject().as_raw();
            match self.0.get(certificate.issuer().as_raw()) {
                None if is_root => {}
                None => return Err(CertificateError::UnknownRevocationStatus),
                Some(list) if now.as_secs().cast_signed() > list.expires => {
                    return Err(CertificateError::ExpiredRevocationList);
                }
                Some(_) => {}
            }
        }

        let mut unchecked: Vec<&X509Certificate<'_>> = presented.iter().collect();
        let mut unused: Vec<&X509Certificate<'_>> = bundle.iter().collect();
        while let Some(certificate) = unchecked.pop() {
            if self.is_revoked(certificate) {
                return Err(CertificateError::Revoked);
            }
            let issuer = certificate.issuer().as_raw();
            unchecked.extend(unused.extract_if(.., |ca| ca.subject().as_raw() == issuer));
        }
        Ok(())
    }

    fn is_revoked(&self, certificate: &X509Certificate<'_>) -> bool {
        let list = self.0.get(certificate.issuer().as_raw());
        list.is_some_and(|list| list.serials.contains(&certificate.serial.to_bytes_be()))
    }
}
