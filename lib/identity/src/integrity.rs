//! Integrity checks for stored certificates and keys, which may be truncated, corrupt or from another cluster. No check
//! depends on the current time.

use rcgen::KeyPair;
use ring::digest::{SHA256, digest};
use x509_parser::error::X509Error;

use crate::ca::{
    AuthorityError, CertificateAuthority, Credential, certificates, with_first_certificate,
};
use crate::trust::TrustStore;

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
}

/// Checks that `pem` contains a private key that can sign.
pub fn check_private_key(pem: &str) -> Result<(), IntegrityError> {
    KeyPair::from_pem(pem).map_err(AuthorityError::from)?;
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

/// Returns the hexadecimal SHA-256 hash of a secret, which identifies the secret without revealing it.
pub fn fingerprint(secret: &[u8]) -> String {
    let hash = digest(&SHA256, secret);
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}

/// Returns the public key of the first certificate in `pem`.
pub fn certificate_public_key(pem: &str) -> Result<Vec<u8>, IntegrityError> {
    Ok(with_first_certificate(pem, |certificate| {
        certificate.public_key().subject_public_key.data.to_vec()
    })?)
}

/// Returns the public key that belongs to the private key in `pem`.
pub fn public_key(pem: &str) -> Result<Vec<u8>, IntegrityError> {
    let key = KeyPair::from_pem(pem).map_err(AuthorityError::from)?;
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
    /// Checks that this CA issued `credential`, and that its chain and its key are intact.
    pub fn check_issued(&self, credential: &Credential) -> Result<(), IntegrityError> {
        credential.check_key()?;

        let chain = certificates(&credential.certificate_pem)?;
        let bundle = certificates(self.certificate_pem())?;
        if chain.get(1..) != Some(&bundle[..]) {
            return Err(IntegrityError::OtherCa);
        }

        let verified = with_first_certificate(self.certificate_pem(), |root| {
            with_first_certificate(&credential.certificate_pem, |leaf| {
                leaf.verify_signature(Some(root.public_key()))
            })
        })??;
        verified.map_err(|_| IntegrityError::Signature)
    }
}
