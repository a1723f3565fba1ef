//! Issues the mTLS certificates of mesh workloads.

use std::time::SystemTime;

use trireme_identity::{AuthorityError, CertificateAuthority, Validity};
use trireme_server_xds::mesh::CertificateRequest;

/// Issues a mesh workload's certificate. Returns the certificate chain and a newly generated private key, both in PEM
/// format. The returned key is empty if the workload sent a CSR.
pub(crate) fn issue(order: &CertificateRequest) -> Option<(Vec<u8>, Vec<u8>)> {
    // Every peer would reject the certificate. Without it, a running proxy keeps its own and a new pod stays unready.
    let validity = Validity::of(&String::from_utf8_lossy(&order.ca.certificate));
    if validity.is_ok_and(|validity| validity.is_expired(SystemTime::now())) {
        tracing::error!(
            identity = order.identity,
            "failed to issue a workload certificate: the mesh CA has expired"
        );
        return None;
    }
    let result = try_issue(order).inspect_err(|error| {
        tracing::error!(%error, identity = order.identity, "failed to issue a workload certificate");
    });
    result.ok()
}

fn try_issue(order: &CertificateRequest) -> Result<(Vec<u8>, Vec<u8>), AuthorityError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let CertificateRequest {
        ca: by, identity, ..
    } = order;
    let ca = CertificateAuthority::from_pem(&text(&by.certificate), &text(&by.private_key))?;
    let ca = ca.with_lifetime(order.lifetime);
    let (certificate, key) = match &order.csr {
        Some(request) => (ca.sign_spiffe(request, identity)?, String::new()),
        None => ca
            .issue_spiffe(identity)
            .map(|credential| (credential.certificate_pem, credential.key_pem))?,
    };
    let mut chain = certificate.into_bytes();
    chain.extend(&by.chain);
    Ok((chain, key.into_bytes()))
}

#[cfg(test)]
mod tests {
    use trireme_identity::{certificate_request, certificates};
    use trireme_mesh::SigningCa as Signing;
    use x509_parser::extensions::GeneralName;

    use super::*;

    #[test]
    fn certificate_contains_only_the_spiffe_identity() {
        let ca = CertificateAuthority::generate("cluster.local").unwrap();
        let by = Signing {
            certificate: ca.certificate_pem().into(),
            private_key: ca.key_pem().into(),
            chain: Vec::new(),
            roots: Vec::new(),
            in_use: true,
        };
        let identity = "spiffe://cluster.local/ns/shop/sa/reviews";
        let mut order = CertificateRequest {
            ca: by,
            identity: identity.to_owned(),
            lifetime: std::time::Duration::from_secs(60),
            csr: None,
        };
        assert!(!issue(&order).unwrap().1.is_empty());
        order.csr = Some("no request".to_owned());
        assert_eq!(issue(&order), None);
        order.csr = Some(certificate_request().unwrap().1);
        let (chain, key) = issue(&order).unwrap();
        assert!(key.is_empty(), "no key should be returned for a CSR");
        let chain = certificates(std::str::from_utf8(&chain).unwrap()).unwrap();
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).unwrap();
        assert_eq!(leaf.subject().to_string(), "");
        let names = leaf.subject_alternative_name().unwrap().unwrap();
        assert_eq!(names.value.general_names, [GeneralName::URI(identity)]);
        order.ca.private_key = b"none".to_vec();
        assert_eq!(issue(&order), None);
    }
}
