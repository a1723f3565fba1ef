//! Certificate signing requests (PKCS #10): parsing, and issuing a certificate with the requested subject and names.

use std::net::IpAddr;
use std::time::Duration;

use rcgen::{
    CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    SanType, SubjectPublicKeyInfo,
};
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

use crate::ca::{CertificateAuthority, set_validity};
use crate::der;
use crate::parse::AuthorityError;

/// How long before its signing a certificate becomes valid. Clients expect the value of Kubernetes' signers.
const BACKDATE: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub enum CsrError {
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    Pem,
    #[error("failed to parse the certificate request: {0}")]
    Unreadable(String),
    #[error(
        "the signature of the certificate request does not match the public key in the request"
    )]
    Unsigned,
    #[error("the certificate request has {0} common names; at most one is allowed")]
    Names(usize),
}

/// A parsed CSR whose signature was verified, which proves possession of the key.
#[derive(Clone, Debug)]
pub struct Csr {
    /// The raw DER encoding of the CSR's subject, which is copied unchanged into the issued certificate. The subject
    /// cannot be rebuilt with the `rcgen` crate, which writes at most one organization.
    subject: Vec<u8>,
    key: SubjectPublicKeyInfo,
    pub common_name: String,
    pub organizations: Vec<String>,
    pub dns_names: Vec<String>,
    pub ip_addresses: Vec<IpAddr>,
    pub email_addresses: Vec<String>,
    pub uris: Vec<String>,
}

fn unreadable(error: impl ToString) -> CsrError {
    CsrError::Unreadable(error.to_string())
}

/// Decodes the attributes of a CSR's subject, such as its organizations, as strings. An attribute that cannot be
/// decoded is an error. Skipping it would be unsafe, because another X.509 parser might decode it and treat it as part
/// of the identity.
fn attribute_strings<'a, 'b: 'a>(
    all: impl Iterator<Item = &'a AttributeTypeAndValue<'b>>,
) -> Result<Vec<String>, CsrError> {
    all.map(|attribute| attribute.as_str().map(str::to_owned).map_err(unreadable))
        .collect()
}

impl Csr {
    pub fn from_pem(pem: &str) -> Result<Csr, CsrError> {
        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes());
        let der = der.map_err(|_| CsrError::Pem)?;
        let (_, parsed) = X509CertificationRequest::from_der(&der).map_err(unreadable)?;
        parsed.verify_signature().map_err(|_| CsrError::Unsigned)?;
        let info = &parsed.certification_request_info;
        let mut common_names = attribute_strings(info.subject.iter_common_name())?;
        if common_names.len() > 1 {
            return Err(CsrError::Names(common_names.len()));
        }
        let mut request = Csr {
            subject: info.subject.as_raw().to_vec(),
            key: SubjectPublicKeyInfo::from_der(info.subject_pki.raw).map_err(unreadable)?,
            common_name: common_names.pop().unwrap_or_default(),
            organizations: attribute_strings(info.subject.iter_organization())?,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            email_addresses: Vec::new(),
            uris: Vec::new(),
        };
        for extension in parsed.requested_extensions().into_iter().flatten() {
            if let ParsedExtension::SubjectAlternativeName(names) = extension {
                for name in &names.general_names {
                    request.add(name)?;
                }
            }
        }
        Ok(request)
    }

    fn add(&mut self, name: &GeneralName<'_>) -> Result<(), CsrError> {
        match name {
            GeneralName::DNSName(name) => self.dns_names.push((*name).to_owned()),
            GeneralName::RFC822Name(name) => self.email_addresses.push((*name).to_owned()),
            GeneralName::URI(name) => self.uris.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => self.ip_addresses.push(match bytes.len() {
                4 => IpAddr::from(<[u8; 4]>::try_from(*bytes).map_err(unreadable)?),
                _ => IpAddr::from(<[u8; 16]>::try_from(*bytes).map_err(unreadable)?),
            }),
            other => {
                return Err(unreadable(format!(
                    "{other}: unsupported type of subject alternative name"
                )));
            }
        }
        Ok(())
    }

    fn names(&self) -> Result<Vec<SanType>, AuthorityError> {
        let mut names = Vec::new();
        for name in &self.dns_names {
            names.push(SanType::DnsName(name.as_str().try_into()?));
        }
        for address in &self.ip_addresses {
            names.push(SanType::IpAddress(*address));
        }
        for address in &self.email_addresses {
            names.push(SanType::Rfc822Name(address.as_str().try_into()?));
        }
        for uri in &self.uris {
            names.push(SanType::URI(uri.as_str().try_into()?));
        }
        Ok(names)
    }
}

impl CertificateAuthority {
    /// Issues a certificate with the subject and all subject alternative names in `request`. The caller must already
    /// have authorized the subject and the names. `usages` are Kubernetes key usage names. The lifetime is capped at
    /// this CA's default lifetime.
    pub fn sign_csr(
        &self,
        request: &Csr,
        usages: &[String],
        lifetime: Option<Duration>,
    ) -> Result<String, AuthorityError> {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.use_authority_key_identifier_extension = true;
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.subject_alt_names = request.names()?;
        parameters.serial_number = Some(self.serial_number(&request.common_name)?);
        for usage in usages {
            let extended = match usage.as_str() {
                "client auth" => ExtendedKeyUsagePurpose::ClientAuth,
                "server auth" => ExtendedKeyUsagePurpose::ServerAuth,
                other => {
                    parameters.key_usages.push(match other {
                        "digital signature" => KeyUsagePurpose::DigitalSignature,
                        "key encipherment" => KeyUsagePurpose::KeyEncipherment,
                        _ => return Err(AuthorityError::Usage(other.to_owned())),
                    });
                    continue;
                }
            };
            parameters.extended_key_usages.push(extended);
        }

        let lifetime = lifetime.map_or(self.lifetime, |requested| requested.min(self.lifetime));
        set_validity(&mut parameters, lifetime);
        parameters.not_before = parameters.not_after - lifetime - BACKDATE;
        self.certify(&parameters, &request.key, Some(&request.subject))
    }
}

/// Generates a private key and a CSR for a user with any number of groups, and returns them in that order as PEM.
pub fn user_request(user: &str, groups: &[String]) -> Result<(String, String), AuthorityError> {
    const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
    const ORGANIZATION: &[u8] = &[0x55, 0x04, 0x0a];
    /// Index of the subject in `CertificationRequestInfo`.
    const SUBJECT: usize = 1;

    let attribute = |oid: &[u8], value: &str| {
        let oid = der::element(der::OBJECT_IDENTIFIER, &[oid]);
        let value = der::element(der::UTF8_STRING, &[value.as_bytes()]);
        der::element(der::SET, &[&der::element(der::SEQUENCE, &[&oid, &value])])
    };
    let organizations = groups
        .iter()
        .flat_map(|group| attribute(ORGANIZATION, group));
    let organizations: Vec<u8> = organizations.collect();
    let subject = der::element(
        der::SEQUENCE,
        &[&organizations, &attribute(COMMON_NAME, user)],
    );

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let request = CertificateParams::default().serialize_request(&key)?;
    let request = der::with_fields(request.der(), &[(SUBJECT, &subject)], &key)?;
    Ok((
        key.serialize_pem(),
        der::pem("CERTIFICATE REQUEST", &request),
    ))
}

#[cfg(test)]
mod tests {
    use crate::der::{BIT_STRING, SEQUENCE, element, elements};
    use std::time::SystemTime;

    use rcgen::{DnType, KeyPair};
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::parse::certificates;
    use crate::trust::TrustStore;
    use crate::untrusted_clients::OptionalClientAuth;
    use crate::validity::Validity;

    /// A CSR for the user `eve` with two organizations (groups). It was generated with `openssl req -new -newkey ec
    /// -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /O=red/O=blue/CN=eve`.
    const TWO_GROUPS: &str = include_str!("request.pem");

    fn usages() -> Vec<String> {
        ["client auth", "digital signature"]
            .map(str::to_owned)
            .to_vec()
    }

    #[test]
    fn certificate_contains_requested_subject() {
        let ca = CertificateAuthority::generate("trireme-cluster").unwrap();
        let request = Csr::from_pem(TWO_GROUPS).unwrap();
        assert_eq!(request.common_name, "eve");
        assert_eq!(request.organizations, ["red", "blue"]);
        let hour = Duration::from_secs(3600);
        let pem = ca.sign_csr(&request, &usages(), Some(hour)).unwrap();
        let chain = certificates(&pem).unwrap();
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).unwrap();
        assert_eq!(leaf.subject().to_string(), "O=red, O=blue, CN=eve");
        let verifier = OptionalClientAuth::new(TrustStore::of(ca.certificate_pem()).unwrap());
        verifier.verify_chain(&chain, UnixTime::now()).unwrap();
        assert!(Validity::of(&pem).unwrap().ends <= SystemTime::now() + hour);
        let again = ca.sign_csr(&request, &usages(), None).unwrap();
        assert_ne!(certificates(&again).unwrap()[0], chain[0]);
        let any = ["any".to_owned()];
        assert!(matches!(
            ca.sign_csr(&request, &any, None),
            Err(AuthorityError::Usage(_))
        ));
    }

    #[test]
    fn sans_are_parsed_and_only_one_common_name_is_allowed() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut parameters = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let address = IpAddr::from([10, 0, 0, 7]);
        let names = &mut parameters.subject_alt_names;
        names.push(SanType::IpAddress(address));
        let pem = parameters.serialize_request(&key).unwrap().pem().unwrap();
        let request = Csr::from_pem(&pem).unwrap();
        assert_eq!(request.dns_names, ["a.example"]);
        assert_eq!(request.ip_addresses, [address]);
        // Add a second common name. Specify it by OID, so that rcgen treats it as a different attribute type and keeps
        // both common names.
        let common_name = DnType::CustomDnType(vec![2, 5, 4, 3]);
        parameters.distinguished_name.push(common_name, "other");
        let pem = parameters.serialize_request(&key).unwrap().pem().unwrap();
        assert!(matches!(Csr::from_pem(&pem), Err(CsrError::Names(2))));
        assert!(matches!(Csr::from_pem("x"), Err(CsrError::Pem)));
        let forged = TWO_GROUPS.replacen("MIH", "MIJ", 1);
        assert!(Csr::from_pem(&forged).is_err());
    }

    #[test]
    fn der_elements_round_trip() {
        for length in [0, 1, 127, 128, 255, 256, 70_000] {
            let content = vec![7; length];
            let inner = element(BIT_STRING, &[&content]);
            let outer = element(SEQUENCE, &[&inner, &inner]);
            assert_eq!(elements(&outer).unwrap(), [&inner[..], &inner[..]]);
            assert_eq!(elements(&outer[..outer.len() - 1]), None);
        }
    }
}
