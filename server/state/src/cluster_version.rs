//! Cluster versions: the set of commands that all members of a cluster support.
//!
//! During an upgrade, servers of two releases apply the same log. A command that one of them does not support would
//! stop it, and a command that they apply differently would make them diverge. Every new feature therefore belongs to a
//! cluster version, and the state records the finalized version ([`Meta::cluster_version`]). It starts at 1, is
//! increased by [`Command::FinalizeVersion`] when all members support a higher one, and never decreases.
//!
//! | version | introduces |
//! |---|---|
//! | 1 | the commands of commit 12b4c14: [`Command::Txn`], [`Command::Compact`] |
//! | 2 | [`Command::FinalizeVersion`] and the version field in [`Meta`]; encrypted Secrets, which are opaque bytes to this crate |
//!
//! A new command, field or apply behaviour belongs to [`MAX_CLUSTER_VERSION`], or to the next version if that one has
//! been released. Add a row above and an arm in [`Command::required_version`]. If the apply behaviour changes, also
//! check the version in [`apply`](mod@crate::apply).

use crate::command::Command;
#[cfg(doc)]
use crate::layout::Meta;

pub type ClusterVersion = u32;

/// The cluster version that every release supports.
pub const FIRST_CLUSTER_VERSION: ClusterVersion = 1;
/// The highest cluster version that this release supports.
pub const MAX_CLUSTER_VERSION: ClusterVersion = 2;

impl Command {
    /// Returns the cluster version that must be finalized before this command may be proposed. The leader proposes
    /// `FinalizeVersion` directly, after checking that all members support it.
    pub fn required_version(&self) -> ClusterVersion {
        match self {
            Command::Txn(_) | Command::Compact { .. } => FIRST_CLUSTER_VERSION,
            Command::FinalizeVersion { version: level } => *level,
            Command::Future => MAX_CLUSTER_VERSION + 1,
        }
    }
}
