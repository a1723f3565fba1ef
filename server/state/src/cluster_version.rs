//! Levels: what all members of a cluster understand.
//!
//! While a cluster is upgraded, servers of two releases apply the same log. A command that one of them does not know
//! would stop it, and one that two of them apply differently would set them apart. So everything new belongs to a level,
//! and the state itself says which level all members have agreed on ([`Meta::level`]): it begins at 1, is raised by
//! [`Command::FinalizeVersion`] when all members can apply more, and never falls.
//!
//! | level | brings |
//! |---|---|
//! | 1 | what commit 12b4c14 knew: [`Command::Txn`], [`Command::Compact`] |
//! | 2 | [`Command::FinalizeVersion`], and the level itself in [`Meta`]; Secrets that are encrypted, which are bytes like others here |
//!
//! Who adds a command, a part of one, or another way of applying one, adds it to [`MAX_CLUSTER_VERSION`], or to the next where that was
//! released: a row above, an arm in [`Command::level`], and where applying changes, a look at the level in
//! [`apply`](mod@crate::apply).

use crate::command::Command;
#[cfg(doc)]
use crate::layout::Meta;

pub type ClusterVersion = u32;

/// What every release knows.
pub const FIRST_CLUSTER_VERSION: ClusterVersion = 1;
/// The greatest that this one knows.
pub const MAX_CLUSTER_VERSION: ClusterVersion = 2;

impl Command {
    /// The level that a cluster must have agreed on before this may be proposed. A level is raised by who has made sure of
    /// it.
    pub fn required_version(&self) -> ClusterVersion {
        match self {
            Command::Txn(_) | Command::Compact { .. } => FIRST_CLUSTER_VERSION,
            Command::FinalizeVersion { version: level } => *level,
            Command::Future => MAX_CLUSTER_VERSION + 1,
        }
    }
}
