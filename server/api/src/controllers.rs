//! Controllers that the API server runs on the leader: bootstrap objects, APIService availability and the
//! front-proxy CA. They write through the registry, like any client.

pub(crate) mod availability;
pub(crate) mod bootstrap;
mod front_proxy;
