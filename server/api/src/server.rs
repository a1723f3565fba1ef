//! The top layer of the API server crate. It assembles the other modules into an [`Api`](api::Api) and serves it on a
//! TLS port.

pub(crate) mod api;
pub(crate) mod config;
pub(crate) mod permission;
pub(crate) mod secret_access;
pub(crate) mod serve;
