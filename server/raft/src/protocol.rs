//! The Raft protocol's data: openraft's type configuration, the messages between servers, and their binary encoding.

pub mod codec;
pub mod describe;
pub mod entry;
#[cfg(test)]
mod golden;
pub mod message;
pub mod timer;
