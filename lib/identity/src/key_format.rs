//! Reads private keys in the formats that OpenSSL and cfssl write. `ring` reads only PKCS #8.

use rcgen::KeyPair;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::der;
use crate::parse::{AuthorityError, private_key};

/// The fields of the `AlgorithmIdentifier` of an RSA key: rsaEncryption, and no parameters.
const RSA: &[u8] = &[
    0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01, 0x05, 0x00,
];
/// The OID id-ecPublicKey. In an `AlgorithmIdentifier`, the curve follows it.
const ELLIPTIC_CURVE: &[u8] = &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
/// The tag of the field that names the curve in SEC 1.
const CURVE_TAG: u8 = 0xa0;

/// Parses a key in PKCS #8, PKCS #1 or SEC 1.
pub fn key_pair(pem: &str) -> Result<KeyPair, AuthorityError> {
    if pem.contains("ENCRYPTED PRIVATE KEY") || pem.contains("4,ENCRYPTED") {
        return Err(AuthorityError::KeyType);
    }
    let key = private_key(pem)?;
    let bytes = key.secret_der();
    let pkcs8 = match key {
        PrivateKeyDer::Pkcs1(_) => wrap(&[RSA], bytes),
        PrivateKeyDer::Sec1(_) => {
            let curve = curve_of(bytes).ok_or(AuthorityError::KeyType)?;
            wrap(&[ELLIPTIC_CURVE, curve], bytes)
        }
        _ => bytes.to_vec(),
    };
    KeyPair::try_from(&PrivatePkcs8KeyDer::from(pkcs8)).map_err(|_| AuthorityError::KeyType)
}

fn curve_of(sec1: &[u8]) -> Option<&[u8]> {
    let mut fields = der::elements(sec1)?.into_iter();
    der::content(fields.find(|field| field.first() == Some(&CURVE_TAG))?)
}

/// Returns the `PrivateKeyInfo` of PKCS #8 for a key.
fn wrap(algorithm: &[&[u8]], key: &[u8]) -> Vec<u8> {
    let version = der::element(der::INTEGER, &[&[0]]);
    let algorithm = der::element(der::SEQUENCE, algorithm);
    let key = der::element(der::OCTET_STRING, &[key]);
    der::element(der::SEQUENCE, &[&version, &algorithm, &key])
}
