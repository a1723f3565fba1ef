//! The key that seals a cluster's sealing keys. It is never stored with what it opens.
//!
//! Every server derives it from the key of the peers' authority, which all of them have. So servers agree on it without a
//! word, also those that come from an older release. A cluster has it in a file, and hands it to the servers that join, where
//! that authority is another one than the Secrets': where it began with a backup, or went on from one server of many.

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use trireme_identity::{KeyMaterial, derived_material};

use crate::credentials::required;
use crate::directory::Directory;

/// Beside the authorities' keys.
pub(crate) const FILE: &str = "tls/secrets-key";
/// Of the digest: enough to tell keys apart.
const NAME_BYTES: usize = 4;

/// The root of the server that has this directory.
pub fn of(directory: &Directory) -> Result<KeyMaterial> {
    match directory.read(FILE)? {
        Some(text) => parse(&text).with_context(|| directory.path(FILE).display().to_string()),
        None => Ok(derived_material(&required(directory, "peer-ca")?.key_pem)?),
    }
}

/// What a backup says of the root that its Secrets depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// See [`name`]; empty in backups of releases that did not encrypt.
    pub name: String,
    /// The root itself, as [`text`]; empty where it was left out.
    pub key: String,
}

impl Root {
    pub fn of(root: &KeyMaterial) -> Root {
        Root {
            name: name(root),
            key: text(root),
        }
    }

    /// The root, from here or from what is `given` beside the backup. `None` where nothing in it depends on one.
    pub fn find(&self, given: Option<&str>) -> Result<Option<KeyMaterial>> {
        let key = match given {
            _ if self.name.is_empty() => return Ok(None),
            Some(given) => given,
            None if self.key.is_empty() => bail!(
                "the backup was saved without the encryption key for its Secrets (named {}): pass a file with that \
                 key as --secrets-key",
                self.name
            ),
            None => self.key.as_str(),
        };
        let found = parse(key)?;
        ensure!(
            name(&found) == self.name,
            "the backup's Secrets need the key named {}, but the given key is {}",
            self.name,
            name(&found)
        );
        Ok(Some(found))
    }
}

/// As it stands in files.
pub fn text(root: &KeyMaterial) -> String {
    STANDARD.encode(root)
}

/// # Errors
/// Where it is no key.
pub fn parse(text: &str) -> Result<KeyMaterial> {
    let bytes = STANDARD.decode(text.trim()).ok();
    let root = bytes.and_then(|bytes| bytes.try_into().ok());
    root.context("invalid encryption key: expected 32 bytes in base64")
}

/// Says which key it is, and nothing of it.
pub fn name(root: &KeyMaterial) -> String {
    let digest = Sha256::digest(root);
    let digits = digest[..NAME_BYTES].iter();
    digits.map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_identity::{Credential, new_material, signing_key_pem};

    #[test]
    fn key_round_trips_through_text() {
        let root = new_material().unwrap();
        assert_eq!(parse(&format!("{}\n", text(&root))).unwrap(), root);
        assert_eq!(name(&root).len(), 8);
        for invalid in ["", "abc", "AAAA", &text(&root)[4..]] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn backup_without_key_requires_the_matching_key() {
        let (root, other) = (new_material().unwrap(), new_material().unwrap());
        let whole = Root::of(&root);
        assert_eq!(whole.find(None).unwrap(), Some(root));
        let bare = Root {
            key: String::new(),
            ..whole
        };
        let error_of = |given: Option<&str>| format!("{:#}", bare.find(given).unwrap_err());
        assert!(error_of(None).contains("--secrets-key"));
        assert!(error_of(Some(&text(&other))).contains(&name(&other)));
        assert_eq!(bare.find(Some(&text(&root))).unwrap(), Some(root));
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
        let ca = Credential {
            certificate_pem: String::new(),
            key_pem: signing_key_pem().unwrap(),
        };
        directory.write_credential("peer-ca", &ca).unwrap();
        let derived = of(&directory).unwrap();
        assert_eq!(derived, of(&directory).unwrap());
        let other = new_material().unwrap();
        directory.write(FILE, &text(&other)).unwrap();
        assert_eq!(of(&directory).unwrap(), other);
        directory.write(FILE, "damaged").unwrap();
        let error = format!("{:#}", of(&directory).unwrap_err());
        assert!(
            error.contains(FILE) && error.contains("32 bytes"),
            "{error}"
        );
    }
}
