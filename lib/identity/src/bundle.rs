//! CA bundles. The first certificate of a bundle is the CA that signs.

use std::collections::BTreeSet;

use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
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

/// Moves the roots of a chain behind its other certificates. The leaf stays first.
///
/// After a rotation, a chain has the new CA both as a root, which join tokens pin, and cross-signed by its predecessor.
/// OpenSSL tries only the first of them, so a client that trusts the predecessor needs the cross-signed one first.
pub(crate) fn move_roots_last(chain: &mut [CertificateDer<'static>]) {
    if let Some((_leaf, issuers)) = chain.split_first_mut() {
        issuers.sort_by_key(|der| {
            parse_x509_certificate(der).is_ok_and(|(_, certificate)| is_root(&certificate))
        });
    }
}

pub(crate) fn subject_key_id<'a>(certificate: &X509Certificate<'a>) -> Option<&'a [u8]> {
    let mut extensions = certificate.iter_extensions();
    extensions.find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

/// Returns true for a self-signed certificate. Also compares the key IDs, because a CA can have the same name as the
/// predecessor that has cross-signed it.
fn is_root(certificate: &X509Certificate<'_>) -> bool {
    let mut extensions = certificate.iter_extensions();
    let issuer_key = extensions.find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0),
        _ => None,
    });
    certificate.issuer().as_raw() == certificate.subject().as_raw()
        && (issuer_key.is_none() || issuer_key == subject_key_id(certificate))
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

    #[test]
    fn cross_signed_ca_precedes_the_roots() {
        for next_name in ["next", "first"] {
            let first = CertificateAuthority::generate("first").unwrap();
            let issued = first.rotate(next_name).unwrap().issue(&Subject::default());
            let mut chain = certificates(&issued.unwrap().certificate_pem).unwrap();
            let [leaf, next, cross_signed, previous] = chain.clone().try_into().unwrap();

            move_roots_last(&mut chain);
            assert_eq!(chain, [leaf, cross_signed, next, previous]);
        }
    }
}
