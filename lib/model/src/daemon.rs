//! What a server or node agent shares with the `trireme` process that runs it.

use std::net::SocketAddr;

use serde_json::Value;

/// A request to `/maintenance/` of a server or node, from `trireme upgrade`, `check` or `support-bundle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintenance {
    Status,
    Logs,
    Restart,
}

/// Serves a [`Maintenance`] request. It can block.
pub type MaintenanceHandler = fn(Maintenance) -> std::io::Result<Value>;

impl Maintenance {
    pub fn of(method: &str, path: &str) -> Option<Maintenance> {
        match (method, path.strip_prefix("/maintenance/")?) {
            ("GET", "status") => Some(Maintenance::Status),
            ("GET", "logs") => Some(Maintenance::Logs),
            ("POST", "restart") => Some(Maintenance::Restart),
            _ => None,
        }
    }
}

/// What a healthy server needs to announce the virtual IP.
#[derive(Clone, Debug, PartialEq)]
pub struct HealthyServer {
    pub name: String,
    pub api_address: SocketAddr,
    pub peer_address: SocketAddr,
    /// The peer addresses of all servers, including this one.
    pub members: Vec<SocketAddr>,
    /// The BGPPeer objects.
    pub bgp_peers: Vec<Value>,
}
