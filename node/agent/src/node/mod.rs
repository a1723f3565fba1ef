//! Node-level control loops: registration, status and lease, server reachability, node-pressure eviction, and image garbage collection.

pub(crate) mod allocatable;
pub(crate) mod eviction;
pub(crate) mod heartbeat;
pub(crate) mod host_repair;
pub(crate) mod image_gc;
pub(crate) mod reachability;
pub(crate) mod registration;
pub(crate) mod shutdown;
