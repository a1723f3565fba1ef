//! The node's part of the service mesh: sidecar traffic interception and the ambient mode node proxy.

pub(crate) mod ambient;
pub(crate) mod intercept;
