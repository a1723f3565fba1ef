//! CA bundles. The first certificate of a bundle is the CA that signs.

use std::collections::BTreeSet;

use rustls_pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

use crate::der;
use crate::parse::{AuthorityError, certificates};

/// Returns each certificate of a bundle as PEM, without the text around it.
pub fn split_bundle(bundle_pem: &str) -> Result<Vec<String>, AuthorityError> {
    let all = certificates(bundle_pem)?;
    let pem = |certificate: &CertificateDer<'_>| der::pem("CERTIFICATE", certificate);
    Ok(all.iter().map(pem).collect())
}

/// Concatenates bundles, and keeps only the first occurrence of each certificate.
pub fn merge_bundles(bundles: &[&str]) -> Result<String, AuthorityError> {
    let mut merged = Vec::new();
    for bundle in bundles {
        for certificate in split_bundle(bundle)? {
            if !merged.contains(&certificate) {
                merged.push(certificate);
            }
        }
    }
    Ok(merged.concat())
}

/// Returns the CAs of a bundle that may issue client certificates.
///
/// If the cluster CA is an intermediate CA, the bundle also has its ancestors, because OpenSSL needs a root to verify a
/// server. They issue certificates for a whole company, which must not authenticate to the cluster. A predecessor that
/// has cross-signed a CA is not its ancestor: only the first certificate of each key counts.
pub(crate) fn without_ancestors(
    bundle: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let mut keys = BTreeSet::new();
    let mut ancestors = BTreeSet::new();
    for (_, certificate) in bundle.iter().flat_map(|der| parse_x509_certificate(der)) {
        let is_first = keys.insert(certificate.public_key().raw.to_vec());
        let issuer = certificate.issuer().as_raw();
        if is_first && issuer != certificate.subject().as_raw() {
            ancestors.insert(issuer.to_vec());
        }
    }

    let is_ancestor = |der: &CertificateDer<'_>| {
        parse_x509_certificate(der)
            .is_ok_and(|(_, certificate)| ancestors.contains(certificate.subject().as_raw()))
    };
    let others = bundle.iter().filter(|der| !is_ancestor(der));
    others.cloned().collect()
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::{CertificateAuthority, Subject, TrustStore};

    #[test]
    fn root_of_an_intermediate_ca_authenticates_no_client() {
        let company = CertificateAuthority::generate("company").unwrap();
        let own = CertificateAuthority::generate("cluster").unwrap();
        let certificate = company.cross_sign(&own).unwrap();
        let bundle = merge_bundles(&[&certificate, company.certificate_pem()]).unwrap();
        let intermediate = CertificateAuthority::from_pem(&bundle, own.key_pem()).unwrap();
        let successor = intermediate.rotate("successor").unwrap();

        for bundle in [&bundle, successor.certificate_pem()] {
            let trust = TrustStore::of(bundle).unwrap();
            let accepts = |ca: &CertificateAuthority| {
                let issued = ca.issue(&Subject::default()).unwrap();
                let chain = certificates(&issued.certificate_pem).unwrap();
                trust.verify_chain(&chain, UnixTime::now()).is_ok()
            };
            assert!(accepts(&intermediate));
            assert!(!accepts(&company));
        }
    }
}
