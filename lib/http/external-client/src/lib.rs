//! Connections to servers outside the cluster: registries, identity providers and object stores.
//!
//! **Input:** TLS settings, and the variables `HTTP_PROXY`, `HTTPS_PROXY`, `NO_PROXY` and `SSL_CERT_FILE`. **Output:** HTTP
//! clients and TCP streams. A transfer times out when it makes no progress, never because of its total duration.
//!
//! Connections within the cluster never use a proxy.

#![forbid(unsafe_code)]

mod client;
mod proxy;
mod tls;
mod upload;

pub use client::{Client, chain};
pub use proxy::connect_through_proxy;
pub use tls::{TlsOptions, trusting};
pub use upload::Upload;
