//! Membership changes and cluster versions.
//!
//! The leader performs [`changes`] after a [`quorum_check`], and completes those that are stuck in [`joint_consensus`].
//! Adding a server and finalizing a [`cluster_version`] exclude each other, so one component does both.

pub mod changes;
pub mod cluster_version;
mod join_check;
pub mod joint_consensus;
mod quorum_check;
pub mod remote;
mod response;
