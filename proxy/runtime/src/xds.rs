//! The xDS client: one incremental stream to one of the servers, another server when it breaks, and the configuration
//! that is known put together to snapshots.

mod assemble;
mod client;
pub(crate) mod grpc;
mod servers;

pub use assemble::ResourceStore;
pub use client::{Options, run, run_tracking_members};
