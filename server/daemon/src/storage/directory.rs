//! A server's data directory: its identity, credentials and store.
//!
//! ```text
//! DIR/server.json      this server's identity, and the last known addresses of the others
//! DIR/server.json.copy replaces a lost or damaged server.json
//! DIR/tls/             the CAs (certificate and key), this server's serving and peer certificates,
//!                      the service account and root keys, and the revocation lists
//! DIR/token            the join token, readable by root only
//! DIR/members.json     the last known Raft members, which a server with a damaged store asks for an intact copy
//! DIR/machine-id       identifies the machine and the directory in which the server last had a quorum
//! DIR/repair.json      the last damage to the store, if there has been any
//! DIR/store/           RocksDB
//! DIR/set-aside/       earlier identities and keys; see [`crate::replication::set_aside`]
//! ```

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trireme_identity::Credential;
use trireme_raft::Member;

#[derive(Debug, thiserror::Error)]
#[error("data directory: error {operation} {path}: {cause}")]
pub struct DirectoryError {
    operation: &'static str,
    path: String,
    cause: std::io::Error,
}

impl DirectoryError {
    /// Returns true if the file could be read, but its content is invalid.
    pub fn is_invalid_content(&self) -> bool {
        use std::io::ErrorKind::{InvalidData, UnexpectedEof};
        matches!(self.cause.kind(), InvalidData | UnexpectedEof)
    }
}

/// Some editors begin a file with this character.
const BYTE_ORDER_MARK: char = '\u{feff}';

pub const IDENTITY: &str = "server.json";
pub const IDENTITY_COPY: &str = "server.json.copy";
/// Marker file that keeps the server from starting. It contains the reason.
pub const FENCED: &str = "fenced";
/// Marker file that exists while `trireme store set-aside` moves the server's files. It contains their new number.
pub const SETTING_ASIDE: &str = "setting-aside";
/// Marker file that exists while the cluster that this server has created may still turn out to be a duplicate.
pub const NEW_CLUSTER_MARKER: &str = "new-cluster";
/// The directory in which a restore prepares its files.
pub const RESTORE_STAGING: &str = ".trireme-restore";
/// The IDs of the Raft clusters that forced recoveries have replaced with this one, one per line.
const REPLACED_CLUSTERS: &str = "replaced-clusters";
/// Marker file that exists once this directory's join token has been published to the cluster.
pub const TOKEN_PUBLISHED: &str = "token-published";

/// The contents of `server.json`, first written when the server bootstraps or joins. All later releases must be able to
/// read it, so new fields need a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Identity {
    pub id: u64,
    pub name: String,
    /// `host:port` at which other machines reach the API, or [`Member::WITNESS`].
    pub api_address: String,
    /// `host:port` at which other servers reach the Raft port.
    pub peer_address: String,
    /// The pod CIDR of the primary IP family. In a dual-stack cluster whose primary family is IPv6, the IPv4 CIDR
    /// follows after a comma.
    pub cluster_cidr: String,
    pub service_cidr: String,
    pub cluster_domain: String,
    pub cluster_dns: String,
    /// True if this server bootstrapped the cluster. No other server may start a cluster from an empty store.
    pub bootstrap: bool,
    /// True once this server is a member of the Raft group. While it is false, the server tries to complete its join at
    /// each startup.
    pub member: bool,
    /// API addresses of other servers, used to finish joining.
    pub others: Vec<String>,
    /// True if this server was restored from a backup. Its store then still contains the tokens of the cluster that the
    /// backup was taken from.
    #[serde(default)]
    pub restored: bool,
    /// The revision of that backup. It is 0 without a restore, and after a restore by release 0.2.0 or earlier.
    #[serde(default)]
    pub restored_revision: u64,
    /// The cluster's IPv6 pod and Service CIDRs; empty if it has none.
    #[serde(default)]
    pub ipv6: String,
    /// True from a change of this server's address until the cluster has accepted the new address.
    #[serde(default)]
    pub is_moving: bool,
    /// A digest of the cluster's service account key, which shows if that key or this file is from another cluster. It
    /// is empty until the server has started with a release after 0.2.0, and on a witness.
    #[serde(default)]
    pub key_digest: String,
    /// The [epoch](trireme_identity::Revocations) of this server's peer certificates. It is above 0 if an earlier server
    /// of the same name was removed.
    #[serde(default)]
    pub peer_epoch: u64,
}

impl Identity {
    pub fn is_witness(&self) -> bool {
        self.api_address == Member::WITNESS
    }

    /// Returns this server's entry in the Raft membership.
    pub fn as_member(&self) -> Member {
        Member {
            name: self.name.clone(),
            peer_address: self.peer_address.clone(),
            api_address: self.api_address.clone(),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Directory {
    root: PathBuf,
    /// The device and inode of `root` when it was opened. A disk that is mounted later holds another server's files.
    opened: Option<(u64, u64)>,
}

impl Directory {
    /// Opens the directory, creating it with mode 0700 if necessary.
    pub fn open(root: &Path) -> Result<Self, DirectoryError> {
        let tls = root.join("tls");
        let mut builder = std::fs::DirBuilder::new();
        std::os::unix::fs::DirBuilderExt::mode(builder.recursive(true), 0o700);
        builder.create(&tls).map_err(|cause| DirectoryError {
            operation: "creating",
            path: tls.display().to_string(),
            cause,
        })?;
        Ok(Self {
            root: root.to_owned(),
            opened: device_and_inode(root),
        })
    }

    /// Returns the directory without creating it.
    pub fn at(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            opened: None,
        }
    }

    /// Returns true if the path leads to another directory than when it was opened, because of a mount or an unmount.
    pub fn is_hidden(&self) -> bool {
        let visible = device_and_inode(&self.root);
        self.opened
            .zip(visible)
            .is_some_and(|(opened, visible)| opened != visible)
    }

    fn check_not_hidden(&self, operation: &'static str, name: &str) -> Result<(), DirectoryError> {
        if !self.is_hidden() {
            return Ok(());
        }
        let cause = std::io::Error::other("another disk has been mounted there");
        Err(self.error(operation, name, cause))
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn store(&self) -> PathBuf {
        self.root.join("store")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn identity(&self) -> Result<Option<Identity>, DirectoryError> {
        self.identity_in(IDENTITY)
    }

    /// Reads the identity from `server.json`, or from its copy if that file is missing or damaged.
    pub fn identity_or_copy(&self) -> Result<Option<Identity>, DirectoryError> {
        match (self.identity(), self.identity_in(IDENTITY_COPY)) {
            (Ok(Some(identity)), _) | (_, Ok(Some(identity))) => Ok(Some(identity)),
            (original, _) => original,
        }
    }

    /// Returns true if the directory belongs to a witness.
    pub fn is_witness(&self) -> bool {
        matches!(self.identity_or_copy(), Ok(Some(identity)) if identity.is_witness())
    }

    /// Reads the identity from `server.json` or from its copy.
    pub fn identity_in(&self, name: &str) -> Result<Option<Identity>, DirectoryError> {
        let Some(text) = self.read(name)? else {
            return Ok(None);
        };
        serde_json::from_str(&text)
            .map(Some)
            .map_err(|cause| self.error("parsing", name, cause.into()))
    }

    /// Writes `server.json`, and updates its copy if there is one.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), DirectoryError> {
        self.write_json(IDENTITY, identity)?;
        match self.path(IDENTITY_COPY).exists() {
            true => self.write_json(IDENTITY_COPY, identity),
            false => Ok(()),
        }
    }

    /// Makes the copy of `server.json` equal to the original.
    pub fn copy_identity(&self) -> Result<(), DirectoryError> {
        let original = self.read(IDENTITY)?;
        let copy = self.read(IDENTITY_COPY).unwrap_or_default();
        match &original {
            Some(text) if original != copy => self.write(IDENTITY_COPY, text),
            _ => Ok(()),
        }
    }

    /// Returns the IDs of the Raft clusters that forced recoveries have replaced with this one.
    pub fn replaced_clusters(&self) -> Result<Vec<String>, DirectoryError> {
        let text = match self.read(REPLACED_CLUSTERS) {
            Err(error) if error.is_invalid_content() => None,
            text => text?,
        };
        let text = text.unwrap_or_default();
        Ok(text.lines().map(str::to_owned).collect())
    }

    pub fn add_replaced_cluster(&self, cluster: String) -> Result<(), DirectoryError> {
        let mut clusters = self.replaced_clusters()?;
        if clusters.contains(&cluster) {
            return Ok(());
        }
        clusters.push(cluster);
        self.write(REPLACED_CLUSTERS, &clusters.join("\n"))
    }

    /// Reads a certificate and its key, also after an interrupted [`replace_credential`](Self::replace_credential).
    pub fn credential(&self, name: &str) -> Result<Option<Credential>, DirectoryError> {
        let Some(certificate_pem) = self.read(&format!("tls/{name}.pem"))? else {
            return Ok(None);
        };
        let with_key = |key_pem| Credential {
            certificate_pem: certificate_pem.clone(),
            key_pem,
        };
        let interrupted = self.read(&next_key_file(name)).ok().flatten().map(with_key);
        match interrupted.filter(|interrupted| interrupted.check_key().is_ok()) {
            Some(interrupted) => Ok(Some(interrupted)),
            None => Ok(self.read(&format!("tls/{name}-key.pem"))?.map(with_key)),
        }
    }

    /// Replaces a certificate and a key that cannot be issued again. A crash leaves either the old or the new pair.
    pub fn replace_credential(
        &self,
        name: &str,
        credential: &Credential,
    ) -> Result<(), DirectoryError> {
        self.finish_replacement(name)?;
        self.write(&next_key_file(name), &credential.key_pem)?;
        self.write(&format!("tls/{name}.pem"), &credential.certificate_pem)?;
        self.finish_replacement(name)
    }

    /// Completes a replacement whose certificate has been written, and undoes any other.
    pub fn finish_replacement(&self, name: &str) -> Result<(), DirectoryError> {
        if !self.path(&next_key_file(name)).exists() {
            return Ok(());
        }
        // A damaged pair is about to be replaced.
        if let Ok(Some(current)) = self.credential(name) {
            self.write(&format!("tls/{name}-key.pem"), &current.key_pem)?;
        }
        self.remove(&next_key_file(name))
    }

    pub fn write_credential(
        &self,
        name: &str,
        credential: &Credential,
    ) -> Result<(), DirectoryError> {
        self.write(&format!("tls/{name}-key.pem"), &credential.key_pem)?;
        self.write(&format!("tls/{name}.pem"), &credential.certificate_pem)
    }

    /// Returns the contents of a file, or `None` if it does not exist.
    pub fn read(&self, name: &str) -> Result<Option<String>, DirectoryError> {
        self.check_not_hidden("reading", name)?;
        match std::fs::read_to_string(self.root.join(name)) {
            Ok(text) => Ok(Some(text.trim_start_matches(BYTE_ORDER_MARK).to_owned())),
            Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(self.error("reading", name, cause)),
        }
    }

    /// Atomically and durably replaces a file, with mode 0600.
    pub fn write(&self, name: &str, text: &str) -> Result<(), DirectoryError> {
        self.check_not_hidden("writing", name)?;
        trireme_atomic_file::replace(&self.root.join(name), text.as_bytes())
            .map_err(|cause| self.error("writing", name, cause))
    }

    pub fn write_json(&self, name: &str, value: &impl Serialize) -> Result<(), DirectoryError> {
        let text = serde_json::to_string_pretty(value)
            .map_err(|cause| self.error("writing", name, cause.into()))?;
        self.write(name, &text)
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> Result<(), DirectoryError> {
        self.check_not_hidden("removing", name)?;
        match std::fs::remove_file(self.root.join(name)) {
            Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
                Err(self.error("removing", name, cause))
            }
            _ => Ok(()),
        }
    }

    fn error(&self, operation: &'static str, name: &str, cause: std::io::Error) -> DirectoryError {
        DirectoryError {
            operation,
            path: self.root.join(name).display().to_string(),
            cause,
        }
    }
}

/// Returns the file that holds a new key while [`Directory::replace_credential`] is in progress.
pub fn next_key_file(name: &str) -> String {
    format!("tls/{name}-next-key.pem")
}

pub fn device_and_inode(path: &Path) -> Option<(u64, u64)> {
    let metadata = path.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Returns the port of a `host:port` address.
pub fn port_of(address: &str) -> anyhow::Result<u16> {
    address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok())
        .ok_or_else(|| anyhow::anyhow!("{address:?} is not host:port"))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// A `server.json` as written by the first release.
    pub const FIRST_RELEASE: &str = r#"{
        "id": 1,
        "name": "server-1",
        "api_address": "10.89.1.11:6443",
        "peer_address": "10.89.1.11:6444",
        "cluster_cidr": "10.42.0.0/16",
        "service_cidr": "10.43.0.0/16",
        "cluster_domain": "cluster.local",
        "cluster_dns": "169.254.20.10",
        "bootstrap": true,
        "member": true,
        "others": []
    }"#;

    #[test]
    fn files_round_trip_with_mode_0600() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let directory = Directory::open(folder.path()).expect("opens");
        assert!(directory.read("token").expect("reads").is_none());
        directory.write("token", "secret").expect("writes");
        directory.write("token", "newer").expect("writes again");
        assert_eq!(
            directory.read("token").expect("reads").as_deref(),
            Some("newer")
        );
        let mode = std::fs::metadata(directory.path("token"))
            .expect("exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn reads_identity_of_first_release() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let directory = Directory::open(folder.path()).expect("opens");
        directory
            .write("server.json", FIRST_RELEASE)
            .expect("writes");
        let identity = directory
            .identity()
            .expect("reads")
            .expect("the identity should exist");
        assert!(identity.member && identity.bootstrap);
        assert_eq!((identity.id, &*identity.name), (1, "server-1"));
    }

    #[test]
    fn parse_error_names_the_identity_file() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let directory = Directory::open(folder.path()).expect("opens");
        directory.write("server.json", "{").expect("writes");
        let error = directory.identity().expect_err("broken").to_string();
        assert!(error.contains("server.json"), "{error}");
    }
}
