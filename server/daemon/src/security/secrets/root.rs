//! The root key, which encrypts a cluster's encryption keys. It is never stored with the data that it protects.
//!
//! Every server derives the root key from the peer CA's private key. All servers, including servers upgraded from an
//! older release, therefore agree on the root key without coordination.
//!
//! After a restore, a disaster recovery or a rotation, the cluster has a new peer CA, so the original root key can no
//! longer be derived. The root key is then kept in a file and sent to the servers that join. The file also keeps the
//! previous root keys, newest first, for the backups and the stores that still need them.

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use trireme_identity::{KeyMaterial, derived_material};

use crate::security::credentials::required;
use crate::storage::directory::Directory;

/// Path of the root key file, next to the CA keys.
pub(crate) const FILE: &str = "tls/secrets-key";
/// Number of SHA-256 digest bytes in the root key's name (its fingerprint). Four bytes are enough to distinguish keys.
const NAME_BYTES: usize = 4;
/// Maximum number of root keys in the file: weekly rotations for five years.
const MAX_KEYS: usize = 260;

/// Returns the root keys of the server with this data directory, newest first. There is at least one.
pub fn of(directory: &Directory) -> Result<Vec<KeyMaterial>> {
    match directory.read(FILE)? {
        Some(text) => parse(&text).with_context(|| directory.path(FILE).display().to_string()),
        None => Ok(vec![derived_material(
            &required(directory, "peer-ca")?.key_pem,
        )?]),
    }
}

/// Writes the root keys to the file, with `newest` in front of them, and returns them.
pub(crate) fn add(directory: &Directory, newest: Option<&str>) -> Result<Vec<KeyMaterial>> {
    let mut roots = newest.map(parse).transpose()?.unwrap_or_default();
    roots.extend(of(directory)?);
    roots.dedup();
    roots.truncate(MAX_KEYS);
    directory.write(FILE, &lines(&roots))?;
    Ok(roots)
}

/// The entry in a backup's header that identifies the root key needed to decrypt the backup's Secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// The key's [`name`]; empty in backups of releases that did not encrypt Secrets.
    pub name: String,
    /// The root key, encoded by [`text`]. Empty if the backup was saved without the key.
    pub key: String,
}

impl Root {
    pub fn of(root: &KeyMaterial) -> Root {
        Root {
            name: name(root),
            key: text(root),
        }
    }

    /// Returns the root key: `supplied` if it is set, otherwise the key in the backup. Returns `None` if the backup has
    /// no encrypted Secrets.
    pub fn find(&self, supplied: Option<&str>) -> Result<Option<KeyMaterial>> {
        let key = match supplied {
            _ if self.name.is_empty() => return Ok(None),
            Some(supplied) => supplied,
            None if self.key.is_empty() => bail!(
                "the backup was saved without the encryption key for its Secrets (named {}): pass a file with that \
                 key as --secrets-key",
                self.name
            ),
            None => self.key.as_str(),
        };
        let given = parse(key)?;
        let found = given.iter().find(|root| name(root) == self.name);
        ensure!(
            found.is_some(),
            "the backup's Secrets need the key named {}, but the given key is {}",
            self.name,
            given.iter().map(name).collect::<Vec<_>>().join(", ")
        );
        Ok(found.copied())
    }
}

/// Encodes a key for storing in a file.
pub fn text(root: &KeyMaterial) -> String {
    STANDARD.encode(root)
}

/// Encodes keys, one on each line.
pub fn lines(roots: &[KeyMaterial]) -> String {
    roots.iter().map(text).collect::<Vec<_>>().join("\n")
}

/// Decodes the keys that [`text`] or [`lines`] encoded.
///
/// # Errors
/// Returns an error unless the text is one or more valid keys.
pub fn parse(text: &str) -> Result<Vec<KeyMaterial>> {
    let decode = |line| STANDARD.decode(line).ok()?.try_into().ok();
    let roots: Option<Vec<_>> = text.split_whitespace().map(decode).collect();
    let roots = roots.filter(|roots| !roots.is_empty());
    roots.context("invalid encryption key: expected 32 bytes in base64")
}

/// Returns a fingerprint that identifies a key without revealing it.
pub fn name(root: &KeyMaterial) -> String {
    let digest = Sha256::digest(root);
    let digits = digest[..NAME_BYTES].iter();
    digits.map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_identity::{CertificateAuthority, new_material};

    #[test]
    fn key_round_trips_through_text() {
        let root = new_material().unwrap();
        assert_eq!(parse(&format!("{}\n", text(&root))).unwrap(), [root]);
        assert_eq!(name(&root).len(), 8);
        for invalid in ["", "abc", "AAAA", &text(&root)[4..]] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn backup_without_key_requires_the_matching_key() {
        let root = new_material().unwrap();
        let other = new_material().unwrap();
        let with_key = Root::of(&root);
        assert_eq!(with_key.find(None).unwrap(), Some(root));
        let without_key = Root {
            key: String::new(),
            ..with_key
        };
        let error_of =
            |supplied: Option<&str>| format!("{:#}", without_key.find(supplied).unwrap_err());
        assert!(error_of(None).contains("--secrets-key"));
        assert!(error_of(Some(&text(&other))).contains(&name(&other)));
        assert_eq!(
            without_key.find(Some(&lines(&[other, root]))).unwrap(),
            Some(root)
        );
        assert_eq!(Root::default().find(None).unwrap(), None);
    }

    #[test]
    fn key_file_takes_precedence_over_derived_key() {
        let folder = tempfile::tempdir().unwrap();
        let directory = Directory::open(folder.path()).unwrap();
        assert!(
            of(&directory).is_err(),
            "an empty directory should have no key"
        );
        let ca = CertificateAuthority::generate("peer-ca").unwrap();
        crate::security::bootstrap::write_ca(&directory, "peer-ca", &ca).unwrap();
        let derived = of(&directory).unwrap();
        assert_eq!(derived, of(&directory).unwrap());
        let other = new_material().unwrap();
        directory.write(FILE, &text(&other)).unwrap();
        assert_eq!(of(&directory).unwrap(), [other]);
        directory.write(FILE, "damaged").unwrap();
        let error = format!("{:#}", of(&directory).unwrap_err());
        assert!(
            error.contains(FILE) && error.contains("32 bytes"),
            "{error}"
        );
    }
}
