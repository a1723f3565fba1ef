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
//! - What a [`Sealing`] seals on its way in lies sealed everywhere, and is opened on its way out.
//!
//! The disk is an [`Engine`](engine::Engine): [`RocksEngine`](rocks::RocksEngine), or a
//! simulator's. The network is a [`Dial`](dial::Dial) outwards and, inwards, whatever stream of
//! connections the [`service`](Replica::service) is mounted on. No task blocks on the disk, and
//! nothing here starts threads but the engine.
//!
//! Deliberately not here: what the keys mean, TLS identities, and the decisions to change the
//! membership and to compact.

#![forbid(unsafe_code)]

mod contact;
pub mod dial;
pub mod engine;
pub mod rocks;
pub mod space;

mod agreement;
pub mod alone;
mod applied;
mod barrier;
#[cfg(test)]
mod conformance;
mod describe;
mod entry;
mod error;
mod extent;
mod form;
mod forward;
mod gather;
mod heartbeat;
mod heir;
mod intake;
mod link;
mod log;
mod machine;
mod member;
mod membership;
mod message;
mod network;
mod pace;
mod propose;
mod quorum_check;
#[cfg(test)]
mod recorded;
mod replica;
mod sealing;
mod service;
mod steady;
mod timing;
mod unfinished;
#[cfg(test)]
mod unwritten;
mod watch;
mod whole;

#[doc(hidden)]
pub use agreement::Release;
pub use dial::{Dial, NoDial, PeerStream, TcpDial, TlsDial};
pub use error::{MembershipError, OpenError, ProposeError, ReadError, WatchError};
pub use member::{Leadership, Member, ReplicaStatus, Rise, Role};
pub use propose::MAX_COMMAND_BYTES;
pub use replica::{Replica, ReplicaConfig, Storage};
pub use sealing::Sealing;
pub use service::{RaftService, serve_connection, serve_listener};
pub use timing::{HEARTBEAT_MIN_MS, Timing};
pub use watch::{Watch, WatchBatch};
