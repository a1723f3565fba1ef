//! What a server or node agent shares with the `trireme` process that runs it.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The Node annotation that lists the reachable servers, separated by commas. It is present only if they are a minority.
pub const REACHABLE_SERVERS_ANNOTATION: &str = "trireme.dev/reachable-servers";
/// The prefix of the kubelet API's paths for a [`RebootOrder`]. Only the servers may use them.
pub const ORDER_PATH: &str = "/maintenance/order/";

/// A request to `/maintenance/` of a server or node, from the leader, or from `trireme upgrade`, `check` or
/// `support-bundle`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Maintenance {
    Status,
    Logs,
    Restart,
    Order(RebootOrder),
}

/// The leader's order to take one step of a reboot. It names no command: the machine's own flags do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootOrder {
    pub step: RebootStep,
    /// A machine takes each step once for each attempt.
    pub attempt: u64,
    /// The ID of the boot to end. A machine that has already rebooted ignores the order.
    pub boot: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebootStep {
    RunHook,
    Reboot,
}

/// Serves a [`Maintenance`] request. It can block.
pub type MaintenanceHandler = fn(Maintenance) -> std::io::Result<Value>;

impl Maintenance {
    pub fn of(method: &str, path: &str) -> Option<Maintenance> {
        let segments: Vec<&str> = path.strip_prefix("/maintenance/")?.split('/').collect();
        let (step, attempt, boot) = match (method, segments.as_slice()) {
            ("GET", ["status"]) => return Some(Maintenance::Status),
            ("GET", ["logs"]) => return Some(Maintenance::Logs),
            ("POST", ["restart"]) => return Some(Maintenance::Restart),
            ("POST", ["order", "hook", attempt, boot]) => (RebootStep::RunHook, attempt, boot),
            ("POST", ["order", "reboot", attempt, boot]) => (RebootStep::Reboot, attempt, boot),
            _ => return None,
        };
        Some(Maintenance::Order(RebootOrder {
            step,
            attempt: attempt.parse().ok()?,
            boot: (*boot).to_owned(),
        }))
    }

    /// Returns the method and the path from which [`Maintenance::of`] reads this request.
    pub fn to_http(&self) -> (&'static str, String) {
        match self {
            Maintenance::Status => ("GET", "/maintenance/status".to_owned()),
            Maintenance::Logs => ("GET", "/maintenance/logs".to_owned()),
            Maintenance::Restart => ("POST", "/maintenance/restart".to_owned()),
            Maintenance::Order(order) => {
                let step = match order.step {
                    RebootStep::RunHook => "hook",
                    RebootStep::Reboot => "reboot",
                };
                (
                    "POST",
                    format!("{ORDER_PATH}{step}/{}/{}", order.attempt, order.boot),
                )
            }
        }
    }
}

/// The status of a server or node agent process, as served at `/maintenance/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessStatus {
    pub version: String,
    /// The version of the binary on disk, if that has replaced the running one.
    pub installed: Option<String>,
    /// The time at which the process started, in RFC 3339 format.
    pub started: String,
    /// The time of the machine's clock, in RFC 3339 format.
    pub time: String,
    /// `None` for release 0.3.0 and earlier.
    pub reboot: Option<RebootStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RebootStatus {
    /// The kernel's ID of the current boot. The processes of one machine have the same.
    pub boot: String,
    /// True if `/run/reboot-required` exists.
    pub is_required: bool,
    /// The reason why the process cannot reboot its machine.
    pub obstacle: Option<String>,
    /// The value of `--reboot-hook`.
    pub hook: Option<String>,
    /// The attempt of the latest order.
    pub attempt: u64,
    pub progress: RebootProgress,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebootProgress {
    #[default]
    Idle,
    RunningHook,
    Prepared,
    Rebooting,
    Failed(String),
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
