//! Encryption at rest: decrypts the values that kube-apiserver has encrypted with `aescbc`, `aesgcm` or `secretbox`.

use std::collections::BTreeMap;

use aes::cipher::{Block, BlockModeDecrypt, KeyInit, KeyIvInit, StreamCipher};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::aead;
use serde_json::Value;
use trireme_model::{meta, schema};

use crate::error::{ConfigurationError, Error};
use crate::object::items;

const AES_BLOCK_BYTES: usize = 16;
const AES_128_KEY_BYTES: usize = 16;
const AES_192_KEY_BYTES: usize = 24;
const SECRETBOX_NONCE_BYTES: usize = 24;
const POLY1305_TAG_BYTES: usize = 16;
const POLY1305_KEY_BYTES: usize = 32;

/// The keys of an EncryptionConfiguration. The default has no keys, which suffices for an unencrypted snapshot.
#[derive(Default)]
pub struct Keys {
    /// The secrets by `PROVIDER:NAME`. A name can have several secrets, because each resource has its own key list.
    secrets: BTreeMap<String, Vec<Vec<u8>>>,
}

impl Keys {
    /// Parses an EncryptionConfiguration in YAML or JSON, and collects the keys of all its resources and providers.
    pub fn parse(bytes: &[u8]) -> Result<Keys, Error> {
        let (config, _duplicate_keys) =
            schema::parse_yaml(bytes).map_err(ConfigurationError::Syntax)?;
        // Before Kubernetes 1.13, the kind was named `EncryptionConfig`.
        if !meta::kind(&config).starts_with("EncryptionConfig") {
            return Err(ConfigurationError::WrongKind.into());
        }

        // Each entry of `providers` is a map from the provider's name to its settings.
        let providers = items(&config["resources"])
            .iter()
            .flat_map(|resource| items(&resource["providers"]))
            .filter_map(Value::as_object)
            .flatten();

        let mut keys = Keys::default();
        for (provider, settings) in providers {
            for key in items(&settings["keys"]) {
                keys.add(provider, key)?;
            }
        }
        Ok(keys)
    }

    fn add(&mut self, provider: &str, key: &Value) -> Result<(), ConfigurationError> {
        let name = format!("{provider}:{}", key["name"].as_str().unwrap_or_default());
        let secret = key["secret"]
            .as_str()
            .and_then(|encoded| STANDARD.decode(encoded.trim()).ok());
        let Some(secret) = secret else {
            return Err(ConfigurationError::InvalidSecret { name });
        };

        self.secrets.entry(name).or_default().push(secret);
        Ok(())
    }

    /// Decrypts the value of `etcd_key`. Returns the value unchanged if it is not encrypted.
    pub(crate) fn decrypt(&self, etcd_key: &str, value: Vec<u8>) -> Result<Vec<u8>, Error> {
        let Some(encrypted) = EncryptedValue::parse(&value) else {
            return Ok(value);
        };
        if encrypted.provider == b"kms" {
            return Err(Error::Kms);
        }

        let name = encrypted.qualified_key_name();
        let Some(secrets) = self.secrets.get(&name) else {
            return Err(Error::MissingKey(name));
        };

        // CBC has no authentication tag, so only the content reveals a wrong key.
        secrets
            .iter()
            .filter_map(|secret| encrypted.decrypt(secret, etcd_key))
            .find(|plaintext| looks_like_object(plaintext))
            .ok_or(Error::WrongKey(name))
    }
}

/// A stored value of the form `k8s:enc:PROVIDER:v1:KEY_NAME:DATA`.
struct EncryptedValue<'a> {
    provider: &'a [u8],
    key_name: &'a [u8],
    data: &'a [u8],
}

impl<'a> EncryptedValue<'a> {
    /// Returns `None` if `value` is not encrypted.
    fn parse(value: &'a [u8]) -> Option<Self> {
        let parts: Vec<_> = value.splitn(6, |byte| *byte == b':').collect();
        match parts[..] {
            [b"k8s", b"enc", provider, _version, key_name, data] => Some(EncryptedValue {
                provider,
                key_name,
                data,
            }),
            _ => None,
        }
    }

    /// Returns `PROVIDER:NAME`. Both parts are truncated, because they come from the snapshot and appear in errors.
    fn qualified_key_name(&self) -> String {
        format!(
            "{:.20}:{:.100}",
            String::from_utf8_lossy(self.provider),
            String::from_utf8_lossy(self.key_name)
        )
    }

    /// Returns `None` if the cipher detects that `secret` is the wrong key.
    fn decrypt(&self, secret: &[u8], etcd_key: &str) -> Option<Vec<u8>> {
        let data = self.data;
        match self.provider {
            b"aescbc" => match secret.len() {
                AES_128_KEY_BYTES => decrypt_cbc::<cbc::Decryptor<aes::Aes128>>(secret, data),
                AES_192_KEY_BYTES => decrypt_cbc::<cbc::Decryptor<aes::Aes192>>(secret, data),
                _ => decrypt_cbc::<cbc::Decryptor<aes::Aes256>>(secret, data),
            },
            b"aesgcm" => match secret.len() {
                AES_128_KEY_BYTES => decrypt_gcm(&aead::AES_128_GCM, secret, etcd_key, data),
                _ => decrypt_gcm(&aead::AES_256_GCM, secret, etcd_key, data),
            },
            _ => decrypt_secretbox(secret, data),
        }
    }
}

/// Returns true if `plaintext` starts like an object in Kubernetes' protobuf or JSON encoding.
fn looks_like_object(plaintext: &[u8]) -> bool {
    plaintext.starts_with(b"k8s\0") || plaintext.starts_with(b"{\"")
}

/// Decrypts AES-CBC. `data` is the initialization vector, followed by the ciphertext.
fn decrypt_cbc<C: KeyIvInit + BlockModeDecrypt>(key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (iv, ciphertext) = data.split_at_checked(AES_BLOCK_BYTES)?;
    let mut cipher = C::new_from_slices(key, iv).ok()?;

    let mut plaintext = ciphertext.to_vec();
    let (blocks, _) = Block::<C>::slice_as_chunks_mut(&mut plaintext);
    cipher.decrypt_blocks(blocks);
    remove_pkcs7_padding(plaintext)
}

/// Removes PKCS #7 padding, in which each byte is the length of the padding. Returns `None` if the padding is invalid.
fn remove_pkcs7_padding(mut plaintext: Vec<u8>) -> Option<Vec<u8>> {
    let padding_length = *plaintext.last()?;
    let padding_start = plaintext.len().checked_sub(padding_length.into())?;
    let padding = plaintext.split_off(padding_start);

    let is_valid = padding.iter().all(|byte| *byte == padding_length);
    is_valid.then_some(plaintext)
}

/// Decrypts AES-GCM. `data` is the nonce, followed by the ciphertext and its tag. The etcd key is the associated data.
fn decrypt_gcm(
    algorithm: &'static aead::Algorithm,
    key: &[u8],
    etcd_key: &str,
    data: &[u8],
) -> Option<Vec<u8>> {
    let (nonce, ciphertext) = data.split_first_chunk()?;
    let nonce = aead::Nonce::assume_unique_for_key(*nonce);
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, key).ok()?);

    let mut buffer = ciphertext.to_vec();
    let plaintext = key
        .open_in_place(nonce, aead::Aad::from(etcd_key), &mut buffer)
        .ok()?;
    Some(plaintext.to_vec())
}

/// Decrypts NaCl's secretbox (XSalsa20 and Poly1305). `data` is the nonce, the tag and the ciphertext.
fn decrypt_secretbox(key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (nonce, rest) = data.split_at_checked(SECRETBOX_NONCE_BYTES)?;
    let (tag, ciphertext) = rest.split_at_checked(POLY1305_TAG_BYTES)?;
    let mut cipher = salsa20::XSalsa20::new_from_slices(key, nonce).ok()?;

    // The key stream starts with the Poly1305 key, and the rest of it encrypts the message.
    let mut tag_key = [0; POLY1305_KEY_BYTES];
    cipher.apply_keystream(&mut tag_key);
    let mut plaintext = ciphertext.to_vec();
    cipher.apply_keystream(&mut plaintext);

    let authenticator = poly1305::Poly1305::new_from_slice(&tag_key).ok()?;
    let expected_tag = authenticator.compute_unpadded(ciphertext);
    (expected_tag[..] == *tag).then_some(plaintext)
}
