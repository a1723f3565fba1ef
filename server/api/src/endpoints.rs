//! Transport handlers: map REST and gRPC requests to the registry's verbs and encode the results; serve
//! non-resource paths, and proxy to nodes, pods and Services.

pub(crate) mod grpc;
mod nonresource;
mod proxy;
pub(crate) mod rest;
mod stream_proxy;
mod transform;
mod watch_body;

use std::net::SocketAddr;
use std::sync::Arc;

use crate::auth::authenticate::Authenticator;
use crate::config::Limits;
use crate::filters::audit::Auditor;
use crate::filters::flowcontrol::FlowControl;
use crate::metrics::Metrics;
use crate::registry::Registry;

/// The registry, and the filters that a request passes before it reaches a verb.
pub(crate) struct Handler {
    pub registry: Arc<Registry>,
    pub authenticator: Arc<Authenticator>,
    pub auditor: Auditor,
    pub flow_control: FlowControl,
    pub metrics: Arc<Metrics>,
    pub limits: Limits,
    /// The server address that discovery reports at `/api`.
    pub server_address: Option<SocketAddr>,
}
