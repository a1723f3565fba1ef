//! Writes elliptic curve keys in the format of SEC 1 (RFC 5915).
//!
//! The fabric8 client, which Spark, Flink and Jenkins use, takes every key in the format of PKCS #8 for an RSA key.

use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;

use crate::der;

/// The DER of a P-256 key in PKCS #8, up to the private key.
const PKCS8_PREFIX: &[u8] = &[
    0x30, 0x81, 0x87, 0x02, 0x01, 0x00, // PrivateKeyInfo, version 0
    0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, // id-ecPublicKey
    0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, // prime256v1
    0x04, 0x6d, 0x30, 0x6b, 0x02, 0x01, 0x01, 0x04, 0x20, // ECPrivateKey, version 1
];
/// The DER of a P-256 key in SEC 1, up to the private key.
const SEC1_PREFIX: &[u8] = &[0x30, 0x77, 0x02, 0x01, 0x01, 0x04, 0x20];
/// The field `parameters`, which names the curve. It is between the private key and the public key.
const CURVE: &[u8] = &[
    0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07,
];
const PRIVATE_KEY_BYTES: usize = 32;

/// Converts a P-256 key that this crate has generated to an `EC PRIVATE KEY`. Other keys are returned unchanged.
pub fn to_sec1(key_pem: &str) -> String {
    match sec1_der(key_pem) {
        Some(key) => der::pem("EC PRIVATE KEY", &key),
        None => key_pem.to_owned(),
    }
}

fn sec1_der(key_pem: &str) -> Option<Vec<u8>> {
    let pkcs8 = PrivatePkcs8KeyDer::from_pem_slice(key_pem.as_bytes()).ok()?;
    let keys = pkcs8.secret_pkcs8_der().strip_prefix(PKCS8_PREFIX)?;
    let (private_key, public_key) = keys.split_at_checked(PRIVATE_KEY_BYTES)?;
    Some([SEC1_PREFIX, private_key, CURVE, public_key].concat())
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;
    use rustls_pki_types::PrivateKeyDer;

    use super::*;

    #[test]
    fn rustls_reads_the_converted_key() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let converted = to_sec1(&key.serialize_pem());
        assert_eq!(to_sec1(&converted), converted);

        let der = PrivateKeyDer::from_pem_slice(converted.as_bytes()).unwrap();
        assert!(matches!(der, PrivateKeyDer::Sec1(_)));
        let signer = rustls::crypto::ring::sign::any_ecdsa_type(&der).unwrap();
        assert_eq!(*signer.public_key().unwrap(), key.subject_public_key_info());
    }
}
