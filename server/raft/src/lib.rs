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
//! Outgoing connections come from a [`Dial`]. Incoming connections come from the listener that the
//! [`service`](Replica::service) is mounted on. No task blocks on the disk, and only the engine starts threads.
//!
//! Out of scope: the meaning of keys, TLS identities, deciding when to change the membership, and the history's
//! retention period.
//!
//! # Parts
//!
//! Each part is a module with a folder, and uses only the parts above it in this table. The table is also a reading
//! order.
//!
//! | Part | Responsibility |
//! |---|---|
//! | `types` | Settings, members, status, alarms, measurements and errors |
//! | `protocol` | openraft's type configuration, the messages between servers, and their encoding |
//! | `storage` | The storage engine, the log, the state machine and its recent events |
//! | `transport` | Connections between servers, and their round-trip times |
//! | `consensus` | The local Raft node: leadership, contact with the quorum, apply progress and status |
//! | `elections` | The election timer, the leader lease and leader transfers |
//! | `integrity` | Scrubs, the consistency check, quarantine and repair |
//! | `replication` | AppendEntries streams, heartbeats and snapshot transfers |
//! | `reads` | Linearizable reads and watches |
//! | `capacity` | The quota, the log's size limit, and reclaiming disk space |
//! | `writes` | Forwarding, admitting and committing proposals |
//! | `membership` | Membership changes and cluster versions |
//! | `health` | The health verdict |
//! | `replica` | [`Replica`] and [`RaftService`], which route local calls and RPCs to the other parts |
//!
//! A part consists of components. Each component owns its state, and its constructor takes the components that it uses.
//! `replica/open.rs` builds all of them and starts their background tasks.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

#[doc(hidden)]
pub mod fault_point;
pub mod metrics;

mod capacity;
mod consensus;
mod elections;
mod health;
mod integrity;
mod membership;
mod protocol;
mod reads;
mod replica;
mod replication;
mod storage;
mod transport;
mod types;
mod writes;

pub use integrity::repair;
pub use storage::{disk_space, engine, force_new_cluster, rocks, salvage};
pub use transport::dial;
pub use types::damage;

pub use health::verdict::{Check, Health, PeerState, Problem, Severity, replication_problem};
pub use membership::remote::RemoteMembership;
pub use reads::watch::{Watch, WatchBatch};
pub use replica::Replica;
pub use replica::config::{ReplicaConfig, Storage};
pub use replica::service::{Details, QueryHandler, RaftService};
pub use storage::encryption_at_rest::Encryption;
pub use transport::dial::{Dial, NoDial, PeerStream, TcpDial, TlsDial};
pub use transport::listener::{PeerService, PeerTls, serve_connection, serve_listener};
pub use types::alarm::Alarm;
pub use types::damage::Failure;
pub use types::error::{MembershipError, OpenError, ProposeError, ReadError, WatchError};
pub use types::measurements::{ElectionCause, Measurements, SYNC_BUCKETS_MS};
pub use types::member::Member;
#[doc(hidden)]
pub use types::release::Release;
pub use types::status::{Finalization, Leadership, ReplicaStatus, Role};
pub use types::timing::{HEARTBEAT_MIN_MS, Timing};
pub use writes::batch_delay::Batcher;
pub use writes::propose::MAX_COMMAND_BYTES;
