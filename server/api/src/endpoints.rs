//! Transport handlers. They map REST and gRPC requests to the registry's verbs and encode the results. They also serve
//! non-resource paths, and proxy requests to nodes, pods and Services.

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

/// The state shared by the transport handlers: the registry, and the filters that a request goes through before the
/// registry executes it.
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
