//! Raft replica of the cluster state, built on openraft with an injected storage engine and network.
//!
//! Any server may [`propose`](Replica::propose) a [`Command`](trireme_state::Command). A replica provides the replies
//! to commands, reads at a revision, [`Watch`]es and the identity of the current leader.
//!
//! Guarantees:
//! - An acknowledged command is durable on a quorum, and applied on the server that proposed it.
//! - After [`read_barrier`](Replica::read_barrier), a read sees every write that was acknowledged before the call.
//! - Any error other than [`Unknown`](ProposeError::Unknown) means that the command had no effect.
//! - A watch has no gaps or duplicates, even when it resumes on another replica.
//! - At the quota or on an almost full disk, writes that grow the store are rejected. Reads and deletes continue.
//! - A replica whose store is found to be damaged or to differ from a quorum stops, and can then be [`repair`]ed.
//! - Values that an [`Encryption`] encrypts on write are stored encrypted on every replica, and decrypted on read.
//!
//! Storage is an [`Engine`](engine::Engine): either [`RocksEngine`](rocks::RocksEngine) or the simulator's engine.
//! Outgoing connections come from a [`Dial`](dial::Dial). Incoming connections come from the listener that the
//! [`service`](Replica::service) is mounted on. No task blocks on the disk, and only the engine starts threads.
//!
//! Out of scope: the meaning of keys, TLS identities, and deciding when to change the membership, and the history's
//! retention period.

#![forbid(unsafe_code)]

pub mod damage;
pub mod dial;
pub mod disk_space;
pub mod engine;
#[doc(hidden)]
pub mod fault_point;
mod quorum_health;
pub mod repair;
pub mod rocks;

mod admission;
mod alarm;
mod applied;
mod batch_delay;
mod cluster_version;
mod codec;
#[cfg(test)]
mod conformance;
mod consistency;
mod describe;
mod disk_health;
mod election;
mod encryption_at_rest;
mod entry;
mod error;
mod etcd;
pub mod force_new_cluster;
mod forward;
#[cfg(test)]
mod golden;
mod health;
mod heartbeat;
mod heartbeat_pause;
mod history_limit;
mod history_size;
mod integrity;
mod joint_consensus;
mod leader_lease;
mod leader_transfer;
mod link;
mod log;
#[cfg(test)]
mod log_buffer;
mod log_size;
mod measurements;
mod member;
mod membership;
mod message;
pub mod metrics;
mod network;
mod proposal_queue;
mod propose;
mod quarantine;
mod quorum_check;
mod quota;
mod read_cache;
mod read_index;
mod reclaim;
mod replica;
mod round_trip;
mod service;
mod snapshot;
mod state_machine;
mod status;
mod sync_latency;
mod term_check;
mod timer;
mod timing;
mod tuning;
mod watch;
mod watcher_index;

pub use alarm::Alarm;
pub use batch_delay::Batcher;
#[doc(hidden)]
pub use cluster_version::Release;
pub use damage::Failure;
pub use dial::{Dial, NoDial, PeerStream, TcpDial, TlsDial};
pub use encryption_at_rest::Encryption;
pub use error::{MembershipError, OpenError, ProposeError, ReadError, WatchError};
pub use health::{Check, Health, PeerState, Problem, Severity, replication_problem};
pub use measurements::{ElectionCause, Measurements, SYNC_BUCKETS_MS};
pub use member::{Finalization, Leadership, Member, ReplicaStatus, Role};
pub use propose::MAX_COMMAND_BYTES;
pub use replica::{Replica, ReplicaConfig, Storage};
pub use service::{PeerService, RaftService, serve_connection, serve_listener};
pub use timing::{HEARTBEAT_MIN_MS, Timing};
pub use watch::{Watch, WatchBatch};
