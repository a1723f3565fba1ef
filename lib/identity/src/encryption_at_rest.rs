//! Encryption at rest: authenticated encryption of stored values, each bound to its storage key.
//!
//! A value is encrypted with AES-256-GCM, with its storage key as associated data. A value that was modified or moved
//! to another storage key fails to decrypt.
//!
//! AES-GCM requires that no pair of key and nonce is ever used twice. This must hold over years of operation and across
//! servers that do not coordinate. Each value therefore has its own AES key, and the nonce is constant. The AES key is
//! derived with HMAC-SHA-256 from the encryption key and a 24-byte random salt, which is stored with the value. Among
//! 2^64 values, the probability of a salt collision is 2^-65, so no counter is needed and an encryption key has no
//! usage limit.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SecureRandom, SystemRandom};

use crate::parse::{AuthorityError, private_key};

/// Prefix of every encrypted value. It starts with a NUL byte, so it cannot be confused with the start of JSON or any
/// other text.
const MAGIC: &[u8] = b"\0se1";
/// Byte range, within an encrypted value, of the big-endian number that identifies which of the cluster's encryption
/// keys was used.
const NUMBER: std::ops::Range<usize> = 4..8;
const SALT: std::ops::Range<usize> = 8..32;
/// Fixed HMAC input for deriving an encryption key from a CA's private key. It separates this use of the private key
/// from any other (domain separation).
const PURPOSE: &[u8] = b"trireme: sealing of stored values";

/// The secret bytes of an encryption key.
pub type KeyMaterial = [u8; 32];

/// Encryption failed: the system's random number generator failed, or the value exceeds the cipher's limit of 64 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to encrypt the value")]
pub struct EncryptionError;

/// Generates random key material.
pub fn new_material() -> Result<KeyMaterial, EncryptionError> {
    let mut material = KeyMaterial::default();
    let filled = SystemRandom::new().fill(&mut material);
    filled.map_err(|_| EncryptionError)?;
    Ok(material)
}

/// Derives the secret bytes of an encryption key from a private key, with HMAC-SHA-256. Every holder of the private key
/// derives the same bytes, and nobody else can.
pub fn derived_material(key_pem: &str) -> Result<KeyMaterial, AuthorityError> {
    let key = private_key(key_pem)?;
    let key = hmac::Key::new(HMAC_SHA256, key.secret_der());
    Ok(digest(&key, PURPOSE))
}

fn digest(key: &hmac::Key, text: &[u8]) -> KeyMaterial {
    let mut digest = KeyMaterial::default();
    digest.copy_from_slice(hmac::sign(key, text).as_ref());
    digest
}

/// A key that encrypts and decrypts stored values.
#[derive(Clone, Debug)]
pub struct EncryptionKey {
    number: u32,
    key: hmac::Key,
}

/// Reads the header of a stored value, and returns the number that identifies the key that encrypted it. Returns `None`
/// if the value is not encrypted.
pub fn encryption_key_number(value: &[u8]) -> Option<u32> {
    if !value.starts_with(MAGIC) {
        return None;
    }
    let number = value.get(NUMBER)?.try_into().ok()?;
    Some(u32::from_be_bytes(number))
}

impl EncryptionKey {
    /// Creates a key. `number` identifies it among the cluster's keys.
    pub fn new(number: u32, material: &KeyMaterial) -> EncryptionKey {
        EncryptionKey {
            number,
            key: hmac::Key::new(HMAC_SHA256, material),
        }
    }

    pub fn number(&self) -> u32 {
        self.number
    }

    pub fn encrypt(&self, storage_key: &[u8], value: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let mut ciphertext = Vec::with_capacity(SALT.end + value.len() + AES_256_GCM.tag_len());
        ciphertext.extend_from_slice(MAGIC);
        ciphertext.extend_from_slice(&self.number.to_be_bytes());
        ciphertext.resize(SALT.end, 0);
        let filled = SystemRandom::new().fill(&mut ciphertext[SALT]);
        filled.map_err(|_| EncryptionError)?;
        let cipher = self.cipher(&ciphertext[SALT]).ok_or(EncryptionError)?;
        ciphertext.extend_from_slice(value);
        let tag = cipher
            .seal_in_place_separate_tag(
                nonce(),
                Aad::from(storage_key),
                &mut ciphertext[SALT.end..],
            )
            .map_err(|_| EncryptionError)?;
        ciphertext.extend_from_slice(tag.as_ref());
        Ok(ciphertext)
    }

    /// Decrypts a value. Returns `None` if the value was modified, or if it was encrypted with a different encryption
    /// key or for a different storage key.
    pub fn decrypt(&self, storage_key: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        if encryption_key_number(ciphertext) != Some(self.number) {
            return None;
        }
        let cipher = self.cipher(ciphertext.get(SALT)?)?;
        let mut value = ciphertext[SALT.end..].to_vec();
        let decrypted = cipher.open_in_place(nonce(), Aad::from(storage_key), &mut value);
        let length = decrypted.ok()?.len();
        value.truncate(length);
        Some(value)
    }

    /// Derives the AES-256-GCM key for one stored value from this encryption key and the value's random salt. Each
    /// value has a unique salt, and therefore its own AES key.
    fn cipher(&self, salt: &[u8]) -> Option<LessSafeKey> {
        let key = UnboundKey::new(&AES_256_GCM, &digest(&self.key, salt));
        key.ok().map(LessSafeKey::new)
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::signing_key_pem;

    fn key(number: u32) -> EncryptionKey {
        EncryptionKey::new(number, &new_material().unwrap())
    }

    #[test]
    fn only_unmodified_ciphertext_decrypts() {
        let encryption_key = key(7);
        let other = key(7);
        // Test many lengths, with pseudorandom contents from an arbitrary seed.
        let mut random = 0x9E37_79B9_7F4A_7C15_u64;
        for length in (0..70).chain([1000, 4096, 100_003]) {
            let value: Vec<u8> = (0..length)
                .map(|_| {
                    random ^= random << 13;
                    random ^= random >> 7;
                    random ^= random << 17;
                    random.to_le_bytes()[3]
                })
                .collect();
            let ciphertext = encryption_key.encrypt(b"/a", &value).unwrap();
            assert_eq!(encryption_key_number(&ciphertext), Some(7));
            assert_eq!(
                encryption_key.decrypt(b"/a", &ciphertext),
                Some(value.clone())
            );
            assert_eq!(
                encryption_key.decrypt(b"/b", &ciphertext),
                None,
                "decrypted under another storage key"
            );
            assert_eq!(
                other.decrypt(b"/a", &ciphertext),
                None,
                "decrypted with another key"
            );

            let at = usize::try_from(random).unwrap_or(usize::MAX) % ciphertext.len();
            let mut changed = ciphertext.clone();
            changed[at] ^= 1;
            assert_eq!(
                encryption_key.decrypt(b"/a", &changed),
                None,
                "byte {at} changed"
            );
            assert_eq!(
                encryption_key.decrypt(b"/a", &ciphertext[..at]),
                None,
                "truncated to {at} bytes"
            );
            if length >= 16 {
                let leaks = ciphertext.windows(length).any(|window| window == value);
                assert!(
                    !leaks,
                    "the {length} plaintext bytes appear in the ciphertext"
                );
            }
            assert_ne!(encryption_key.encrypt(b"/a", &value).unwrap(), ciphertext);
        }
    }

    #[test]
    fn plaintext_is_not_detected_as_encrypted() {
        for text in ["", "{", "{\"metadata\":{}}", "\0se1", "\0se1\0\0\0"] {
            assert_eq!(encryption_key_number(text.as_bytes()), None, "{text:?}");
            assert_eq!(key(0).decrypt(b"", text.as_bytes()), None);
        }
    }

    #[test]
    fn key_derivation_is_deterministic() {
        let one = signing_key_pem().unwrap();
        let other = signing_key_pem().unwrap();
        let derived = |pem: &str| derived_material(pem).unwrap();
        assert_eq!(derived(&one), derived(&one));
        assert_ne!(derived(&one), derived(&other));
    }
}
