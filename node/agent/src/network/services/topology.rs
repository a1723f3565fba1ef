//! Selects the endpoints that receive a Service's traffic, as kube-proxy does. Ready endpoints are preferred, and are
//! filtered by topology hints where hints apply. If none is ready, terminating endpoints that are still serving are
//! used.

use super::derive::port_number;
use super::{Key, Services};
use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::discovery::v1::{self as discovery, EndpointHints, EndpointPort};
use std::collections::{BTreeMap, BTreeSet};
use trireme_network::{Address, Endpoint};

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

/// The state of an endpoint that can receive traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    /// The endpoint is terminating, but its `serving` condition is still true.
    Terminating,
    Ready,
}

fn health(endpoint: &discovery::Endpoint) -> Option<Health> {
    let conditions = endpoint.conditions.as_ref();
    let is = |read: fn(&discovery::EndpointConditions) -> Option<bool>| conditions.and_then(read);
    if is(|conditions| conditions.ready).unwrap_or(true) {
        return Some(Health::Ready);
    }
    let is_terminating = is(|conditions| conditions.serving) == Some(true)
        && is(|conditions| conditions.terminating) == Some(true);
    is_terminating.then_some(Health::Terminating)
}

type EndpointMap<'a, A> = BTreeMap<Endpoint<A>, (Health, Option<&'a EndpointHints>)>;

pub fn select_endpoints<A: Address>(
    services: &Services,
    key: &Key,
    port: &ServicePort,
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
    let cluster_wide = filter_by_hints(&usable, topology)
        .unwrap_or_else(|| or_terminating(select(Health::Ready, false), false));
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
    services: &'a Services,
    key: &Key,
    port: &ServicePort,
    node: &str,
) -> EndpointMap<'a, A> {
    let required = port.name.as_deref().unwrap_or_default();
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let matches = |p: &&EndpointPort| {
        p.name.as_deref().unwrap_or_default() == required
            && p.protocol.as_deref().unwrap_or("TCP") == protocol
    };
    let mut usable = EndpointMap::new();
    let slices = services.proxied_slices_of(key);
    for slice in slices.filter(|slice| slice.address_type == A::FAMILY) {
        let target = slice.ports.iter().flatten().find(matches);
        let Some(target) = target.and_then(|port| port_number(port.port)) else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(health) = health(endpoint) else {
                continue;
            };
            let local = endpoint.node_name.as_deref() == Some(node);
            for address in &endpoint.addresses {
                let Ok(address) = address.parse::<A>() else {
                    continue;
                };
                let found = Endpoint {
                    address,
                    port: target,
                    local,
                };
                let new = (health, endpoint.hints.as_ref());
                // An endpoint can appear in two EndpointSlices while it moves from one to the other. Keep the healthier
                // entry.
                let old = usable.entry(found).or_insert(new);
                if old.0 < health {
                    *old = new;
                }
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
    let hinted_for = |names: &dyn Fn(&EndpointHints) -> Vec<String>, here: &str| {
        let mut chosen = Vec::new();
        for (endpoint, (_, hints)) in ready() {
            let names = hints.map_or_else(Vec::new, names);
            if names.is_empty() {
                return None;
            }
            if names.iter().any(|name| name == here) {
                chosen.push(*endpoint);
            }
        }
        (!chosen.is_empty()).then_some(chosen)
    };

    let nodes = |hints: &EndpointHints| -> Vec<String> {
        let nodes = hints.for_nodes.iter().flatten();
        nodes.map(|node| node.name.clone()).collect()
    };
    let zones = |hints: &EndpointHints| -> Vec<String> {
        let zones = hints.for_zones.iter().flatten();
        zones.map(|zone| zone.name.clone()).collect()
    };
    hinted_for(&nodes, topology.node).or_else(|| hinted_for(&zones, topology.zone?))
}

/// Returns the number of a Service's ready endpoints on a node. A dual-stack pod counts once.
pub(super) fn ready_on(services: &Services, key: &Key, node: &str) -> usize {
    let select = |family: &str| {
        let slices = services
            .proxied_slices_of(key)
            .filter(|slice| slice.address_type == family);
        let all = slices.flat_map(|slice| slice.endpoints.iter().flatten());
        let here = all.filter(|endpoint| {
            endpoint.node_name.as_deref() == Some(node) && health(endpoint) == Some(Health::Ready)
        });
        here.map(|endpoint| &endpoint.addresses)
            .collect::<BTreeSet<_>>()
            .len()
    };
    select("IPv4").max(select("IPv6"))
}

/// Returns the nodes that can receive a Service's traffic under the `Local` traffic policy. These are the nodes with a
/// ready endpoint. If no node has a ready endpoint, they are the nodes with a terminating endpoint that is still
/// serving.
pub(crate) fn endpoint_nodes<'a>(services: &'a Services, key: &Key) -> BTreeSet<&'a str> {
    let slices = services.proxied_slices_of(key);
    let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
    let usable =
        endpoints.filter_map(|endpoint| Some((endpoint.node_name.as_deref()?, health(endpoint)?)));
    let usable: Vec<(&str, Health)> = usable.collect();
    let select = |required: Health| -> BTreeSet<&'a str> {
        let all = usable.iter().filter(|(_, health)| *health == required);
        all.map(|(node, _)| *node).collect()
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
    use serde_json::{Value, json};
    use trireme_client::Change;

    fn key() -> Key {
        ("default".to_owned(), "web".to_owned())
    }

    /// Builds a Service whose endpoints are given by the last octet of their addresses. Endpoints 1 and 2 are on node
    /// n1 and endpoint 3 is on n2, all in zone z1. Endpoint 4 is on n3, in zone z2.
    fn services(endpoints: &[(u8, Value)]) -> Services {
        let nodes = ["", "n1", "n1", "n2", "n3"];
        let endpoints = endpoints.iter().map(|(last, more)| {
            let mut endpoint = more.clone();
            endpoint["addresses"] = json!([format!("10.42.0.{last}")]);
            endpoint["nodeName"] = nodes[usize::from(*last)].into();
            endpoint
        });
        let mut services = Services::default();
        services.apply_slice_change(Change::Upsert(json!({
            "metadata": {"namespace": "default", "name": "web-1",
                         "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
            "endpoints": endpoints.collect::<Vec<_>>()
        })));
        services
    }

    /// Runs endpoint selection for a test Service and returns two lists of last address octets. The first holds the
    /// endpoints for the `Cluster` traffic policy. The second holds the endpoints that only the `Local` traffic policy
    /// uses.
    fn selected(endpoints: &[(u8, Value)], node: &str, zone: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let port = ServicePort::default();
        let topology = NodeTopology { node, zone };
        let found = select_endpoints(&services(endpoints), &key(), &port, topology);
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
        let mut services = services(&[(1, json!({}))]);
        services.apply_slice_change(Change::Upsert(json!({
            "metadata": {"namespace": "default", "name": "web-2",
                         "labels": {"kubernetes.io/service-name": "web", "service.kubernetes.io/headless": ""}},
            "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": ["10.42.0.2"], "nodeName": "n1"}]
        })));
        assert_eq!(ready_on(&services, &key(), "n1"), 1);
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
            let services = services(endpoints);
            let hosts = super::endpoint_nodes(&services, &key()).into_iter();
            hosts.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(hosts(&one), ["n3"]);
        assert_eq!(hosts(&none), ["n1", "n3"]);
    }
}
