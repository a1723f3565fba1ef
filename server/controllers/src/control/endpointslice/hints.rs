//! EndpointSlice topology hints, which nodes use to route connections to nearby endpoints.
//!
//! With `trafficDistribution`, each endpoint is hinted for its own zone or node. With the annotation
//! `service.kubernetes.io/topology-mode: Auto` (Topology Aware Routing), each zone is assigned endpoints in proportion
//! to its nodes' allocatable CPU. A zone with too few endpoints of its own is assigned endpoints from other zones.
//! Hints are omitted if they would overload an endpoint. The safeguards and thresholds are those of Kubernetes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, EndpointSlice, ForNode, ForZone};
use trireme_model::kinds;
use trireme_model::quantity::Quantity;
use trireme_reconcile::EventRecord;

use super::{DesiredEndpoints, identity};
use crate::node::{ZONE_LABEL, ready_status};
use crate::view::{Object, View};

/// The deprecated and the current name of the topology mode annotation.
const MODE_ANNOTATIONS: [&str; 2] = [
    "service.kubernetes.io/topology-aware-hints",
    "service.kubernetes.io/topology-mode",
];
/// Nodes with one of these labels are control plane nodes and do not count towards a zone's CPU.
const CONTROL_PLANE_LABELS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// The maximum overload that topology hints may cause, as a fraction. An endpoint may receive this much more traffic
/// than if traffic were spread evenly over all endpoints.
const OVERLOAD_THRESHOLD: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// No hints: every client may use every endpoint.
    Disabled,
    SameTopology {
        nodes: bool,
    },
    Proportional,
}

fn mode(service: &Service) -> Mode {
    let annotations = service.metadata.annotations.as_ref();
    let requested =
        annotations.and_then(|all| MODE_ANNOTATIONS.iter().find_map(|name| all.get(*name)));
    if requested.is_some_and(|mode| mode == "Auto" || mode == "auto") {
        return Mode::Proportional;
    }
    let spec = service.spec.as_ref();
    match spec.and_then(|spec| spec.traffic_distribution.as_deref()) {
        Some("PreferClose" | "PreferSameZone") => Mode::SameTopology { nodes: false },
        Some("PreferSameNode") => Mode::SameTopology { nodes: true },
        _ => Mode::Disabled,
    }
}

/// Returns true if the Service's hints are allocated in proportion to each zone's CPU.
pub(super) fn is_proportional(service: &Service) -> bool {
    mode(service) == Mode::Proportional
}

/// Returns a node's zone and allocatable CPU in millicores, or `None` for a control plane or unready node.
pub(super) fn weight(object: Option<&Object>) -> Option<(Option<String>, i128)> {
    weight_of(object?.node()?)
}

fn weight_of(node: &Node) -> Option<(Option<String>, i128)> {
    let labels = node.metadata.labels.as_ref();
    let has = |name: &&str| labels.is_some_and(|labels| labels.contains_key(*name));
    if CONTROL_PLANE_LABELS.iter().any(has) || ready_status(node) != Some("True") {
        return None;
    }
    let zone = labels.and_then(|labels| labels.get(ZONE_LABEL)).cloned();
    let allocatable = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.as_ref());
    let cpu = allocatable.and_then(|all| Quantity::parse(&all.get("cpu")?.0).ok());
    Some((zone, cpu.map_or(0, |cpu| cpu.milli())))
}

fn is_ready(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.and_then(|conditions| conditions.ready) == Some(true)
}

fn ready(endpoints_by_ports: &mut DesiredEndpoints) -> impl Iterator<Item = &mut Endpoint> {
    let all = endpoints_by_ports
        .values_mut()
        .flat_map(BTreeMap::values_mut);
    all.filter(|endpoint| is_ready(endpoint))
}

fn zone_hint(name: &str) -> Option<Vec<ForZone>> {
    Some(vec![ForZone {
        name: name.to_owned(),
    }])
}

/// Sets the topology hints on a Service's endpoints of one IP family. Returns a Kubernetes Event if this call enables
/// or disables Topology Aware Routing hints.
pub(super) fn set_hints(
    view: &View,
    service: &Service,
    existing: &[&EndpointSlice],
    endpoints_by_ports: &mut DesiredEndpoints,
) -> Option<EventRecord> {
    match mode(service) {
        Mode::Disabled => None,
        Mode::SameTopology { nodes } => {
            for endpoint in ready(endpoints_by_ports) {
                let node = endpoint.node_name.as_ref().filter(|_| nodes);
                let hints = EndpointHints {
                    for_nodes: node.map(|name| vec![ForNode { name: name.clone() }]),
                    for_zones: endpoint.zone.as_deref().and_then(zone_hint),
                };
                endpoint.hints = Some(hints).filter(|hints| *hints != EndpointHints::default());
            }
            None
        }
        Mode::Proportional => {
            let old = current_hints(existing);
            let shared = set_proportional_hints(view, &old, endpoints_by_ports);
            let metadata = &service.metadata;
            match shared {
                Ok(()) if old.is_empty() => Some(EventRecord::normal(
                    kinds::SERVICE,
                    metadata,
                    "TopologyAwareHintsEnabled",
                    "Topology hints are enabled: endpoints are allocated to zones in proportion to their CPU",
                )),
                Err(reason) if !old.is_empty() || existing.is_empty() => {
                    Some(EventRecord::warning(
                        kinds::SERVICE,
                        metadata,
                        "TopologyAwareHintsDisabled",
                        format!("Topology hints are disabled: {reason}"),
                    ))
                }
                _ => None,
            }
        }
    }
}

/// Returns the zone that each endpoint is currently hinted for, keyed by pod UID.
fn current_hints(existing: &[&EndpointSlice]) -> BTreeMap<String, String> {
    let endpoints = existing.iter();
    let endpoints = endpoints.flat_map(|slice| slice.endpoints.iter().flatten());
    let zone = |endpoint: &Endpoint| {
        let zones = endpoint.hints.as_ref()?.for_zones.as_ref()?;
        Some((identity(endpoint), zones.first()?.name.clone()))
    };
    endpoints.filter_map(zone).collect()
}

/// The reason why endpoints cannot be allocated to zones in proportion to the zones' CPU.
#[derive(Debug, PartialEq, thiserror::Error)]
enum HintsError {
    #[error("an endpoint's node has no zone label")]
    EndpointWithoutZone,
    #[error("a node has no zone label or no allocatable CPU")]
    IncompleteNode,
    #[error("the nodes are in fewer than two zones")]
    TooFewZones,
    #[error("{count} endpoints are too few for {zones} zones")]
    TooFewEndpoints { count: usize, zones: usize },
    #[error(
        "{count} endpoints cannot be distributed across {zones} zones without overloading an endpoint"
    )]
    Overload { count: usize, zones: usize },
}

fn set_proportional_hints(
    view: &View,
    old: &BTreeMap<String, String>,
    endpoints_by_ports: &mut DesiredEndpoints,
) -> Result<(), HintsError> {
    let mut home_zones = BTreeMap::new();
    for endpoint in ready(endpoints_by_ports) {
        let Some(zone) = endpoint.zone.clone() else {
            return Err(HintsError::EndpointWithoutZone);
        };
        home_zones.insert(identity(endpoint), zone);
    }
    let nodes: Vec<_> = view.nodes().filter_map(|node| weight_of(node)).collect();
    let shares = zone_allocations(&nodes, home_zones.len())?;
    let zones = assign_zones(&shares, &home_zones, old);
    for endpoint in ready(endpoints_by_ports) {
        endpoint.hints = zones.get(&identity(endpoint)).map(|zone| EndpointHints {
            for_zones: zone_hint(zone),
            for_nodes: None,
        });
    }
    Ok(())
}

/// The desired, minimum and maximum number of a Service's endpoints that topology hints assign to one zone.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ZoneAllocation {
    desired: f64,
    min: usize,
    max: usize,
}

fn zone_allocations(
    nodes: &[(Option<String>, i128)],
    count: usize,
) -> Result<BTreeMap<String, ZoneAllocation>, HintsError> {
    let mut cpus: BTreeMap<String, i128> = BTreeMap::new();
    for (zone, cpu) in nodes {
        match zone {
            Some(zone) if *cpu > 0 => *cpus.entry(zone.clone()).or_default() += cpu,
            _ => return Err(HintsError::IncompleteNode),
        }
    }

    let zones = cpus.len();
    if zones < 2 {
        return Err(HintsError::TooFewZones);
    }
    if zones > count {
        return Err(HintsError::TooFewEndpoints { count, zones });
    }

    let total: i128 = cpus.values().sum();
    let desired = |cpu: i128| cpu as f64 / total as f64 * count as f64;
    let least = |cpu: i128| (desired(cpu) / (1.0 + OVERLOAD_THRESHOLD)).ceil() as usize;
    let reserved: usize = cpus.values().map(|cpu| least(*cpu)).sum();
    let Some(spare) = count.checked_sub(reserved) else {
        return Err(HintsError::Overload { count, zones });
    };

    let share = |(zone, cpu): (String, i128)| {
        let least = least(cpu);
        let share = ZoneAllocation {
            desired: desired(cpu).max(least as f64),
            min: least,
            max: least + spare,
        };
        (zone, share)
    };
    Ok(cpus.into_iter().map(share).collect())
}

/// Returns the zone to hint for each endpoint. Existing hints are kept as long as no endpoint is overloaded, so that
/// changing one endpoint does not reassign others.
fn assign_zones(
    shares: &BTreeMap<String, ZoneAllocation>,
    home_zones: &BTreeMap<String, String>,
    old: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let retained = home_zones.iter().map(|(identity, zone)| {
        let old = old.get(identity).filter(|zone| shares.contains_key(*zone));
        (identity.clone(), old.unwrap_or(zone).clone())
    });
    let retained: BTreeMap<String, String> = retained.collect();
    let in_zone = |zones: &BTreeMap<String, String>, zone: &str| {
        zones.values().filter(|other| *other == zone).count()
    };
    let fits = |(zone, share): (&String, &ZoneAllocation)| {
        (share.min..=share.max).contains(&in_zone(&retained, zone))
    };
    let known = retained.values().all(|zone| shares.contains_key(zone));
    if known && shares.iter().all(fits) {
        return retained;
    }

    let mut zones = home_zones.clone();
    // For each zone, the number of endpoints located in it minus the number that it should be assigned. A negative
    // value means that the zone needs endpoints from other zones.
    let mut surplus: BTreeMap<&str, f64> = BTreeMap::new();
    for (zone, share) in shares {
        surplus.insert(zone, in_zone(home_zones, zone) as f64 - share.desired);
    }

    loop {
        let by_surplus = |one: &(&&str, &f64), other: &(&&str, &f64)| one.1.total_cmp(other.1);
        let Some((donor, most)) = surplus.iter().max_by(by_surplus) else {
            return zones;
        };
        let Some((recipient, least)) = surplus.iter().min_by(by_surplus) else {
            return zones;
        };
        let donor = *donor;
        let most = *most;
        let recipient = *recipient;
        let lack = -*least;
        if most < 0.5 || lack < 0.5 || (most < 1.0 && lack < 1.0) {
            return zones;
        }
        let lent = zones.iter_mut().find(|(identity, zone)| {
            zone.as_str() == donor && home_zones.get(*identity).map(String::as_str) == Some(donor)
        });
        let Some((_, zone)) = lent else {
            return zones;
        };
        *zone = recipient.to_owned();
        surplus.insert(donor, most - 1.0);
        surplus.insert(recipient, 1.0 - lack);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(cpus: &[(&str, i128)]) -> Vec<(Option<String>, i128)> {
        let nodes = cpus.iter();
        nodes
            .map(|(zone, cpu)| (Some((*zone).to_owned()), *cpu))
            .collect()
    }

    /// Builds test endpoints from a count per zone.
    fn endpoints(counts: &[(&str, usize)]) -> BTreeMap<String, String> {
        let all = counts.iter().flat_map(|(zone, count)| {
            (0..*count).map(move |number| (format!("{zone}-{number:02}"), (*zone).to_owned()))
        });
        all.collect()
    }

    fn counts(zones: &BTreeMap<String, String>) -> Vec<(&str, usize)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for zone in zones.values() {
            *counts.entry(zone).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    #[test]
    fn hints_require_zones_cpu_and_enough_endpoints() {
        let even = nodes(&[("a", 4000), ("b", 2000), ("b", 2000)]);
        assert_eq!(zone_allocations(&even, 4).unwrap().len(), 2);
        assert!(zone_allocations(&even, 1).is_err());
        assert!(zone_allocations(&nodes(&[("a", 4000)]), 9).is_err());
        assert!(zone_allocations(&nodes(&[("a", 4000), ("b", 0)]), 9).is_err());
        assert!(zone_allocations(&[(None, 4000)], 9).is_err());
        // With three endpoints and two zones of equal CPU capacity, one zone would have a single endpoint, which would
        // be overloaded.
        assert!(zone_allocations(&even, 3).is_err());
    }

    #[test]
    fn redistributes_endpoints_between_zones() {
        let shares = zone_allocations(&nodes(&[("a", 4000), ("b", 4000)]), 8).unwrap();
        let none = BTreeMap::new();
        let even = endpoints(&[("a", 4), ("b", 4)]);
        assert_eq!(assign_zones(&shares, &even, &none), even);
        let uneven = endpoints(&[("a", 7), ("b", 1)]);
        let chosen = assign_zones(&shares, &uneven, &none);
        assert_eq!(counts(&chosen), [("a", 4), ("b", 4)]);
        assert_eq!(chosen["b-00"], "b");
        // The assignment of endpoints to zones is stable. Recomputing it changes nothing, and replacing one endpoint
        // changes only that endpoint's hint.
        assert_eq!(assign_zones(&shares, &uneven, &chosen), chosen);
        let mut others = uneven.clone();
        others.remove("a-06");
        others.insert("a-99".to_owned(), "a".to_owned());
        let next = assign_zones(&shares, &others, &chosen);
        let changed = next
            .iter()
            .filter(|(one, zone)| chosen.get(*one) != Some(zone));
        assert_eq!(changed.count(), 1);
    }
}
