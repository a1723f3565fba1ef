//! Local storage: the data directory and its disk, reads from the local replica, and compaction.

pub mod compaction;
pub(crate) mod contents;
pub(crate) mod directory;
pub(crate) mod disk_full;
pub(crate) mod remount;
pub(crate) mod store_space;
pub(crate) mod stored;
