//! Controllers that run inside the API server on the leader. They create the cluster's initial objects, check the
//! availability of APIServices, maintain the front-proxy CA, and remove the tokens that a restore has invalidated. Their
//! writes go through the API server's normal write path (the registry), like those of any client.
//!
//! The identity Lease controller is the only one that runs on every server.

pub(crate) mod availability;
pub(crate) mod bootstrap;
mod front_proxy;
pub(crate) mod identity_lease;
pub(crate) mod stale_tokens;
