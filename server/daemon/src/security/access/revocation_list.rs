//! Writes the revocation list to the store, and from there to the trust stores of a member.
//!
//! Every machine also keeps the list in a file. A damaged store or a forced recovery therefore loses no revocation that
//! the machine has seen.

use std::sync::Arc;

use trireme_api::revocation::{NODE_USER_PREFIX, REVOKED, REVOKED_USERS, parse_epoch, raise_epoch};
use trireme_identity::{Revocations, TrustStore};
use trireme_raft::Replica;
use trireme_state::KeyValue;

use super::records::{self, RecordError};
use crate::storage::directory::{Directory, DirectoryError};
use crate::storage::stored::{PutFeed, with_prefix};

/// The files of the lists for the cluster CA and the peer CA.
pub const FILE: &str = "tls/revoked";
pub const PEER_FILE: &str = "tls/revoked-peers";
const CERTIFICATES: &str = "/credentials/revoked/certificates/";

/// Returns the prefix of the entries for peer certificates. A restore and a forced recovery create a new peer CA and a
/// new `cluster` ID, so that the epochs start over.
pub fn peer_prefix(cluster: &str) -> String {
    format!("{REVOKED}peers/{cluster}/")
}

/// Revokes all certificates that the cluster CA has issued for a common name so far.
pub async fn revoke_user(
    replica: &Replica,
    trust: &TrustStore,
    name: &str,
) -> Result<(), RecordError> {
    let known = trust.revocations().epoch(name);
    let (txn, _) = raise_epoch(replica, format!("{REVOKED_USERS}{name}"), known)?;
    records::commit(replica, txn).await
}

pub async fn revoke_certificate(replica: &Replica, fingerprint: &str) -> Result<(), RecordError> {
    records::ensure(replica, format!("{CERTIFICATES}{fingerprint}"), true).await
}

/// Returns the entries that nodes need, and that the file contains. The kubelet API serves no node, and there is an
/// entry for every node that has ever joined.
pub fn without_nodes(list: &Revocations) -> Revocations {
    let names = list.names.iter();
    let others = names.filter(|(name, _)| !name.starts_with(NODE_USER_PREFIX));
    Revocations {
        certificates: list.certificates.clone(),
        names: others.map(|(name, epoch)| (name.clone(), *epoch)).collect(),
    }
}

/// Adds the entries of a file to `trust`. A damaged file is ignored, because the cluster provides the list again.
pub fn load_file(directory: &Directory, file: &str, trust: &TrustStore) {
    match directory.read(file) {
        Ok(text) => drop(trust.revoke(&Revocations::from_text(&text.unwrap_or_default()))),
        Err(error) => tracing::warn!(%error, "failed to read the revocation list"),
    }
}

/// Writes the list of `trust` to a file, if that differs.
pub fn save_file(
    directory: &Directory,
    file: &str,
    trust: &TrustStore,
) -> Result<(), DirectoryError> {
    let text = without_nodes(&trust.revocations()).to_text();
    match directory.read(file).ok().flatten().unwrap_or_default() == text {
        true => Ok(()),
        false => directory.write(file, &text),
    }
}

/// Keeps the trust stores of a member up to date.
#[derive(Clone)]
pub struct Follower {
    pub directory: Directory,
    pub replica: Arc<Replica>,
    /// The ID of the Raft cluster.
    pub cluster: String,
    /// The trust store for the cluster CA. A witness has none.
    pub trust: Option<Arc<TrustStore>>,
    pub peer_trust: Arc<TrustStore>,
}

impl Follower {
    /// Applies the list in the local replica. Call it before serving clients.
    pub fn load(&self) -> Result<(), RecordError> {
        let revision = self.replica.revision();
        self.apply(&with_prefix(&self.replica, REVOKED, revision)?);
        Ok(())
    }

    /// Applies every later entry. Never returns.
    pub async fn run(self) {
        let mut feed = PutFeed::new(self.replica.clone(), REVOKED);
        loop {
            self.apply(&feed.next().await);
        }
    }

    fn apply(&self, entries: &[KeyValue]) {
        let peer_prefix = peer_prefix(&self.cluster);
        let mut clients = Revocations::default();
        let mut peers = Revocations::default();
        for entry in entries {
            let key = String::from_utf8_lossy(&entry.key);
            let epoch = parse_epoch(&entry.value);
            if let Some(fingerprint) = key.strip_prefix(CERTIFICATES) {
                clients.certificates.insert(fingerprint.to_owned());
            } else if let Some(name) = key.strip_prefix(REVOKED_USERS) {
                clients.names.insert(name.to_owned(), epoch);
            } else if let Some(name) = key.strip_prefix(&peer_prefix) {
                peers.names.insert(name.to_owned(), epoch);
            }
        }

        self.add(&self.peer_trust, &peers, PEER_FILE);
        if let Some(trust) = &self.trust {
            self.add(trust, &clients, FILE);
        }
    }

    fn add(&self, trust: &TrustStore, entries: &Revocations, file: &str) {
        let changes_file = without_nodes(entries) != Revocations::default();
        if trust.revoke(entries)
            && changes_file
            && let Err(error) = save_file(&self.directory, file, trust)
        {
            tracing::warn!(%error, "failed to save the revocation list");
        }
    }
}
