//! The membership record of a server.

use std::fmt;

/// A server as recorded in the Raft membership. A server ID identifies a disk, together with the votes and entries
/// stored on that disk. A server whose disk was wiped must be removed and added under a new ID, whereas a server that
/// only changed its address keeps its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Human-readable name of the server.
    pub name: String,
    /// Address of the Raft service for other servers, as `host:port`.
    pub peer_address: String,
    /// Address of the API for clients, as `host:port`, or [`Member::WITNESS`].
    pub api_address: String,
}

impl Member {
    /// The API address of a witness, which has no API. The mark is part of the address so that all releases can read and
    /// replicate the membership.
    pub const WITNESS: &str = "witness";

    /// Returns true if the server only votes and replicates, and never remains the leader.
    pub fn is_witness(&self) -> bool {
        self.api_address == Self::WITNESS
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.peer_address)
    }
}
