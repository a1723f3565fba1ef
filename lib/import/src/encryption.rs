//! Decrypts the values that kube-apiserver has encrypted at rest with `aescbc`, `aesgcm` or `secretbox`.

use std::collections::BTreeMap;

use aes::cipher::{BlockDecryptMut, KeyInit, KeyIvInit, StreamCipher};
use base64::Engine;
use ring::aead;
use serde_json::Value;
use trireme_model::{meta, schema};

use crate::Error;

const AES_BLOCK_BYTES: usize = 16;

/// The keys of an EncryptionConfiguration, by `PROVIDER:NAME`. Different resources can use the same name.
#[derive(Default)]
pub struct Keys(BTreeMap<String, Vec<Vec<u8>>>);

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Keys {
    pub fn parse(bytes: &[u8]) -> Result<Keys, Error> {
        let (config, _) =
            schema::parse_yaml(bytes).map_err(|it| Error::Configuration(it.message))?;
        if !meta::kind(&config).starts_with("EncryptionConfig") {
            return Err(Error::Configuration("the file has another kind".into()));
        }
        let providers = items(&config["resources"]).flat_map(|it| items(&it["providers"]));
        let mut keys = Keys::default();
        for (provider, settings) in providers.filter_map(Value::as_object).flatten() {
            for key in items(&settings["keys"]) {
                let name = format!("{provider}:{}", key["name"].as_str().unwrap_or_default());
                let secret = key["secret"].as_str().and_then(|it| {
                    base64::engine::general_purpose::STANDARD
                        .decode(it.trim())
                        .ok()
                });
                let secret = secret.ok_or_else(|| {
                    Error::Configuration(format!("the secret of key {name:?} is not Base64"))
                })?;
                keys.0.entry(name).or_default().push(secret);
            }
        }
        Ok(keys)
    }

    /// Decrypts the value of an etcd key, which has the form `k8s:enc:PROVIDER:v1:NAME:DATA` if it is encrypted.
    pub(crate) fn decrypt(&self, path: &str, value: Vec<u8>) -> Result<Vec<u8>, Error> {
        let [b"k8s", b"enc", provider, _, name, data] =
            value.splitn(6, |it| *it == b':').collect::<Vec<_>>()[..]
        else {
            return Ok(value);
        };
        if provider == b"kms" {
            return Err(Error::Kms);
        }
        let name = format!(
            "{:.20}:{:.100}",
            String::from_utf8_lossy(provider),
            String::from_utf8_lossy(name)
        );
        let Some(keys) = self.0.get(&name) else {
            return Err(Error::MissingKey(name));
        };
        let mut attempts = keys.iter().filter_map(|key| match (provider, key.len()) {
            (b"aescbc", 16) => cbc::<cbc::Decryptor<aes::Aes128>>(key, data),
            (b"aescbc", 24) => cbc::<cbc::Decryptor<aes::Aes192>>(key, data),
            (b"aescbc", _) => cbc::<cbc::Decryptor<aes::Aes256>>(key, data),
            (b"aesgcm", 16) => gcm(&aead::AES_128_GCM, key, path, data),
            (b"aesgcm", _) => gcm(&aead::AES_256_GCM, key, path, data),
            _ => secretbox(key, data),
        });
        // CBC has no tag, so only the content reveals a wrong key.
        attempts
            .find(|it| it.starts_with(b"k8s\0") || it.starts_with(b"{\""))
            .ok_or(Error::WrongKey(name))
    }
}

fn cbc<C: KeyIvInit + BlockDecryptMut>(key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (iv, text) = data.split_at_checked(AES_BLOCK_BYTES)?;
    let mut cipher = C::new_from_slices(key, iv).ok()?;
    let mut text = text.to_vec();
    text.chunks_exact_mut(AES_BLOCK_BYTES)
        .for_each(|block| cipher.decrypt_block_mut(block.into()));
    let padding = *text.last()?;
    let is_padded = text
        .split_off(text.len().checked_sub(padding.into())?)
        .iter()
        .all(|it| *it == padding);
    is_padded.then_some(text)
}

fn gcm(
    algorithm: &'static aead::Algorithm,
    key: &[u8],
    path: &str,
    data: &[u8],
) -> Option<Vec<u8>> {
    let (nonce, text) = data.split_first_chunk()?;
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, key).ok()?);
    Some(
        key.open_in_place(
            aead::Nonce::assume_unique_for_key(*nonce),
            aead::Aad::from(path),
            &mut text.to_vec(),
        )
        .ok()?
        .to_vec(),
    )
}

/// NaCl's secretbox: the key stream starts with the key of the tag.
fn secretbox(key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (nonce, rest) = data.split_at_checked(24)?;
    let (tag, text) = rest.split_at_checked(16)?;
    let mut stream = [&[0; 32], text].concat();
    salsa20::XSalsa20::new_from_slices(key, nonce)
        .ok()?
        .apply_keystream(&mut stream);
    let plain = stream.split_off(32);
    (poly1305::Poly1305::new_from_slice(&stream)
        .ok()?
        .compute_unpadded(text)[..]
        == *tag)
        .then_some(plain)
}
