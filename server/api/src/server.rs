//! Builds the lower layers into an [`Api`](api::Api) and serves it on a port.

pub(crate) mod api;
pub(crate) mod config;
pub(crate) mod permission;
mod secret_access;
pub(crate) mod serve;
