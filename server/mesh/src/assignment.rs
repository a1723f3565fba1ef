//! Generates `ClusterLoadAssignment` resources (EDS): groups endpoints by locality and applies locality weights or
//! failover priorities.

use std::collections::BTreeMap;

use trireme_model::istio::{LocalityLbSetting, TrafficPolicy};
use trireme_proxy_xds::metadata;

use crate::endpoint::Endpoint;
use crate::locality::Locality;
use crate::mesh_config::MeshConfig;
use crate::proto::{address, core, endpoint as pb, uint};
use crate::service::Service;

/// The properties of the requesting proxy that affect its load assignment.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    pub locality: &'a Locality,
    pub labels: &'a BTreeMap<String, String>,
    pub node: &'a str,
}

/// Endpoints that have the same locality and priority.
struct Group {
    locality: Locality,
    priority: u32,
    weight: u32,
    endpoints: Vec<pb::LbEndpoint>,
}

/// Returns the effective locality load balancing setting: the setting in the DestinationRule if there is one, otherwise
/// the mesh-wide setting. Returns `None` if locality load balancing is disabled.
pub fn locality_setting(mesh: &MeshConfig, policy: &TrafficPolicy) -> Option<LocalityLbSetting> {
    let load_balancer = policy.load_balancer.as_ref();
    let setting = load_balancer
        .and_then(|settings| settings.locality_lb_setting.as_ref())
        .or(mesh.locality_lb_setting.as_ref())
        .cloned()
        .unwrap_or_default();
    (setting.enabled != Some(false)).then_some(setting)
}

/// Expresses a Service's `trafficDistribution` as failover priorities, unless `policy` has its own locality setting.
/// Use the result only for load assignments: its outlier detection is there to enable the priorities.
pub fn with_traffic_distribution(mut policy: TrafficPolicy, service: &Service) -> TrafficPolicy {
    if service.preferred_topology.is_empty() {
        return policy;
    }
    let setting = &mut policy
        .load_balancer
        .get_or_insert_default()
        .locality_lb_setting;
    if setting.is_none() {
        *setting = Some(LocalityLbSetting {
            failover_priority: service
                .preferred_topology
                .iter()
                .map(|label| (*label).to_owned())
                .collect(),
            ..LocalityLbSetting::default()
        });
        policy.outlier_detection.get_or_insert_default();
    }
    policy
}

/// Returns true if client proxies in different localities may get different EDS load assignments under this traffic
/// policy.
pub fn depends_on_locality(mesh: &MeshConfig, policy: &TrafficPolicy) -> bool {
    locality_setting(mesh, policy)
        .is_some_and(|setting| !setting.distribute.is_empty() || policy.outlier_detection.is_some())
}

/// Builds the load assignment of a cluster.
pub fn assignment(
    cluster: &str,
    endpoints: &[Endpoint],
    mesh: &MeshConfig,
    policy: &TrafficPolicy,
    client: Client<'_>,
) -> pb::ClusterLoadAssignment {
    pb::ClusterLoadAssignment {
        cluster_name: cluster.to_owned(),
        endpoints: localities(endpoints, mesh, policy, client),
        ..pb::ClusterLoadAssignment::default()
    }
}

/// Groups endpoints by locality. Failover to another locality happens only when outlier detection ejects hosts, so
/// without outlier detection all endpoints have the same priority.
pub fn localities(
    endpoints: &[Endpoint],
    mesh: &MeshConfig,
    policy: &TrafficPolicy,
    client: Client<'_>,
) -> Vec<pb::LocalityLbEndpoints> {
    let setting = locality_setting(mesh, policy);
    let mut groups = match &setting {
        Some(setting) if !setting.distribute.is_empty() => {
            distributed(grouped(endpoints, |_| 0), setting, client.locality)
        }
        Some(setting) if policy.outlier_detection.is_some() => {
            let rank = |endpoint: &Endpoint| failover_priority(endpoint, setting, client);
            grouped(endpoints, rank)
        }
        _ => grouped(endpoints, |_| 0),
    };
    compact_priorities(&mut groups);
    groups
        .into_iter()
        .map(|group| pb::LocalityLbEndpoints {
            // Set the locality even if it is unknown, because gRPC rejects endpoints without one.
            locality: Some(core::Locality {
                region: group.locality.region,
                zone: group.locality.zone,
                sub_zone: group.locality.sub_zone,
            }),
            lb_endpoints: group.endpoints,
            load_balancing_weight: uint(group.weight),
            priority: group.priority,
            ..pb::LocalityLbEndpoints::default()
        })
        .collect()
}

fn grouped(endpoints: &[Endpoint], rank: impl Fn(&Endpoint) -> u32) -> Vec<Group> {
    let mut groups: BTreeMap<(u32, &Locality), Group> = BTreeMap::new();
    for endpoint in endpoints {
        let priority = rank(endpoint);
        let group = groups.entry((priority, &endpoint.locality));
        let group = group.or_insert_with(|| Group {
            locality: endpoint.locality.clone(),
            priority,
            weight: 0,
            endpoints: Vec::new(),
        });
        group.weight = group.weight.saturating_add(endpoint.weight);
        group.endpoints.push(lb_endpoint(endpoint));
    }
    groups.into_values().collect()
}

fn lb_endpoint(endpoint: &Endpoint) -> pb::LbEndpoint {
    let mut metadata = None;
    metadata::set_workload(&mut metadata, &endpoint.workload);
    if let Some(identity) = &endpoint.identity {
        metadata::set_identity(&mut metadata, identity);
    }
    pb::LbEndpoint {
        health_status: core::HealthStatus::Healthy as i32,
        metadata,
        load_balancing_weight: uint(endpoint.weight),
        host_identifier: Some(pb::lb_endpoint::HostIdentifier::Endpoint(pb::Endpoint {
            address: Some(address(&endpoint.address, endpoint.port)),
            ..pb::Endpoint::default()
        })),
    }
}

/// Renumbers priorities so that they are contiguous, as Envoy requires.
fn compact_priorities(groups: &mut [Group]) {
    let mut priorities: Vec<u32> = groups.iter().map(|group| group.priority).collect();
    priorities.sort_unstable();
    priorities.dedup();
    for group in groups.iter_mut() {
        let position = priorities.partition_point(|priority| *priority < group.priority);
        group.priority = u32::try_from(position).unwrap_or(u32::MAX);
    }
}

/// Applies the `distribute` weights for the client's locality. Localities without a weight receive no traffic.
fn distributed(groups: Vec<Group>, setting: &LocalityLbSetting, client: &Locality) -> Vec<Group> {
    let mut rules = setting.distribute.iter();
    let Some(rule) = rules.find(|rule| client.matches(&rule.from)) else {
        return groups;
    };
    // A locality may match several patterns in the `distribute` rule. Sort the patterns so that the most specific one
    // applies: `eu/a/*` comes before `eu/*`.
    let mut patterns: Vec<(&String, &u32)> = rule.to.iter().collect();
    patterns.sort_by_key(|(pattern, _)| std::cmp::Reverse(depth(pattern)));
    let mut groups: Vec<Option<Group>> = groups.into_iter().map(Some).collect();
    let mut chosen = Vec::new();
    for (pattern, share) in patterns {
        let mut same = Vec::new();
        for slot in &mut groups {
            if slot
                .as_ref()
                .is_some_and(|group| group.locality.matches(pattern))
            {
                same.extend(slot.take());
            }
        }
        let total: u64 = same.iter().map(|group| u64::from(group.weight)).sum();
        for mut group in same {
            let weight = (u64::from(group.weight) * u64::from(*share)).div_ceil(total.max(1));
            group.weight = u32::try_from(weight).unwrap_or(u32::MAX);
            if group.weight > 0 {
                chosen.push(group);
            }
        }
    }
    chosen.sort_by(|one, other| one.locality.cmp(&other.locality));
    chosen
}

fn depth(pattern: &str) -> usize {
    pattern.split('/').filter(|part| *part != "*").count()
}

/// Returns an endpoint's failover priority for a client. 0 is the highest.
fn failover_priority(endpoint: &Endpoint, setting: &LocalityLbSetting, client: Client<'_>) -> u32 {
    if !setting.failover_priority.is_empty() {
        let total = setting.failover_priority.len();
        let matching = setting
            .failover_priority
            .iter()
            .take_while(|entry| matches_priority_label(entry, endpoint, client))
            .count();
        return u32::try_from(total - matching).unwrap_or(u32::MAX);
    }

    if client.locality.is_unknown() {
        return 0;
    }
    let client_locality = client.locality;
    let endpoint_locality = &endpoint.locality;
    if client_locality.region == endpoint_locality.region {
        return match (
            client_locality.zone == endpoint_locality.zone,
            client_locality.sub_zone == endpoint_locality.sub_zone,
        ) {
            (true, true) => 0,
            (true, false) => 1,
            (false, _) => 2,
        };
    }

    let mut rules = setting.failover.iter();
    match rules.find(|rule| rule.from == client_locality.region) {
        Some(rule) if rule.to != endpoint_locality.region => 4,
        _ => 3,
    }
}

/// Returns true if the endpoint matches a `failoverPriority` entry. For an entry `label=value`, the endpoint's label
/// must have that value. For an entry without a value, the endpoint's label must have the same value as the client's
/// label.
fn matches_priority_label(entry: &str, endpoint: &Endpoint, client: Client<'_>) -> bool {
    let (name, expected) = match entry.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (entry, None),
    };
    let actual = value(name, &endpoint.labels, &endpoint.locality, &endpoint.node);
    let expected = expected.or_else(|| value(name, client.labels, client.locality, client.node));
    expected == actual
}

fn value(
    name: &str,
    labels: &BTreeMap<String, String>,
    locality: &Locality,
    node: &str,
) -> Option<String> {
    let position = match name {
        "topology.kubernetes.io/region" => &locality.region,
        "topology.kubernetes.io/zone" => &locality.zone,
        "topology.istio.io/subzone" => &locality.sub_zone,
        "kubernetes.io/hostname" => return Some(node.to_owned()),
        _ => return labels.get(name).cloned(),
    };
    Some(position.clone())
}
