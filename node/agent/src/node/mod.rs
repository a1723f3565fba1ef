//! Node-level control loops: registration, status and lease, node-pressure eviction, and image garbage collection.

pub(crate) mod eviction;
pub(crate) mod image_gc;
pub(crate) mod registration;
