//! [`ListenerClass`]: the kind of traffic that a listener handles, which selects its filters and Telemetry settings.

/// The kind of listener that a connection manager belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerClass {
    Outbound,
    Inbound,
    Gateway,
}
