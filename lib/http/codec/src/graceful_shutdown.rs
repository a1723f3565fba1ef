//! Graceful shutdown and listener draining: first signal clients to disconnect (`Connection: close`, GOAWAY), then
//! close idle connections.

use std::future::Future;

use tokio_util::sync::CancellationToken;

/// Signals that tell the connections of one listener to drain and, later, to close if they are idle.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    started: CancellationToken,
    closed: CancellationToken,
    /// The signals to stop accepting connections: index 0 for inbound listeners, index 1 for all other listeners.
    accept_stopped: [CancellationToken; 2],
}

impl Drain {
    /// Creates a drain signal that has not been triggered.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a child signal. Draining `self` also drains the child.
    #[must_use]
    pub fn child(&self) -> Self {
        Self {
            started: self.started.child_token(),
            closed: self.closed.child_token(),
            accept_stopped: self.accept_stopped.clone(),
        }
    }

    /// Starts draining: from now on, each response tells the client to disconnect.
    pub fn start(&self) {
        self.started.cancel();
    }

    /// Starts draining and closes idle connections.
    pub fn close(&self) {
        self.started.cancel();
        self.closed.cancel();
    }

    /// Stops accepting new connections, on inbound listeners only or on all listeners.
    pub fn stop_accepting(&self, inbound_only: bool) {
        self.accept_stopped[0].cancel();
        if !inbound_only {
            self.accept_stopped[1].cancel();
        }
    }

    /// Completes when a listener must stop accepting connections. `inbound` tells whether it is an inbound listener.
    pub fn accept_stopped(&self, inbound: bool) -> impl Future<Output = ()> + '_ {
        self.accept_stopped[usize::from(!inbound)].cancelled()
    }

    /// Returns true if draining has started.
    #[must_use]
    #[inline]
    pub fn is_draining(&self) -> bool {
        self.started.is_cancelled()
    }

    /// Returns true if the time for draining has ended.
    #[must_use]
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Completes when draining starts.
    pub fn started(&self) -> impl Future<Output = ()> + '_ {
        self.started.cancelled()
    }

    /// Completes when idle connections must be closed.
    pub fn closed(&self) -> impl Future<Output = ()> + '_ {
        self.closed.cancelled()
    }
}
