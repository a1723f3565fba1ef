//! Checks of a peer's request before the replica handles it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tonic::{Request, Status};
use trireme_state::ClusterVersion;

use crate::consensus::node::RaftNode;
use crate::integrity::quarantine::Quarantine;
use crate::transport::link::{ENCODING_VERSION_HEADER, REJECTED_CODE, SERVER_ID_HEADER};
use crate::types::release::Release;

/// Rejects the requests that this server must not process.
pub struct RequestGuard {
    node: Arc<RaftNode>,
    quarantine: Arc<Quarantine>,
    requires_recipient: AtomicBool,
}

impl RequestGuard {
    pub fn new(node: &Arc<RaftNode>, quarantine: &Arc<Quarantine>) -> Self {
        Self {
            node: node.clone(),
            quarantine: quarantine.clone(),
            requires_recipient: AtomicBool::new(false),
        }
    }

    /// Sets whether requests that do not name their recipient are rejected.
    pub fn require_recipient(&self, is_required: bool) {
        self.requires_recipient
            .store(is_required, Ordering::Release);
    }

    /// Checks the headers of a peer's request. The request is rejected if it uses the encoding of a later release. It
    /// is also rejected if it is addressed to a different server ID, such as that of a server that previously had this
    /// address. Older releases do not send the server ID header, and their requests are accepted.
    pub fn check_headers<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check_in_service()?;

        let encoding_version = request.metadata().get(ENCODING_VERSION_HEADER);
        let encoding_version = encoding_version.map(|version| {
            version
                .to_str()
                .ok()
                .and_then(|version| version.parse().ok())
        });
        if let Some(version) = encoding_version {
            self.check_cluster_version(version, "a message")?;
        }

        let Some(recipient) = request.metadata().get(SERVER_ID_HEADER) else {
            return match self.requires_recipient.load(Ordering::Acquire) {
                true => Err(Status::new(REJECTED_CODE, "the request names no recipient")),
                false => Ok(()),
            };
        };
        let id = self.node.id.to_string();
        if recipient.as_bytes() == id.as_bytes() {
            return Ok(());
        }
        let recipient = String::from_utf8_lossy(recipient.as_bytes());
        let message =
            format!("the request is addressed to server {recipient:?}, but this is server {id}");
        Err(Status::new(REJECTED_CODE, message))
    }

    /// Rejects all requests once this replica has been quarantined, so that it does not vote while Raft is stopping.
    pub fn check_in_service(&self) -> Result<(), Status> {
        match self.quarantine.is_active() {
            true => Err(Status::new(REJECTED_CODE, "the server's store is damaged")),
            false => Ok(()),
        }
    }

    /// Rejects another server's votes, entries and snapshots while this server is the only voter of its cluster. No
    /// other server can be a candidate or a leader of such a cluster. If one is, this server was reverted to a copy from
    /// before the others joined. Its term must not disturb them, and it must not follow them even before it has elected
    /// itself: entries that it has written alone can have the same log IDs as theirs.
    pub fn check_can_follow(&self) -> Result<(), Status> {
        if !self.node.is_only_voter() {
            return Ok(());
        }
        let message = format!("server {} is the only voter of its cluster", self.node.id);
        Err(Status::new(REJECTED_CODE, message))
    }

    /// Rejects an RPC that Trireme's first release does not have, if this replica emulates that release.
    pub fn check_implemented(&self) -> Result<(), Status> {
        match self.node.timing.release {
            Release::First => Err(Status::unimplemented("")),
            _ => Ok(()),
        }
    }

    /// Rejects a cluster version that this release does not support, or that could not be parsed (`None`).
    pub fn check_cluster_version(
        &self,
        version: Option<ClusterVersion>,
        description: &str,
    ) -> Result<(), Status> {
        let max_version = self.node.timing.release.max_cluster_version();
        if version.is_some_and(|version| version <= max_version) {
            return Ok(());
        }
        let version = version.map_or("unknown".to_owned(), |version| version.to_string());
        let message = format!(
            "received {description} from a later release (cluster version {version}): server {} runs trireme {}, which \
             supports cluster versions up to {max_version}",
            self.node.id,
            env!("CARGO_PKG_VERSION")
        );
        Err(Status::new(REJECTED_CODE, message))
    }
}
