//! The `Cluster`, `Credentials`, `Keys` and `Mesh` gRPC services, which the daemon adds to the API port.

pub(crate) mod cluster;
pub(crate) mod credentials_service;
pub(crate) mod keys_service;
pub(crate) mod mesh_service;
