//! Certificate renewal proof: a CSR for a new certificate, signed with the private key of the current certificate.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{KeyPair, SigningKey};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls_pki_types::UnixTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::AttributeTypeAndValue;

use crate::ca::{Credential, Subject, certificate_request};
use crate::parse::{AuthorityError, certificates, with_first_certificate};
use crate::untrusted_clients::OptionalClientAuth;
use crate::validity::Validity;

/// A request to renew a certificate. It proves that the sender holds the private key of the current certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewalProof {
    /// The current certificate, which may have expired.
    pub certificate_pem: String,
    /// CSR for the new key.
    pub request_pem: String,
    /// Signature of `request_pem`, made with the current certificate's key.
    pub signature: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    #[error(transparent)]
    Unreadable(#[from] AuthorityError),
    #[error("the certificate was not issued by this cluster: {0}")]
    Foreign(rustls::Error),
    #[error("the renewal request is not signed by the private key of the presented certificate")]
    Unsigned,
}

impl RenewalProof {
    /// Builds a request to renew the certificate `last`, signed with that certificate's key. Returns the request and
    /// the newly generated private key for the new certificate.
    pub fn make(last: &Credential) -> Result<(RenewalProof, String), AuthorityError> {
        let (key_pem, request_pem) = certificate_request()?;
        let signature = KeyPair::from_pem(&last.key_pem)?.sign(request_pem.as_bytes())?;
        let proof = RenewalProof {
            certificate_pem: last.certificate_pem.clone(),
            request_pem,
            signature,
        };
        Ok((proof, key_pem))
    }

    /// Verifies that this renewal request comes from the holder of a certificate that the cluster issued. Returns that
    /// certificate's subject and validity period. A certificate that has expired or is not valid yet is accepted:
    /// its chain is verified as of the nearest time at which it is valid.
    pub fn check(&self, verifier: &OptionalClientAuth) -> Result<(Subject, Validity), ProofError> {
        let chain = certificates(&self.certificate_pem)?;
        let validity = Validity::of(&self.certificate_pem)?;
        let last_moment = validity.ends.min(SystemTime::now()) - Duration::from_secs(1);
        let moment = last_moment.max(validity.begins);
        let moment = moment.duration_since(UNIX_EPOCH).unwrap_or_default();
        verifier
            .verify_chain(&chain, UnixTime::since_unix_epoch(moment))
            .map_err(ProofError::Foreign)?;
        let (subject, key) = with_first_certificate(&self.certificate_pem, |certificate| {
            let key = certificate.public_key().subject_public_key.data.to_vec();
            (subject(certificate), key)
        })?;
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key)
            .verify(self.request_pem.as_bytes(), &self.signature)
            .map_err(|_| ProofError::Unsigned)?;
        Ok((subject, validity))
    }
}

fn subject(certificate: &X509Certificate<'_>) -> Subject {
    let text = |name: Option<&AttributeTypeAndValue<'_>>| {
        name.and_then(|name| name.as_str().ok()).map(str::to_owned)
    };
    let subject = certificate.subject();
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    Subject {
        common_name: text(subject.iter_common_name().next()).unwrap_or_default(),
        organization: text(subject.iter_organization().next()),
        addresses: names.filter_map(address).collect(),
    }
}

fn address(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ip = match bytes.len() {
                4 => IpAddr::from(<[u8; 4]>::try_from(*bytes).ok()?),
                _ => IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?),
            };
            Some(ip.to_string())
        }
        _ => None,
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `RenewalProof`")]
pub type Proof = RenewalProof;

impl Subject {
    /// Returns the subject of a DER-encoded certificate.
    pub fn of(der: &[u8]) -> Option<Subject> {
        Some(subject(&x509_parser::parse_x509_certificate(der).ok()?.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::CertificateAuthority;

    #[test]
    fn renewal_requires_the_certificates_own_key() {
        let ca = CertificateAuthority::generate("trireme-cluster").unwrap();
        let verifier =
            OptionalClientAuth::new(crate::TrustStore::of(ca.certificate_pem()).unwrap());
        let subject = Subject {
            common_name: "system:node:a".to_owned(),
            organization: Some("system:nodes".to_owned()),
            addresses: vec!["10.0.0.7".to_owned(), "a".to_owned()],
        };
        let last = ca.issue(&subject).unwrap();
        let (proof, key_pem) = RenewalProof::make(&last).unwrap();
        let (found, validity) = proof.check(&verifier).unwrap();
        assert_eq!(found, subject);
        assert!(!validity.is_due(SystemTime::now()));
        let next = ca.sign(&proof.request_pem, &found).unwrap();
        let next = Credential {
            certificate_pem: next,
            key_pem,
        };
        crate::ReloadableCertificate::new(&next).unwrap();

        let other = ca.issue(&subject).unwrap();
        let stolen = RenewalProof {
            certificate_pem: other.certificate_pem,
            ..proof.clone()
        };
        assert!(matches!(stolen.check(&verifier), Err(ProofError::Unsigned)));
        let foreign = CertificateAuthority::generate("trireme-cluster").unwrap();
        let foreign = RenewalProof::make(&foreign.issue(&subject).unwrap())
            .unwrap()
            .0;
        assert!(matches!(
            foreign.check(&verifier),
            Err(ProofError::Foreign(_))
        ));
    }

    #[test]
    fn certificate_from_the_future_can_be_renewed() {
        let ca = CertificateAuthority::generate("trireme-cluster").unwrap();
        let verifier =
            OptionalClientAuth::new(crate::TrustStore::of(ca.certificate_pem()).unwrap());
        let now = SystemTime::now();
        let future = now + crate::CERTIFICATE_LIFETIME * 5;
        let last = ca.issue_at(&Subject::default(), future).unwrap();

        let (proof, _) = RenewalProof::make(&last).unwrap();
        let (_, validity) = proof.check(&verifier).unwrap();
        assert!(!validity.contains(now) && validity.needs_renewal(now));
        assert!(validity.contains(future) && !validity.needs_renewal(future));
    }

    #[test]
    fn expired_certificate_can_be_renewed() {
        let ca = CertificateAuthority::generate("trireme-cluster").unwrap();
        let verifier =
            OptionalClientAuth::new(crate::TrustStore::of(ca.certificate_pem()).unwrap());
        let short = ca.with_lifetime(Duration::ZERO);
        let last = short.issue(&Subject::default()).unwrap();
        let chain = certificates(&last.certificate_pem).unwrap();
        std::thread::sleep(Duration::from_secs(2));
        assert!(verifier.verify_chain(&chain, UnixTime::now()).is_err());
        let (proof, _) = RenewalProof::make(&last).unwrap();
        let (_, validity) = proof.check(&verifier).unwrap();
        assert!(validity.is_expired(SystemTime::now()) && validity.is_due(SystemTime::now()));
    }
}
