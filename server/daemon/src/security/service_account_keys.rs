//! The file of the service account keys. The first key signs, and all of them verify.
//!
//! The digest of a cluster's original key identifies the cluster in `server.json` and in backups. A rotation therefore
//! writes that digest in front of the keys, where PEM parsers ignore it.

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use crate::security::credentials::SERVICE_ACCOUNT_KEY;
use crate::storage::directory::Directory;

const ID_PREFIX: &str = "cluster: ";
const END_OF_KEY: &str = "-----END PRIVATE KEY-----";
const ID_BYTES: usize = 16;

pub struct ServiceAccountKeys {
    cluster_id: String,
    /// Each key as PEM, without surrounding white space.
    pub keys: Vec<String>,
}

impl ServiceAccountKeys {
    pub fn parse(text: &str) -> ServiceAccountKeys {
        let text = text.replace("\r\n", "\n");
        let blocks = text.split_inclusive(END_OF_KEY);
        let keys = blocks.filter_map(|block| Some(block[block.find("-----BEGIN")?..].to_owned()));
        ServiceAccountKeys {
            cluster_id: cluster_id(&text),
            keys: keys.collect(),
        }
    }

    pub fn to_text(&self) -> String {
        format!("{ID_PREFIX}{}\n{}\n", self.cluster_id, self.keys.join("\n"))
    }
}

pub fn read(directory: &Directory) -> Result<String> {
    let text = directory.read(SERVICE_ACCOUNT_KEY)?;
    text.with_context(|| format!("{SERVICE_ACCOUNT_KEY} is missing from the data directory"))
}

/// Returns the ID of the cluster whose key file is `text`. Neither a rotation nor `trireme recover` changes it. A cluster
/// that is restored from a backup has a new ID, so it never deletes the scheduled backups of the original cluster.
pub fn cluster_id(text: &str) -> String {
    let first_line = text.lines().next().unwrap_or_default();
    if let Some(id) = first_line.strip_prefix(ID_PREFIX) {
        return id.trim().to_owned();
    }
    let digest = Sha256::new()
        .chain_update("trireme cluster ID\n")
        .chain_update(text.trim())
        .finalize();
    hex::encode(&digest[..ID_BYTES])
}

#[cfg(test)]
mod tests {
    use trireme_identity::{public_key, signing_key_pem};

    use super::*;

    #[test]
    fn cluster_id_survives_the_replacement_of_all_keys() {
        let original = signing_key_pem().unwrap();
        let next = signing_key_pem().unwrap();
        let mut file = ServiceAccountKeys::parse(&original);
        file.keys = ServiceAccountKeys::parse(&next).keys;

        let text = file.to_text();
        assert_eq!(cluster_id(&text), cluster_id(&original));
        assert_eq!(public_key(&text).unwrap(), public_key(&next).unwrap());
    }
}
