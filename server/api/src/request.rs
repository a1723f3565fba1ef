//! Request and response types: identities, routes, parameters, body decoding, content negotiation and errors.
//!
//! Nothing in this layer reads cluster state.

pub(crate) mod attributes;
pub(crate) mod body;
pub(crate) mod clock;
pub(crate) mod compression;
pub(crate) mod delete_options;
pub(crate) mod errors;
pub(crate) mod identity;
pub(crate) mod offload;
pub(crate) mod params;
pub(crate) mod pretty;
pub(crate) mod respond;
pub(crate) mod route;
pub(crate) mod selectors;
pub(crate) mod uid;
pub(crate) mod wake_queue;
