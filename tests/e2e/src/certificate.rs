//! Issues client certificates for negative authentication tests, such as expired certificates or certificates from an
//! untrusted CA.

use std::path::Path;

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, date_time_ymd,
};

use crate::rest::Credential;

/// A CA that signs user certificates.
pub struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    certificate_pem: String,
}

impl TestCa {
    /// Creates a CA that no cluster trusts.
    pub fn untrusted() -> Result<Self> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = common_name("unrelated CA");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate_pem = parameters.self_signed(&key)?.pem();
        Ok(Self {
            issuer: Issuer::new(parameters, key),
            certificate_pem,
        })
    }

    /// Loads a cluster's CA from the data directory of one of its servers.
    pub fn of_server(data: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = data.join("tls").join(name);
            std::fs::read_to_string(&path).with_context(|| path.display().to_string())
        };
        let key = KeyPair::from_pem(&read("ca-key.pem")?)?;
        let certificate_pem = read("ca.pem")?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_pem(&certificate_pem, key)?,
            certificate_pem,
        })
    }

    /// Returns the CA certificate as PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Issues a client certificate for `user`, and writes the certificate and its key to files in the directory
    /// `scratch`. If `expired` is true, the certificate's validity period is already over.
    pub fn issue(&self, user: &str, expired: bool, scratch: &Path) -> Result<Credential> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = common_name(user);
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        parameters.not_before = date_time_ymd(2020, 1, 1);
        parameters.not_after = date_time_ymd(if expired { 2021 } else { 4096 }, 1, 1);
        let signed = parameters.signed_by(&key, &self.issuer)?;
        let certificate = scratch.join(format!("{user}.pem"));
        let key_file = scratch.join(format!("{user}-key.pem"));
        std::fs::write(&certificate, signed.pem())?;
        std::fs::write(&key_file, key.serialize_pem())?;
        Ok(Credential::Certificate {
            certificate,
            key: key_file,
        })
    }
}

fn common_name(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}
