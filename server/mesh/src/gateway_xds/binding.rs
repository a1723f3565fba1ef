//! Binds VirtualServices to the gateway servers with which they share hosts.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::gateway::Server;
use crate::host;
use crate::routing::{Routing, RoutingIndex};
use crate::workload::Workload;

/// Returns the hosts that a server and a VirtualService have in common, considering only host entries that admit the
/// VirtualService's namespace.
pub fn shared_hosts(server: &Server, routing: &Routing) -> Vec<String> {
    let mut shared = BTreeSet::new();
    for (host_namespace, outer) in &server.hosts {
        if host_namespace != "*" && *host_namespace != routing.key.namespace {
            continue;
        }
        for inner in &routing.hosts {
            if host::covers(outer, inner) {
                shared.insert(inner.clone());
            } else if host::covers(inner, outer) {
                shared.insert(outer.clone());
            }
        }
    }
    shared.into_iter().collect()
}

/// Returns the VirtualServices that are bound to a server and visible in the workload's namespace, oldest first.
pub fn routings<'a>(
    index: &'a RoutingIndex,
    server: &Server,
    workload: &Workload,
) -> Vec<&'a Arc<Routing>> {
    let bound = index.for_gateway(&server.gateway).iter();
    bound
        .filter(|routing| routing.visibility.includes(&workload.namespace))
        .filter(|routing| !shared_hosts(server, routing).is_empty())
        .collect()
}
