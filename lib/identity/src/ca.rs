//! Certificate authorities (CAs) of the cluster.
//!
//! There are two root CAs. The cluster CA issues API credentials for servers, nodes and users. The peer CA issues the
//! credentials for Raft traffic between servers. The CAs are separate so that no API credential grants access to the
//! Raft port.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certificate::X509Certificate;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Default lifetime of issued certificates.
pub const CERTIFICATE_LIFETIME: Duration = DAY.saturating_mul(365);
/// Lifetime of a root certificate: ten years, as in kubeadm.
const ROOT_LIFETIME: Duration = DAY.saturating_mul(3650);
/// Certificates are backdated by this much, to tolerate machines whose clock is behind.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("certificate operation failed: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("{what} is not valid PEM: {cause}")]
    Pem { what: &'static str, cause: String },
    #[error(
        "cannot issue a certificate for {address:?}: it is neither an IP address nor a DNS name"
    )]
    Address { address: String },
    #[error("cannot issue a certificate for the unsupported key usage {0:?}")]
    Usage(String),
    #[error("invalid certificate: {0}")]
    Tls(#[from] rustls::Error),
}

/// A certificate authority: a root certificate and its key. After a CA rotation, its certificate bundle also contains
/// the previous root certificates. It then also contains cross-signed certificates, in which each previous root signs
/// its successor.
pub struct CertificateAuthority {
    pub(crate) issuer: Issuer<'static, KeyPair>,
    certificate_pem: String,
    key_pem: String,
    /// Lifetime of the certificates that this CA issues.
    pub(crate) lifetime: Duration,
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
        let key = KeyPair::generate()?;
        let certificate_pem = root(common_name).self_signed(&key)?.pem();
        Self::from_pem(&certificate_pem, &key.serialize_pem())
    }

    /// Creates the successor of this CA for a CA rotation. The old CA cross-signs the new CA's certificate. Every chain
    /// that the new CA issues includes that cross-signed certificate, so clients that trust only the old CA also accept
    /// it. Certificates that the old CA issued stay valid.
    pub fn rotate(&self, common_name: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::generate()?;
        let parameters = root(common_name);
        let self_signed = parameters.self_signed(&key)?.pem();
        let cross_signed = parameters.signed_by(&key, &self.issuer)?.pem();
        let all = [&self_signed, &cross_signed, &self.certificate_pem].map(|pem| pem.trim_end());
        let next = Self::from_pem(&(all.join("\n") + "\n"), &key.serialize_pem())?;
        Ok(next.with_lifetime(self.lifetime))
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
        let key = KeyPair::from_pem(key_pem)?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_pem(certificate_pem, key)?,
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
        let key = KeyPair::generate()?;
        let mut parameters = leaf(subject, self.lifetime)?;
        set_validity_at(&mut parameters, self.lifetime, now);
        let certificate = parameters.signed_by(&key, &self.issuer)?;
        Ok(Credential {
            certificate_pem: self.chain(&certificate.pem()),
            key_pem: key.serialize_pem(),
        })
    }

    /// Generates a key and issues a SPIFFE workload certificate for it. The certificate has an empty subject and `uri`
    /// as its only SAN. It is valid for both client and server authentication.
    pub fn issue_spiffe(&self, uri: &str) -> Result<Credential, AuthorityError> {
        let key = KeyPair::generate()?;
        let certificate = self.spiffe_params(uri)?.signed_by(&key, &self.issuer)?;
        Ok(Credential {
            certificate_pem: self.chain(&certificate.pem()),
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a SPIFFE workload certificate for the public key of a CSR. The rest of the CSR is ignored.
    pub fn sign_spiffe(&self, request_pem: &str, uri: &str) -> Result<String, AuthorityError> {
        let request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let certificate = self
            .spiffe_params(uri)?
            .signed_by(&request.public_key, &self.issuer)?;
        Ok(self.chain(&certificate.pem()))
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
        let certificate =
            leaf(subject, self.lifetime)?.signed_by(&request.public_key, &self.issuer)?;
        Ok(self.chain(&certificate.pem()))
    }

    pub(crate) fn chain(&self, leaf_pem: &str) -> String {
        format!("{}\n{}", leaf_pem.trim_end(), self.certificate_pem)
    }
}

/// Generates a private key and a CSR for it, and returns them in that order as PEM. The CSR carries no identity,
/// because the CA that signs it chooses the subject.
pub fn certificate_request() -> Result<(String, String), AuthorityError> {
    let key = KeyPair::generate()?;
    let parameters = CertificateParams::default();
    let request = parameters.serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

/// Generates a private key for signing service account tokens (ES256).
pub fn signing_key_pem() -> Result<String, AuthorityError> {
    Ok(KeyPair::generate()?.serialize_pem())
}

pub fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, AuthorityError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|cause| AuthorityError::Pem {
            what: "the certificate",
            cause: describe_pem_error(&cause),
        })
}

/// Describes a PEM error without the bytes that its own message lists, which may be part of a private key.
fn describe_pem_error(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => {
            "it is truncated: an END line is missing".to_owned()
        }
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line is malformed".to_owned(),
        other => other.to_string(),
    }
}

/// Parses the first certificate in `pem` and passes it to `read`.
pub(crate) fn with_first_certificate<T>(
    pem: &str,
    read: impl FnOnce(&X509Certificate<'_>) -> T,
) -> Result<T, AuthorityError> {
    let unreadable = |cause: String| AuthorityError::Pem {
        what: "the certificate",
        cause,
    };
    let all = certificates(pem)?;
    let first = all
        .first()
        .ok_or_else(|| unreadable("no certificate found".to_owned()))?;
    let parsed = x509_parser::parse_x509_certificate(first);
    let (_, parsed) = parsed.map_err(|error| unreadable(error.to_string()))?;
    Ok(read(&parsed))
}

/// Returns the common name of a certificate: the user or server that it identifies.
pub fn subject_common_name(pem: &str) -> Result<String, AuthorityError> {
    with_first_certificate(pem, |certificate| {
        let mut names = certificate.subject().iter_common_name();
        let name = names.next().and_then(|name| name.as_str().ok());
        name.unwrap_or_default().to_owned()
    })
}

pub fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, AuthorityError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|cause| AuthorityError::Pem {
        what: "the private key",
        cause: describe_pem_error(&cause),
    })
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
