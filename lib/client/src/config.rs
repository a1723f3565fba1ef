//! The connection settings of a client.

use std::sync::Arc;
use std::time::Duration;

use crate::connect::{Dialer, tcp_dialer};

/// Overall deadline of a call. It allows for a leader election and a slow disk.
pub(crate) const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// Connection settings for a cluster.
#[derive(Clone)]
pub struct ClientConfig {
    /// `host:port` of one or more servers, or of a load balancer in front of them.
    pub servers: Vec<String>,
    pub tls: Arc<rustls::ClientConfig>,
    /// Field manager that is recorded in `managedFields` for this client's writes.
    pub field_manager: String,
    /// Deadline of each call, including retries. Does not apply to watches.
    pub deadline: Duration,
    pub dialer: Dialer,
}

impl ClientConfig {
    pub fn new(
        servers: Vec<String>,
        tls: rustls::ClientConfig,
        field_manager: impl Into<String>,
    ) -> ClientConfig {
        ClientConfig {
            servers,
            tls: Arc::new(tls),
            field_manager: field_manager.into(),
            deadline: CALL_DEADLINE,
            dialer: tcp_dialer(),
        }
    }
}
