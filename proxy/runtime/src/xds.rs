//! The xDS client. It keeps one incremental (delta) ADS stream to one server, fails over to another server when the
//! stream breaks, and assembles the received resources into snapshots.

mod assemble;
mod client;
mod servers;

pub use assemble::ResourceStore;
pub use client::{Options, run, run_tracking_members};
