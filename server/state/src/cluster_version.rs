//! Cluster versions: the set of commands that all members of a cluster support.
//!
//! During an upgrade, servers of two releases apply the same log. A server would stop on a command that it does not
//! support, and servers would diverge if they applied a command differently. Every new feature therefore belongs to a
//! cluster version, and the state records the finalized version ([`Meta::cluster_version`]). The finalized version
//! starts at 1 and never decreases. [`Command::FinalizeVersion`] increases it once all members support a higher
//! version.
//!
//! | version | introduces |
//! |---|---|
//! | 1 | the commands of release 0.1.0-alpha: [`Command::Txn`], [`Command::Compact`] |
//! | 2 | [`Command::FinalizeVersion`] and the version field in [`Meta`]; encrypted Secrets, which are opaque bytes to this crate |
//! | 3 | [`Command::Etcd`] and its key space; [`Command::Sequence`] |
//! | 4 | [`Command::EtcdImport`]; the [guard](crate::etcd::pb::Guard) of an etcd command |
//! | 5 | revocations, node names and key rotations, which are opaque bytes to this crate |
//!
//! A new command, field or apply behaviour belongs to [`MAX_CLUSTER_VERSION`] if that version is still unreleased, and
//! to the next version otherwise. Add a row to the table above and a match arm in [`Command::required_version`]. If the
//! apply behaviour changes, also check the version in `apply.rs`.
//!
//! [`Command::Compact`]: crate::Command::Compact
//! [`Command::Etcd`]: crate::Command::Etcd
//! [`Command::EtcdImport`]: crate::Command::EtcdImport
//! [`Command::FinalizeVersion`]: crate::Command::FinalizeVersion
//! [`Command::Sequence`]: crate::Command::Sequence
//! [`Command::Txn`]: crate::Command::Txn
//! [`Command::required_version`]: crate::Command::required_version
//! [`Meta`]: crate::Meta
//! [`Meta::cluster_version`]: crate::Meta::cluster_version

/// The number of a cluster version.
pub type ClusterVersion = u32;

/// The cluster version that every release supports.
pub const FIRST_CLUSTER_VERSION: ClusterVersion = 1;
/// The highest cluster version that this release supports.
pub const MAX_CLUSTER_VERSION: ClusterVersion = 5;
/// The cluster version that introduces the etcd key space.
pub(crate) const ETCD_CLUSTER_VERSION: ClusterVersion = 3;
/// The cluster version that introduces imports into the etcd key space.
pub const ETCD_IMPORT_CLUSTER_VERSION: ClusterVersion = 4;
/// The cluster version that introduces the guards of etcd commands. Earlier releases would ignore them, and diverge.
pub const ETCD_GUARD_CLUSTER_VERSION: ClusterVersion = 4;
/// The cluster version from which every server can use a witness. Earlier releases would transfer leadership to it, and
/// forward requests to it.
pub const WITNESS_CLUSTER_VERSION: ClusterVersion = 4;
/// The cluster version that introduces revocations and key rotations. Earlier releases would not enforce them.
pub const CREDENTIALS_CLUSTER_VERSION: ClusterVersion = 5;
