//! Integrity checks for stored certificates and keys, which may be truncated, corrupt or from another cluster. Only the
//! check of a new CA depends on the current time.

use std::time::SystemTime;

use rustls_pki_types::CertificateDer;
use x509_parser::error::X509Error;

use crate::ca::{CertificateAuthority, Credential};
use crate::key_format::key_pair;
use crate::parse::{AuthorityError, certificates, with_first_certificate};
use crate::trust::TrustStore;
use crate::validity::Validity;

/// The reason that a stored certificate or key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IntegrityError {
    #[error(transparent)]
    Unreadable(#[from] AuthorityError),
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    #[error("the certificate's signature is invalid")]
    Signature,
    #[error("the certificate chain does not end with the current CA")]
    OtherCa,
    #[error(
        "the first certificate is not that of a CA: it needs the basic constraint CA:TRUE, and the key usage \
         keyCertSign if it has key usages"
    )]
    NotCa,
    #[error("the CA's certificate has expired or is not valid yet")]
    Misdated,
    #[error(
        "the CA or its chain has name constraints, but the cluster needs certificates for names such as \
         kubernetes.default.svc and localhost; use a CA without them"
    )]
    NameConstraints,
    #[error(
        "the file of the CA's certificate also contains a private key, which every client would receive"
    )]
    KeyInBundle,
}

/// Checks that `pem` contains a private key that can sign.
pub fn check_private_key(pem: &str) -> Result<(), IntegrityError> {
    key_pair(pem)?;
    Ok(())
}

/// Checks that `pem` is a CA bundle, and that its first certificate has a valid signature if it is self-signed.
pub fn check_ca_bundle(pem: &str) -> Result<(), IntegrityError> {
    let is_corrupt = with_first_certificate(pem, |root| {
        root.subject() == root.issuer()
            && root.verify_signature(None) == Err(X509Error::SignatureVerificationError)
    })?;
    if is_corrupt {
        return Err(IntegrityError::Signature);
    }
    TrustStore::of(pem)?;
    Ok(())
}

/// Returns the public key of the first certificate in `pem`.
pub fn certificate_public_key(pem: &str) -> Result<Vec<u8>, IntegrityError> {
    Ok(with_first_certificate(pem, |certificate| {
        certificate.public_key().subject_public_key.data.to_vec()
    })?)
}

/// Returns the public key that belongs to the private key in `pem`.
pub fn public_key(pem: &str) -> Result<Vec<u8>, IntegrityError> {
    let key = key_pair(pem)?;
    Ok(key.public_key_raw().to_vec())
}

impl Credential {
    /// Checks that the private key belongs to the first certificate.
    pub fn check_key(&self) -> Result<(), IntegrityError> {
        match public_key(&self.key_pem)? == certificate_public_key(&self.certificate_pem)? {
            true => Ok(()),
            false => Err(IntegrityError::KeyMismatch),
        }
    }
}

impl CertificateAuthority {
    /// Loads a CA that an operator has provided, after checking that clients will accept its certificates.
    pub fn provided(credential: &Credential) -> Result<Self, IntegrityError> {
        let pem = &credential.certificate_pem;
        if pem.contains("PRIVATE KEY") {
            return Err(IntegrityError::KeyInBundle);
        }
        check_ca_bundle(pem)?;
        let can_sign = with_first_certificate(pem, |certificate| {
            let usage = certificate.key_usage().ok().flatten();
            certificate.is_ca() && usage.is_none_or(|usage| usage.value.key_cert_sign())
        })?;
        if !can_sign {
            return Err(IntegrityError::NotCa);
        }
        let is_constrained = |der: &CertificateDer<'_>| {
            let parsed = x509_parser::parse_x509_certificate(der);
            parsed.is_ok_and(|(_, ca)| !matches!(ca.name_constraints(), Ok(None)))
        };
        if certificates(pem)?.iter().any(is_constrained) {
            return Err(IntegrityError::NameConstraints);
        }
        credential.check_key()?;
        if !Validity::of(pem)?.contains(SystemTime::now()) {
            return Err(IntegrityError::Misdated);
        }
        Ok(Self::from_pem(pem, &credential.key_pem)?)
    }

    /// Checks that this CA issued `credential`, and that its chain and its key are intact.
    pub fn check_issued(&self, credential: &Credential) -> Result<(), IntegrityError> {
        credential.check_key()?;

        let chain = certificates(&credential.certificate_pem)?;
        let bundle = certificates(self.certificate_pem())?;
        if chain.get(1..) != Some(&bundle[..]) {
            return Err(IntegrityError::OtherCa);
        }

        check_signed_by(&credential.certificate_pem, self.certificate_pem())
    }
}

/// Checks that the first certificate in `pem` was signed by the first CA in `bundle_pem`.
pub fn check_signed_by(pem: &str, bundle_pem: &str) -> Result<(), IntegrityError> {
    let verified = with_first_certificate(bundle_pem, |root| {
        with_first_certificate(pem, |leaf| leaf.verify_signature(Some(root.public_key())))
    })??;
    verified.map_err(|_| IntegrityError::Signature)
}
