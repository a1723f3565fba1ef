//! The write path, from a command to a committed log entry.
//!
//! [`propose`] finds the leader, and a follower [`forward`]s the command to it. The leader checks [`admission`], and
//! then [`commit`]s the command through the [`proposal_queue`].

pub mod admission;
pub mod batch_delay;
pub mod commit;
pub mod forward;
pub mod history_limit;
pub mod proposal_queue;
pub mod propose;
