//! The Node metadata that configures and describes the network between pods.

/// The annotation with the servers' `--pod-network`.
pub const BACKEND_ANNOTATION: &str = "trireme.dev/pod-network";
/// The annotation with the servers' `--pod-mtu`.
pub const MTU_ANNOTATION: &str = "trireme.dev/pod-mtu";
/// The annotation with a node's public WireGuard key.
pub const KEY_ANNOTATION: &str = "trireme.dev/wireguard-key";
/// The label of a node whose pod traffic is tunnelled even within its subnet.
pub const TUNNEL_LABEL: &str = "trireme.dev/tunnel";
/// The condition of a node on which a part of the pod traffic may be lost. It does not affect scheduling.
pub const DEGRADED: &str = "PodNetworkDegraded";
/// The condition of a node that cannot restore something that another program has changed on its host. It does not affect
/// scheduling.
pub const HOST_DEGRADED: &str = "HostStateDegraded";
/// Kubernetes' condition of a node that gets no new pods because of its network.
pub const UNAVAILABLE: &str = "NetworkUnavailable";
/// The conditions that are `True` on a node whose pod network is impaired.
pub const PROBLEMS: [&str; 3] = [UNAVAILABLE, DEGRADED, HOST_DEGRADED];
