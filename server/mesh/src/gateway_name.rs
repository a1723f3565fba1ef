//! The names by which a VirtualService binds to gateways.

use trireme_model::istio;

/// The reserved gateway name that stands for all sidecars.
pub const MESH_GATEWAY: &str = "mesh";

/// Qualifies short gateway names with the VirtualService's namespace.
pub(crate) fn qualify_gateways(gateways: &mut [String], namespace: &str) {
    for gateway in gateways {
        *gateway = istio::qualify_gateway(gateway, namespace);
    }
}
