//! The API server's REST and gRPC handlers. They translate each request into an API verb, pass it to the resource
//! registry, and encode the result. They also serve non-resource paths, and proxy requests to nodes, pods and Services.

pub(crate) mod grpc;
mod import;
mod list_body;
mod nonresource;
mod proxy;
pub(crate) mod rest;
mod stream_proxy;
pub(crate) mod streaming;
mod transform;
mod watch_body;
pub(crate) mod websocket;

use std::net::SocketAddr;
use std::sync::Arc;

use crate::auth::authenticate::Authenticator;
use crate::config::Limits;
use crate::filters::audit::Auditor;
use crate::filters::flowcontrol::FlowControl;
use crate::metrics::Metrics;
use crate::registry::Registry;

/// The state that the REST and gRPC handlers share. It consists of the resource registry, which executes requests, and
/// the filters that run first, such as authentication and flow control.
pub(crate) struct Handler {
    pub registry: Arc<Registry>,
    pub authenticator: Arc<Authenticator>,
    pub auditor: Auditor,
    pub flow_control: FlowControl,
    pub metrics: Arc<Metrics>,
    pub limits: Limits,
    pub maintenance: std::sync::OnceLock<trireme_model::daemon::MaintenanceHandler>,
    /// The server address that discovery reports at `/api`.
    pub server_address: Option<SocketAddr>,
}
