//! Validates the Secret `istio-system/cacerts`, which holds a user's own mesh CA. Certificates from an inconsistent one
//! would be rejected by every proxy.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use trireme_model::istio::mesh_config::NAMESPACE;
use trireme_model::status::FieldError;
use x509_parser::certificate::X509Certificate;

use super::content::decoded_bytes;

/// The limit on intermediate CAs that the proxy's path validation has.
const MAX_INTERMEDIATES: usize = 6;

pub fn check(secret: &Value) -> Result<(), FieldError> {
    if secret["metadata"]["namespace"] != NAMESPACE || secret["metadata"]["name"] != "cacerts" {
        return Ok(());
    }
    let data = &secret["data"];
    let invalid = |key: &str, detail: &str| {
        FieldError::invalid(format!("data[{key}]"), "<secret contents redacted>", detail)
    };
    let [own, chain, roots] =
        ["ca-cert.pem", "cert-chain.pem", "root-cert.pem"].map(|key| certificates(&data[key]));
    let (own, chain, roots) = (parse(&own), parse(&chain), parse(&roots));
    let mut current = own.first().ok_or_else(|| {
        invalid(
            "ca-cert.pem",
            "must be the certificate of the mesh CA, in PEM",
        )
    })?;

    let may_sign = current
        .key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
    let is_root = current.subject() == current.issuer();
    let is_ca = current.is_ca() && may_sign;
    if !is_root && !is_ca {
        return Err(invalid(
            "ca-cert.pem",
            "must be a CA: issue it with basicConstraints=critical,CA:true and keyUsage=keyCertSign",
        ));
    }

    let key = PrivateKeyDer::from_pem_slice(&decoded_bytes(&data["ca-key.pem"])).ok();
    let key = key.and_then(|key| rustls::crypto::ring::sign::any_supported_type(&key).ok());
    if key.is_none_or(|key| key.public_key().as_deref() != Some(current.public_key().raw)) {
        return Err(invalid(
            "ca-key.pem",
            "must be the unencrypted private key of ca-cert.pem",
        ));
    }
    if data["root-cert.pem"].is_null() {
        return Ok(());
    }

    for _ in 0..MAX_INTERMEDIATES {
        if roots
            .iter()
            .any(|root| root.public_key() == current.public_key() || has_issued(root, current))
        {
            return Ok(());
        }
        match own
            .iter()
            .chain(&chain)
            .find(|issuer| has_issued(issuer, current))
        {
            Some(issuer) => current = issuer,
            None => break,
        }
    }
    Err(invalid(
        "root-cert.pem",
        "must contain the root CA to which ca-cert.pem leads through cert-chain.pem",
    ))
}

fn certificates(entry: &Value) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(&decoded_bytes(entry))
        .flatten()
        .collect()
}

fn parse<'a>(certificates: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    let parsed = certificates
        .iter()
        .flat_map(|der| x509_parser::parse_x509_certificate(der));
    parsed.map(|(_, certificate)| certificate).collect()
}

fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    issuer.subject() == certificate.issuer()
        && certificate
            .verify_signature(Some(issuer.public_key()))
            .is_ok()
}
