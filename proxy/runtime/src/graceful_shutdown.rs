//! Going away politely: first ask clients to go (`Connection: close`, GOAWAY), then close what is idle.

use std::future::Future;

use tokio_util::sync::CancellationToken;

/// What the connections of one listener watch.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    asked: CancellationToken,
    closed: CancellationToken,
    /// Of listeners for what comes to the workload, and of all others.
    refused: [CancellationToken; 2],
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
            asked: self.asked.child_token(),
            closed: self.closed.child_token(),
            refused: self.refused.clone(),
        }
    }

    /// Asks clients to go from their next response on.
    pub fn ask(&self) {
        self.asked.cancel();
    }

    /// Closes connections on which nothing happens.
    pub fn close(&self) {
        self.asked.cancel();
        self.closed.cancel();
    }

    /// Refuses new connections: those that come to the workload, or all.
    pub fn refuse(&self, inbound_only: bool) {
        self.refused[0].cancel();
        if !inbound_only {
            self.refused[1].cancel();
        }
    }

    /// Completes when a listener is to take no new connections.
    pub fn refused(&self, inbound: bool) -> impl Future<Output = ()> + '_ {
        self.refused[usize::from(!inbound)].cancelled()
    }

    /// Whether clients are asked to go.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.asked.is_cancelled()
    }

    /// Completes when clients are to be asked.
    pub fn asked(&self) -> impl Future<Output = ()> + '_ {
        self.asked.cancelled()
    }

    /// Completes when idle connections are to be closed.
    pub fn closed(&self) -> impl Future<Output = ()> + '_ {
        self.closed.cancelled()
    }
}
