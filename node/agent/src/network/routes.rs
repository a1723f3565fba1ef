//! Maintains routes to the pod CIDRs of the other nodes.

use crate::network::backend::Peer;
use crate::network::checkpoint::Checkpoint;
use crate::network::{NodeNetwork, probe};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trireme_network::{Addresses, NodeRoutes, PeerRoute};
use trireme_network_feed::Nodes;
use trireme_network_feed::node::Node;
use trireme_sync::lock;

/// Debounce delay. It batches the changes of nodes that join together into one sync.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
/// Delay before retrying a failed sync.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The desired routes of this node.
#[derive(Serialize, Deserialize)]
pub(crate) struct RoutePlan {
    pub routes: NodeRoutes,
    pub peers: Vec<PeerRoute>,
}

/// Returns `None` until the node has a pod CIDR and an address.
fn route_to(name: &str, node: &Node) -> Option<PeerRoute> {
    let cidrs = &node.pod_cidrs;
    if cidrs.is_empty() {
        return None;
    }
    Some(PeerRoute {
        node: name.to_owned(),
        addresses: Addresses::read(node.internal_ips.iter().map(String::as_str))?,
        ipv4: cidrs.iter().find_map(|range| range.parse().ok()),
        ipv6: cidrs.iter().find_map(|range| range.parse().ok()),
    })
}

fn peers_of(own_name: &str, nodes: &Nodes) -> BTreeMap<String, Peer> {
    let others = nodes.iter().filter(|(name, _)| *name != own_name);
    others
        .filter_map(|(name, node)| Some((name.clone(), Peer::new(route_to(name, node)?, node))))
        .collect()
}

/// Maintains a route to each other node's pod CIDR, until `shutdown`.
pub(crate) async fn run(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    let own_cidr = tokio::select! {
        cidr = network.pod_cidr() => cidr,
        () = shutdown.cancelled() => return,
    };
    let ipv4 = own_cidr.zip(network.context.config.ipv4_cidrs());
    let mut ipv6_cidrs = network.ipv6.subscribe();
    let mut nodes = network.nodes.clone();
    // `None` until the nodes are known.
    let mut peers: Option<BTreeMap<String, Peer>> = None;
    let mut own_node = network.context.node.clone();
    let mut settings = None;
    let mut delay = Duration::MAX;
    loop {
        let mut is_debouncing = false;
        let deadline = tokio::time::sleep(delay);
        tokio::pin!(deadline);
        loop {
            tokio::select! {
                Ok(()) = nodes.changed() => {}
                // Cannot fail, because `network` owns the sender.
                _ = ipv6_cidrs.changed() => break,
                Ok(()) = own_node.changed() => if network.settings() == settings { continue } else { break },
                () = &mut deadline => break,
                () = shutdown.cancelled() => return,
            }

            let latest = nodes.borrow_and_update().clone();
            let latest = latest.map(|nodes| peers_of(&network.context.config.name, &nodes));
            if latest != peers && !is_debouncing {
                is_debouncing = true;
                deadline
                    .as_mut()
                    .reset(tokio::time::Instant::now() + DEBOUNCE_DELAY);
            }
            peers = latest;
        }

        settings = network.settings();
        let (Some(settings), Some(peers)) = (&settings, &peers) else {
            delay = Duration::MAX;
            continue;
        };
        let list: Vec<PeerRoute> = peers.values().map(|peer| peer.route.clone()).collect();
        let mut routes = NodeRoutes::new(network.context.config.internal_ip);
        if let Some((pods, (_, services))) = ipv4 {
            routes = routes.with_ipv4(pods, services);
        }

        let ipv6 = *ipv6_cidrs.borrow_and_update();
        if let Some(ipv6) = ipv6 {
            routes = routes.with_ipv6(ipv6.pods, ipv6.services);
        }
        let backend = network.backend(settings, peers).await;
        let mtu = settings.mtu;
        let host = network.data_plane.host.clone();
        let written = tokio::task::spawn_blocking(move || {
            let routes = routes.with_backend(backend?, mtu);
            let mut current = lock(&host.routes);
            let plan = current.insert(RoutePlan {
                routes,
                peers: list,
            });
            host.changed(Checkpoint::Routes);
            plan.routes.sync(&plan.peers).map_err(std::io::Error::other)
        })
        .await;
        if matches!(written, Ok(Ok(_))) {
            network
                .routed_peers
                .send_replace(probe::peers(peers.values().map(|peer| &peer.route)));
        }

        delay = match written {
            Ok(Ok(report)) if report.failed.is_empty() => {
                network.set_network_problem("routes", None);
                Duration::MAX
            }
            Ok(Ok(report)) => {
                for (node, cause) in &report.failed {
                    tracing::warn!(node, cause, "failed to add a route to a node's pod CIDR");
                }
                RETRY_INTERVAL
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "failed to sync routes");
                network.set_network_problem("routes", Some(error.to_string()));
                RETRY_INTERVAL
            }
            Err(error) => {
                tracing::error!(%error, "the route sync task failed");
                RETRY_INTERVAL
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::feed::local::LocalFeed;
    use serde_json::{Value, json};

    #[test]
    fn derives_route_from_node() {
        let node = |addresses: &[&str], cidrs: &[&str]| {
            let addresses = addresses.iter();
            let addresses = addresses.map(|ip| json!({"type": "InternalIP", "address": ip}));
            let node = LocalFeed::node(json!({
                "metadata": {"name": "n2"},
                "spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs},
                "status": {"addresses": addresses.collect::<Value>()},
            }));
            route_to("n2", &node)
        };
        let both = ["10.42.2.0/24", "fd42:0:0:2::/64"];
        let cidrs = (both[0].parse().ok(), both[1].parse().ok());
        let one = node(&["10.0.0.2"], &both[..1]).unwrap();
        assert_eq!(one.addresses.first.to_string(), "10.0.0.2");
        assert_eq!((one.ipv4, one.ipv6), (cidrs.0, None));
        let far = node(&["10.0.0.2"], &both).unwrap();
        assert_eq!((far.ipv4, far.ipv6), cidrs);
        assert_eq!(far.addresses, one.addresses);
        let near = node(&["10.0.0.2", "fd00::2"], &both).unwrap();
        assert_eq!(near.addresses.first, one.addresses.first);
        assert_eq!(near.addresses.second, "fd00::2".parse().ok());
        let alone = node(&["fd00::2"], &both[1..]).unwrap();
        assert_eq!(Some(alone.addresses.first), near.addresses.second);
        assert_eq!((alone.ipv4, alone.ipv6), (None, cidrs.1));
        assert_eq!(node(&[], &both), None);
    }
}
