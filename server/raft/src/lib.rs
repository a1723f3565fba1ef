//! A replica of the cluster's state: openraft over a disk and a network that are both passed in.
//!
//! In: [`Command`](trireme_state::Command)s, which any server may [`propose`](Replica::propose).
//! Out: their replies, reads at a revision, [`Watch`]es, and who leads.
//!
//! What it keeps:
//! - An acknowledged command is on the disks of a majority and applied where it was proposed.
//! - After [`read_barrier`](Replica::read_barrier), a read sees all that was acknowledged before.
//! - An error that does not say [`Unknown`](ProposeError::Unknown) means that nothing was done.
//! - A watch has no gap and no repeat, on whichever replica it goes on.
//! - A full disk refuses writes before it can break anything; reads go on.
//! - What a [`Encryption`] seals on its way in lies sealed everywhere, and is opened on its way out.
//!
//! The disk is an [`Engine`](engine::Engine): [`RocksEngine`](rocks::RocksEngine), or a
//! simulator's. The network is a [`Dial`](dial::Dial) outwards and, inwards, whatever stream of
//! connections the [`service`](Replica::service) is mounted on. No task blocks on the disk, and
//! nothing here starts threads but the engine.
//!
//! Deliberately not here: what the keys mean, TLS identities, and the decisions to change the
//! membership and to compact.

#![forbid(unsafe_code)]

pub mod dial;
pub mod disk_space;
pub mod engine;
mod quorum_health;
pub mod rocks;

mod applied;
mod batch_delay;
mod cluster_version;
mod codec;
#[cfg(test)]
mod conformance;
mod describe;
mod encryption_at_rest;
mod entry;
mod error;
pub mod force_new_cluster;
mod forward;
#[cfg(test)]
mod golden;
mod heartbeat;
mod integrity;
mod joint_consensus;
mod leader_transfer;
mod link;
mod log;
#[cfg(test)]
mod log_buffer;
mod log_size;
mod member;
mod membership;
mod message;
mod network;
mod proposal_queue;
mod propose;
mod quorum_check;
mod read_cache;
mod read_index;
mod replica;
mod service;
mod state_machine;
mod timer;
mod timing;
mod watch;

#[doc(hidden)]
pub use cluster_version::Release;
pub use dial::{Dial, NoDial, PeerStream, TcpDial, TlsDial};
pub use encryption_at_rest::Encryption;
pub use error::{MembershipError, OpenError, ProposeError, ReadError, WatchError};
pub use member::{Finalization, Leadership, Member, ReplicaStatus, Role};
pub use propose::MAX_COMMAND_BYTES;
pub use replica::{Replica, ReplicaConfig, Storage};
pub use service::{RaftService, serve_connection, serve_listener};
pub use timing::{HEARTBEAT_MIN_MS, Timing};
pub use watch::{Watch, WatchBatch};
