//! Selects the endpoints that receive a Service's traffic, as kube-proxy does. Ready endpoints are preferred, and are
//! filtered by topology hints where hints apply. If none is ready, terminating endpoints that are still serving are
//! used.

use super::derive::port_number;
use super::{Key, ServiceRecords, slices_of};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use trireme_network::{Address, Endpoint};
use trireme_network_feed::endpoints::{EndpointDetails, EndpointSlice, Health};
use trireme_network_feed::service::Port;

/// This node's name and zone.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeTopology<'a> {
    pub node: &'a str,
    pub zone: Option<&'a str>,
}

/// The selected endpoints of one Service port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectedEndpoints<A> {
    /// The endpoints that receive traffic under the `Cluster` traffic policy.
    pub cluster_wide: Vec<Endpoint<A>>,
    /// The endpoints on this node that the `Local` traffic policy uses and that are not already in `cluster_wide`.
    pub local_only: Vec<Endpoint<A>>,
}

type EndpointMap<'a, A> = BTreeMap<Endpoint<A>, (Health, Option<&'a EndpointDetails>)>;

/// Returns the EndpointSlices that receive a Service's traffic.
fn proxied_slices_of<'a>(
    services: &'a ServiceRecords,
    key: &Key,
) -> impl Iterator<Item = &'a EndpointSlice> + use<'a> {
    slices_of(services, key).filter(|slice| !slice.header.is_for_dns_only)
}

pub fn select_endpoints<A: Address>(
    services: &ServiceRecords,
    key: &Key,
    port: &Port,
    topology: NodeTopology<'_>,
) -> SelectedEndpoints<A> {
    let usable = usable_endpoints(services, key, port, topology.node);
    let select = |required: Health, local: bool| -> Vec<Endpoint<A>> {
        let all = usable.iter();
        let all =
            all.filter(|(endpoint, (health, _))| *health == required && (endpoint.local || !local));
        all.map(|(endpoint, _)| *endpoint).collect()
    };
    let or_terminating = |ready: Vec<Endpoint<A>>, local: bool| match ready.is_empty() {
        true => select(Health::Terminating, local),
        false => ready,
    };
    let mut cluster_wide = filter_by_hints(&usable, topology)
        .unwrap_or_else(|| or_terminating(select(Health::Ready, false), false));
    // The node keeps this list for every Service of the cluster.
    cluster_wide.shrink_to_fit();

    let mut local_only = or_terminating(select(Health::Ready, true), true);
    // Remove the local endpoints that are already in `cluster_wide`. A binary search works because that list is sorted.
    local_only.retain(|endpoint| cluster_wide.binary_search(endpoint).is_err());
    SelectedEndpoints {
        cluster_wide,
        local_only,
    }
}

/// Returns all usable endpoints of a Service port in one IP family.
fn usable_endpoints<'a, A: Address>(
    services: &'a ServiceRecords,
    key: &Key,
    port: &Port,
    node: &str,
) -> EndpointMap<'a, A> {
    let matches = |other: &&Port| other.name == port.name && other.protocol == port.protocol;
    let mut usable = EndpointMap::new();
    for slice in proxied_slices_of(services, key) {
        let target = slice.header.ports.iter().find(matches);
        let Some(target) = target.and_then(|port| port_number(port.port)) else {
            continue;
        };
        for endpoint in &slice.endpoints {
            let address = A::from_ip(endpoint.address);
            let Some(address) = address.filter(|_| endpoint.health != Health::NotReady) else {
                continue;
            };
            let found = Endpoint {
                address,
                port: target,
                local: endpoint.node.as_deref() == Some(node),
            };
            let new = (endpoint.health, endpoint.details.as_deref());
            // An endpoint can appear in two EndpointSlices while it moves from one to the other. Keep the healthier entry.
            let old = usable.entry(found).or_insert(new);
            if old.0 < endpoint.health {
                *old = new;
            }
        }
    }
    usable
}

/// Returns the ready endpoints whose topology hints name this node or, failing that, this node's zone. Returns `None`
/// if any endpoint lacks hints or if no hint matches. The caller then uses all endpoints.
fn filter_by_hints<A: Address>(
    usable: &EndpointMap<'_, A>,
    topology: NodeTopology<'_>,
) -> Option<Vec<Endpoint<A>>> {
    let ready = || {
        usable
            .iter()
            .filter(|(_, (health, _))| *health == Health::Ready)
    };
    let hinted_for = |names: fn(&EndpointDetails) -> &[String], here: &str| {
        let mut chosen = Vec::new();
        for (endpoint, (_, hints)) in ready() {
            let names = hints.map(names).unwrap_or_default();
            if names.is_empty() {
                return None;
            }
            if names.iter().any(|name| name == here) {
                chosen.push(*endpoint);
            }
        }
        (!chosen.is_empty()).then_some(chosen)
    };

    hinted_for(|hints| &hints.for_nodes, topology.node)
        .or_else(|| hinted_for(|hints| &hints.for_zones, topology.zone?))
}

/// Returns the number of a Service's ready endpoints on a node. A dual-stack pod counts once.
pub(super) fn ready_on(services: &ServiceRecords, key: &Key, node: &str) -> usize {
    let (ipv4, ipv6): (BTreeSet<IpAddr>, BTreeSet<IpAddr>) = proxied_slices_of(services, key)
        .flat_map(|slice| &slice.endpoints)
        .filter(|endpoint| {
            endpoint.node.as_deref() == Some(node) && endpoint.health == Health::Ready
        })
        .map(|endpoint| endpoint.address)
        .partition(IpAddr::is_ipv4);
    ipv4.len().max(ipv6.len())
}

/// Returns the nodes that can receive a Service's traffic under the `Local` traffic policy. These are the nodes with a
/// ready endpoint. If no node has a ready endpoint, they are the nodes with a terminating endpoint that is still
/// serving.
pub(crate) fn endpoint_nodes<'a>(services: &'a ServiceRecords, key: &Key) -> BTreeSet<&'a str> {
    let select = |required: Health| -> BTreeSet<&'a str> {
        proxied_slices_of(services, key)
            .flat_map(|slice| &slice.endpoints)
            .filter(|endpoint| endpoint.health == required)
            .filter_map(|endpoint| endpoint.node.as_deref())
            .collect()
    };
    let ready = select(Health::Ready);
    match ready.is_empty() {
        true => select(Health::Terminating),
        false => ready,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::feed::local::LocalFeed;
    use serde_json::{Value, json};
    use trireme_model::kinds;

    fn key() -> Key {
        ("default".to_owned(), "web".to_owned())
    }

    /// Builds a Service whose endpoints are given by the last octet of their addresses. Endpoints 1 and 2 are on node
    /// n1 and endpoint 3 is on n2, all in zone z1. Endpoint 4 is on n3, in zone z2.
    fn feed(endpoints: &[(u8, Value)]) -> LocalFeed {
        let nodes = ["", "n1", "n1", "n2", "n3"];
        let endpoints = endpoints.iter().map(|(last, more)| {
            let mut endpoint = more.clone();
            endpoint["addresses"] = json!([format!("10.42.0.{last}")]);
            endpoint["nodeName"] = nodes[usize::from(*last)].into();
            endpoint
        });
        let mut feed = LocalFeed::default();
        feed.upsert(
            kinds::ENDPOINT_SLICE,
            json!({
                "metadata": {"namespace": "default", "name": "web-1",
                             "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
                "endpoints": endpoints.collect::<Vec<_>>()
            }),
        );
        feed
    }

    /// Runs endpoint selection for a test Service and returns two lists of last address octets. The first holds the
    /// endpoints for the `Cluster` traffic policy. The second holds the endpoints that only the `Local` traffic policy
    /// uses.
    fn selected(endpoints: &[(u8, Value)], node: &str, zone: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let port = Port {
            protocol: "TCP".to_owned(),
            ..Port::default()
        };
        let topology = NodeTopology { node, zone };
        let found = select_endpoints(feed(endpoints).services(), &key(), &port, topology);
        let last = |all: Vec<Endpoint>| {
            all.iter()
                .map(|endpoint| endpoint.address.octets()[3])
                .collect()
        };
        (last(found.cluster_wide), last(found.local_only))
    }

    fn zones(zone: &str) -> Value {
        json!({"hints": {"forZones": [{"name": zone}]}})
    }

    #[test]
    fn uses_hints_only_if_complete_and_matching() {
        let all = [(1, zones("z1")), (3, zones("z1")), (4, zones("z2"))];
        assert_eq!(selected(&all, "n1", Some("z1")), (vec![1, 3], vec![]));
        assert_eq!(selected(&all, "n3", Some("z2")), (vec![4], vec![]));
        // An endpoint on this node still serves traffic under the `Local` policy, even if its topology hint names
        // another zone.
        let cross_zone = [(1, zones("z1")), (2, zones("z2")), (4, zones("z2"))];
        assert_eq!(selected(&cross_zone, "n1", Some("z1")), (vec![1], vec![2]));
        for (node, zone) in [("n9", Some("z9")), ("n9", None)] {
            assert_eq!(selected(&all, node, zone), (vec![1, 3, 4], vec![]));
        }
        let some = [(1, zones("z1")), (3, json!({})), (4, zones("z2"))];
        assert_eq!(selected(&some, "n1", Some("z1")), (vec![1, 3, 4], vec![]));
    }

    #[test]
    fn ignores_a_slice_with_the_headless_label() {
        let mut feed = feed(&[(1, json!({}))]);
        feed.upsert(kinds::ENDPOINT_SLICE, json!({
            "metadata": {"namespace": "default", "name": "web-2",
                         "labels": {"kubernetes.io/service-name": "web", "service.kubernetes.io/headless": ""}},
            "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": ["10.42.0.2"], "nodeName": "n1"}]
        }));
        assert_eq!(ready_on(feed.services(), &key(), "n1"), 1);
    }

    #[test]
    fn node_hints_take_precedence_over_zone_hints() {
        let both = |node: &str, zone: &str| json!({"hints": {"forNodes": [{"name": node}], "forZones": [{"name": zone}]}});
        let all = [
            (1, both("n1", "z1")),
            (3, both("n2", "z1")),
            (4, both("n3", "z2")),
        ];
        assert_eq!(selected(&all, "n1", Some("z1")).0, [1]);
        assert_eq!(selected(&all, "n7", Some("z1")).0, [1, 3]);
        assert_eq!(selected(&all, "n7", None).0, [1, 3, 4]);
    }

    #[test]
    fn falls_back_to_serving_terminating_endpoints() {
        let terminating =
            || json!({"conditions": {"ready": false, "serving": true, "terminating": true}});
        let failing =
            || json!({"conditions": {"ready": false, "serving": false, "terminating": true}});
        let none = [(1, terminating()), (3, failing()), (4, terminating())];
        assert_eq!(selected(&none, "n1", None), (vec![1, 4], vec![]));
        // A ready endpoint on another node cannot serve `Local` traffic.
        let one = [(1, terminating()), (2, failing()), (4, json!({}))];
        assert_eq!(selected(&one, "n1", None), (vec![4], vec![1]));
        assert_eq!(selected(&one, "n3", None), (vec![4], vec![]));
        let hosts = |endpoints: &[(u8, Value)]| {
            let feed = feed(endpoints);
            let hosts = super::endpoint_nodes(feed.services(), &key()).into_iter();
            hosts.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(hosts(&one), ["n3"]);
        assert_eq!(hosts(&none), ["n1", "n3"]);
    }
}
