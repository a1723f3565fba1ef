//! Going away politely: first ask clients to go (`Connection: close`, GOAWAY), then close what is idle.

use std::future::Future;

use tokio_util::sync::CancellationToken;

/// What the connections of one listener watch.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    started: CancellationToken,
    closed: CancellationToken,
    /// Of listeners for what comes to the workload, and of all others.
    accept_stopped: [CancellationToken; 2],
}

impl Drain {
    /// Nothing to drain yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Also drained when this one is.
    #[must_use]
    pub fn child(&self) -> Self {
        Self {
            started: self.started.child_token(),
            closed: self.closed.child_token(),
            accept_stopped: self.accept_stopped.clone(),
        }
    }

    /// Asks clients to go from their next response on.
    pub fn start(&self) {
        self.started.cancel();
    }

    /// Closes connections on which nothing happens.
    pub fn close(&self) {
        self.started.cancel();
        self.closed.cancel();
    }

    /// Refuses new connections: those that come to the workload, or all.
    pub fn stop_accepting(&self, inbound_only: bool) {
        self.accept_stopped[0].cancel();
        if !inbound_only {
            self.accept_stopped[1].cancel();
        }
    }

    /// Completes when a listener is to take no new connections.
    pub fn accept_stopped(&self, inbound: bool) -> impl Future<Output = ()> + '_ {
        self.accept_stopped[usize::from(!inbound)].cancelled()
    }

    /// Whether clients are asked to go.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.started.is_cancelled()
    }

    /// Completes when clients are to be asked.
    pub fn started(&self) -> impl Future<Output = ()> + '_ {
        self.started.cancelled()
    }

    /// Completes when idle connections are to be closed.
    pub fn closed(&self) -> impl Future<Output = ()> + '_ {
        self.closed.cancelled()
    }
}
