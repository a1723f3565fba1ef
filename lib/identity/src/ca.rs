//! Certificate authorities (CAs) of the cluster.
//!
//! There are two root CAs. The cluster CA issues API credentials for servers, nodes and users. The peer CA issues the
//! credentials for Raft traffic between servers. The CAs are separate so that no API credential grants access to the
//! Raft port.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SerialNumber,
};

use crate::bundle::subject_key_id;
use crate::parse::{AuthorityError, with_first_certificate};
use crate::trust::TrustStore;
use crate::{der, key_format, revocation};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Default lifetime of issued certificates.
pub const CERTIFICATE_LIFETIME: Duration = DAY.saturating_mul(365);
/// Lifetime of a root certificate: ten years, as in kubeadm.
const ROOT_LIFETIME: Duration = DAY.saturating_mul(3650);
/// Certificates are backdated by this much, to tolerate machines whose clock is behind.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// A certificate authority: a root certificate and its key. After a CA rotation, its certificate bundle also contains
/// the previous root certificates. It then also contains cross-signed certificates, in which each previous root signs
/// its successor.
#[derive(Clone)]
pub struct CertificateAuthority {
    issuer: Arc<Issuer<'static, KeyPair>>,
    /// The DER of the CA's subject. The `rcgen` crate drops repeated attributes, such as the `DC` of Active Directory.
    subject: Vec<u8>,
    epoch: Epoch,
    certificate_pem: String,
    key_pem: String,
    /// Lifetime of the certificates that this CA issues.
    pub(crate) lifetime: Duration,
}

/// The source of the [epoch](crate::Revocations) of the certificates that a CA issues.
#[derive(Clone)]
enum Epoch {
    Fixed(u64),
    Current(Arc<TrustStore>),
}

/// A certificate chain (leaf first) and its private key, both PEM.
#[derive(Clone)]
pub struct Credential {
    pub certificate_pem: String,
    pub key_pem: String,
}

/// The subject and subject alternative names of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The certificate's common name (CN), which Kubernetes interprets as the user name.
    pub common_name: String,
    /// The certificate's organization (O), which Kubernetes interprets as the user's group. Only one is supported,
    /// because the `rcgen` crate keeps only one attribute of each type. No built-in identity needs two groups.
    pub organization: Option<String>,
    /// IP addresses and DNS names for server authentication; empty for a client certificate.
    pub addresses: Vec<String>,
}

impl CertificateAuthority {
    /// Generates a new self-signed root CA.
    pub fn generate(common_name: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate_pem = root(common_name).self_signed(&key)?.pem();
        Self::from_pem(&certificate_pem, &key.serialize_pem())
    }

    /// Creates the successor of this CA for a CA rotation. The old CA cross-signs the new CA's certificate. Every chain
    /// that the new CA issues includes that cross-signed certificate, so clients that trust only the old CA also accept
    /// it. Certificates that the old CA issued stay valid.
    pub fn rotate(&self, common_name: &str) -> Result<Self, AuthorityError> {
        let next = Self::generate(common_name)?;
        let cross_signed = self.cross_sign(&next)?;
        let all = [&next.certificate_pem, &cross_signed, &self.certificate_pem];
        let bundle = all.map(|pem| pem.trim_end()).join("\n") + "\n";
        Ok(Self::from_pem(&bundle, &next.key_pem)?.with_lifetime(self.lifetime))
    }

    /// Returns a certificate for the name and key of `other`, with which clients that trust only this CA accept the
    /// certificates of `other`.
    pub fn cross_sign(&self, other: &Self) -> Result<String, AuthorityError> {
        let mut parameters = root("");
        parameters.use_authority_key_identifier_extension = true;
        let key_id = with_first_certificate(&other.certificate_pem, |certificate| {
            subject_key_id(certificate).map(<[u8]>::to_vec)
        })?;
        if let Some(id) = key_id {
            parameters.key_identifier_method = KeyIdMethod::PreSpecified(id);
        }
        self.certify(&parameters, other.issuer.key(), Some(&other.subject))
    }

    /// Returns this CA with the previous CAs removed from its bundle. Certificates that the previous CAs issued are
    /// then no longer trusted.
    pub fn without_predecessors(&self) -> Result<Self, AuthorityError> {
        const END: &str = "-----END CERTIFICATE-----\n";
        let first = self
            .certificate_pem
            .find(END)
            .map_or("", |at| &self.certificate_pem[..at + END.len()]);
        Ok(Self::from_pem(first, &self.key_pem)?.with_lifetime(self.lifetime))
    }

    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, AuthorityError> {
        let key = key_format::key_pair(key_pem)?;
        let subject = with_first_certificate(certificate_pem, |certificate| {
            certificate.subject().as_raw().to_vec()
        })?;
        Ok(Self {
            issuer: Arc::new(Issuer::from_ca_cert_pem(certificate_pem, key)?),
            subject,
            epoch: Epoch::Fixed(0),
            certificate_pem: certificate_pem.to_owned(),
            key_pem: key_pem.to_owned(),
            lifetime: CERTIFICATE_LIFETIME,
        })
    }

    /// Sets the lifetime of the certificates that this CA issues.
    #[must_use]
    pub fn with_lifetime(self, lifetime: Duration) -> Self {
        CertificateAuthority { lifetime, ..self }
    }

    /// Sets the [epoch](crate::Revocations) of the certificates that this CA issues.
    #[must_use]
    pub fn with_epoch(self, epoch: u64) -> Self {
        let epoch = Epoch::Fixed(epoch);
        CertificateAuthority { epoch, ..self }
    }

    /// Gives each certificate the epoch that `trust` requires for its name when it is issued.
    #[must_use]
    pub fn with_epochs_of(self, trust: Arc<TrustStore>) -> Self {
        let epoch = Epoch::Current(trust);
        CertificateAuthority { epoch, ..self }
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue(&self, subject: &Subject) -> Result<Credential, AuthorityError> {
        self.issue_at(subject, SystemTime::now())
    }

    /// Like [`issue`](Self::issue), with a lifetime that starts at `now`.
    pub fn issue_at(
        &self,
        subject: &Subject,
        now: SystemTime,
    ) -> Result<Credential, AuthorityError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = leaf(subject, self.lifetime)?;
        parameters.serial_number = Some(self.serial_number(&subject.common_name)?);
        set_validity_at(&mut parameters, self.lifetime, now);
        let certificate = self.certify(&parameters, &key, None)?;
        Ok(Credential {
            certificate_pem: self.chain(&certificate),
            key_pem: key.serialize_pem(),
        })
    }

    /// Generates a key and issues a SPIFFE workload certificate for it. The certificate has an empty subject and `uri`
    /// as its only SAN. It is valid for both client and server authentication.
    pub fn issue_spiffe(&self, uri: &str) -> Result<Credential, AuthorityError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = self.certify(&self.spiffe_params(uri)?, &key, None)?;
        Ok(Credential {
            certificate_pem: self.chain(&certificate),
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a SPIFFE workload certificate for the public key of a CSR. The rest of the CSR is ignored.
    pub fn sign_spiffe(&self, request_pem: &str, uri: &str) -> Result<String, AuthorityError> {
        let request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let certificate = self.certify(&self.spiffe_params(uri)?, &request.public_key, None)?;
        Ok(self.chain(&certificate))
    }

    fn spiffe_params(&self, uri: &str) -> Result<CertificateParams, AuthorityError> {
        let mut parameters = leaf(&Subject::default(), self.lifetime)?;
        let usages = &mut parameters.extended_key_usages;
        usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        let name = uri.try_into().map_err(|_| AuthorityError::Address {
            address: uri.to_owned(),
        })?;
        parameters.subject_alt_names.push(SanType::URI(name));
        Ok(parameters)
    }

    /// Issues a certificate for the public key of a CSR. The subject and addresses always come from `subject`, never
    /// from the CSR.
    pub fn sign(&self, request_pem: &str, subject: &Subject) -> Result<String, AuthorityError> {
        let request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let mut parameters = leaf(subject, self.lifetime)?;
        parameters.serial_number = Some(self.serial_number(&subject.common_name)?);
        let certificate = self.certify(&parameters, &request.public_key, None)?;
        Ok(self.chain(&certificate))
    }

    pub(crate) fn serial_number(&self, name: &str) -> Result<SerialNumber, AuthorityError> {
        let epoch = match &self.epoch {
            Epoch::Fixed(epoch) => *epoch,
            Epoch::Current(trust) => trust.revocations().epoch(name),
        };
        Ok(revocation::serial_number(epoch)?.into())
    }

    /// Signs a certificate and returns it as PEM. `subject` is DER, and replaces the subject in `parameters`.
    pub(crate) fn certify(
        &self,
        parameters: &CertificateParams,
        key: &impl PublicKeyData,
        subject: Option<&[u8]>,
    ) -> Result<String, AuthorityError> {
        /// The indexes of the fields in `TBSCertificate`.
        const ISSUER: usize = 3;
        const SUBJECT: usize = 5;

        let certificate = parameters.signed_by(key, &self.issuer)?;
        let mut fields = vec![(ISSUER, &self.subject[..])];
        fields.extend(subject.map(|subject| (SUBJECT, subject)));
        let signed = der::with_fields(certificate.der(), &fields, self.issuer.key())?;
        Ok(der::pem("CERTIFICATE", &signed))
    }

    pub(crate) fn chain(&self, leaf_pem: &str) -> String {
        format!("{}\n{}", leaf_pem.trim_end(), self.certificate_pem)
    }
}

/// Generates a private key and a CSR for it, and returns them in that order as PEM. The CSR carries no identity,
/// because the CA that signs it chooses the subject.
pub fn certificate_request() -> Result<(String, String), AuthorityError> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let parameters = CertificateParams::default();
    let request = parameters.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

/// Generates a private key for signing service account tokens (ES256).
pub fn signing_key_pem() -> Result<String, AuthorityError> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

fn name(common_name: &str, organization: Option<&str>) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    if let Some(organization) = organization {
        distinguished.push(DnType::OrganizationName, organization);
    }
    if !common_name.is_empty() {
        distinguished.push(DnType::CommonName, common_name);
    }
    distinguished
}

fn root(common_name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = name(common_name, None);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    set_validity(&mut parameters, ROOT_LIFETIME);
    parameters
}

fn leaf(subject: &Subject, lifetime: Duration) -> Result<CertificateParams, AuthorityError> {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = name(&subject.common_name, subject.organization.as_deref());
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !subject.addresses.is_empty() {
        parameters
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    for address in &subject.addresses {
        let san = match address.parse::<IpAddr>() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => {
                let dns = address.as_str().try_into();
                SanType::DnsName(dns.map_err(|_| AuthorityError::Address {
                    address: address.clone(),
                })?)
            }
        };
        parameters.subject_alt_names.push(san);
    }
    set_validity(&mut parameters, lifetime);
    Ok(parameters)
}

pub(crate) fn set_validity(parameters: &mut CertificateParams, lifetime: Duration) {
    set_validity_at(parameters, lifetime, SystemTime::now());
}

fn set_validity_at(parameters: &mut CertificateParams, lifetime: Duration, now: SystemTime) {
    parameters.not_before = (now - CLOCK_SKEW).into();
    parameters.not_after = (now + lifetime).into();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::certificates;

    #[test]
    fn signing_ignores_the_csr_subject() -> Result<(), AuthorityError> {
        let ca = CertificateAuthority::generate("trireme-cluster")?;
        let (_key, request) = certificate_request()?;
        let subject = Subject {
            common_name: "system:node:a".to_owned(),
            organization: Some("system:nodes".to_owned()),
            addresses: vec!["10.0.0.7".to_owned(), "a.example".to_owned()],
        };
        let chain = certificates(&ca.sign(&request, &subject)?)?;
        assert_eq!(
            chain.len(),
            2,
            "the chain should contain the leaf and the root"
        );
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).expect("DER");
        let text = leaf.subject().to_string();
        assert!(text.contains("CN=system:node:a"), "{text}");
        assert!(text.contains("O=system:nodes"), "{text}");
        Ok(())
    }

    #[test]
    fn rejects_invalid_address() -> Result<(), AuthorityError> {
        let ca = CertificateAuthority::generate("trireme-cluster")?;
        let subject = Subject {
            common_name: "x".to_owned(),
            addresses: vec!["höst".to_owned()],
            ..Subject::default()
        };
        assert!(matches!(
            ca.issue(&subject),
            Err(AuthorityError::Address { .. })
        ));
        Ok(())
    }

    #[test]
    fn ca_round_trips_through_pem() -> Result<(), AuthorityError> {
        let ca = CertificateAuthority::generate("trireme-cluster")?;
        let again = CertificateAuthority::from_pem(ca.certificate_pem(), ca.key_pem())?;
        assert_eq!(ca.certificate_pem(), again.certificate_pem());
        Ok(())
    }
}
