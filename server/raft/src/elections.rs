//! Leader elections and leader transfers.
//!
//! The [`observer`] records the leader's messages, the [`timer`] campaigns when they stop, and the [`leader_lease`]
//! rejects votes while they continue. A leader gives way when it has lost its quorum ([`heartbeat_pause`]), when its
//! disk fails ([`disk_health`], [`leader_transfer`]), or when its followers cannot connect to it
//! ([`unreachable_leader`]). A [`witness`] always gives way. These modules affect only liveness, because openraft
//! enforces Raft's voting rules.

pub mod disk_health;
pub mod heartbeat_pause;
pub mod leader_lease;
pub mod leader_transfer;
pub mod observer;
pub mod timeouts;
pub mod timer;
pub mod unreachable_leader;
pub mod witness;
