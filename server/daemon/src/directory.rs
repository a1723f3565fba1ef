//! A server's data directory: its identity, credentials and store.
//!
//! ```text
//! DIR/server.json      who this server is, and the addresses of the others when it last knew
//! DIR/tls/             roots (certificate and key), this server's serving and peer certificates; what opens the Secrets of a
//!                      backup that the cluster began with
//! DIR/token            the join token, readable by root alone
//! DIR/store/           RocksDB
//! ```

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

/// Exists once the directory's token is known to the whole cluster.
pub const TOKEN_PUBLISHED: &str = "token-published";

/// Who a server is; written once, when it bootstraps or has joined. Every later release reads it: what is added here has a
/// default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Identity {
    pub id: u64,
    pub name: String,
    /// host:port that others reach the API at.
    pub api_address: String,
    /// host:port that other servers reach Raft at.
    pub peer_address: String,
    /// The range of the first family; behind one of IPv6, that of IPv4 if there is one.
    pub cluster_cidr: String,
    pub service_cidr: String,
    pub cluster_domain: String,
    pub cluster_dns: String,
    /// This server started the cluster; it alone may begin with an empty store.
    pub bootstrap: bool,
    /// Whether it has become a member of the Raft group; until then, joining is taken up again.
    pub member: bool,
    /// API addresses of other servers, to finish joining with.
    pub others: Vec<String>,
    /// It began with a backup's state, which knows the tokens of another cluster.
    #[serde(default)]
    pub restored: bool,
    /// The cluster's ranges of IPv6, for pods and for services; empty where it has none.
    #[serde(default)]
    pub ipv6: String,
}

impl Identity {
    /// As the membership records it.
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
}

impl Directory {
    /// Opens or makes the directory, closed to everybody but its owner.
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
        })
    }

    pub fn store(&self) -> PathBuf {
        self.root.join("store")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn identity(&self) -> Result<Option<Identity>, DirectoryError> {
        let Some(text) = self.read("server.json")? else {
            return Ok(None);
        };
        serde_json::from_str(&text)
            .map(Some)
            .map_err(|cause| self.error("parsing", "server.json", cause.into()))
    }

    pub fn write_identity(&self, identity: &Identity) -> Result<(), DirectoryError> {
        let text = serde_json::to_string_pretty(identity)
            .map_err(|cause| self.error("writing", "server.json", cause.into()))?;
        self.write("server.json", &text)
    }

    pub fn credential(&self, name: &str) -> Result<Option<Credential>, DirectoryError> {
        let certificate = self.read(&format!("tls/{name}.pem"))?;
        let key = self.read(&format!("tls/{name}-key.pem"))?;
        Ok(certificate
            .zip(key)
            .map(|(certificate_pem, key_pem)| Credential {
                certificate_pem,
                key_pem,
            }))
    }

    pub fn write_credential(
        &self,
        name: &str,
        credential: &Credential,
    ) -> Result<(), DirectoryError> {
        self.write(&format!("tls/{name}-key.pem"), &credential.key_pem)?;
        self.write(&format!("tls/{name}.pem"), &credential.certificate_pem)
    }

    /// A file's text, `None` where it does not exist.
    pub fn read(&self, name: &str) -> Result<Option<String>, DirectoryError> {
        match std::fs::read_to_string(self.root.join(name)) {
            Ok(text) => Ok(Some(text)),
            Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(self.error("reading", name, cause)),
        }
    }

    /// Replaces a file whole: written beside it, synced, renamed; mode 0600.
    pub fn write(&self, name: &str, text: &str) -> Result<(), DirectoryError> {
        trireme_atomic_file::replace(&self.root.join(name), text.as_bytes())
            .map_err(|cause| self.error("writing", name, cause))
    }

    fn error(&self, operation: &'static str, name: &str, cause: std::io::Error) -> DirectoryError {
        DirectoryError {
            operation,
            path: self.root.join(name).display().to_string(),
            cause,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// What the first release wrote.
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
