//! This server's Raft replica: opening it, and repairing or replacing a store that cannot be used.

pub(crate) mod existing_cluster;
pub(crate) mod member_record;
pub(crate) mod repair;
pub(crate) mod replica;
pub mod set_aside;
pub(crate) mod store_replacement;
