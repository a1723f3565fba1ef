//! The local cluster that `trireme up` runs on this machine: its recorded state, its processes, its network and its
//! kubeconfig. Besides `trireme up`, the commands that inspect, use or remove that cluster read them.

pub mod kubeconfig;
pub mod network;
pub mod process;
pub mod record;
pub mod state;

/// API port of every server, inside its own network namespace.
pub const API_PORT: u16 = 6443;
