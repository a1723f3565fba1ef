//! Parses `ClusterLoadAssignment` resources (EDS).

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_proxy_core::config::{
    Address, Endpoint, EndpointHealth, Endpoints, Labels, Locality, LocalityEndpoints,
};

use super::error::{ErrorContext, ParseResult, each, invalid_field, reason, unsupported};
use super::value::{fraction, host_and_port, ip, labels, number, text};
use crate::metadata::{self, ENVOY_LB, ENVOY_TRANSPORT_SOCKET_MATCH, ISTIO};
use crate::pb::envoy::config::core::v3 as core;
use crate::pb::envoy::config::endpoint::v3 as proto;

/// Highest endpoint priority value that Envoy accepts.
const MAX_PRIORITY: u32 = 128;

/// Parses a load assignment. If `allow_hostnames` is true, addresses may be DNS names, which a DNS cluster resolves.
pub(super) fn endpoints(
    message: &proto::ClusterLoadAssignment,
    allow_hostnames: bool,
) -> ParseResult<Endpoints> {
    unsupported(!message.named_endpoints.is_empty(), "named_endpoints")?;
    let mut endpoints = Endpoints::new(&message.cluster_name);
    let mut interner = Interner::default();
    for (index, locality) in message.endpoints.iter().enumerate() {
        let read = locality_endpoints(locality, allow_hostnames, &mut interner);
        endpoints
            .localities
            .push(read.at_element("endpoints", index, "")?);
    }

    check_priorities(&endpoints)?;
    if let Some(policy) = &message.policy {
        let field = "policy";
        unsupported(
            policy.endpoint_stale_after.is_some(),
            "endpoint_stale_after",
        )
        .at(field)?;
        if let Some(factor) = number(policy.overprovisioning_factor.as_ref()) {
            if factor < 100 {
                return Err(invalid_field(
                    "overprovisioning_factor",
                    "must be at least 100",
                ))
                .at(field);
            }
            endpoints.overprovisioning_factor = factor;
        }
        endpoints.weighted_priority_health = policy.weighted_priority_health;
        endpoints.drop_overloads = each("drop_overloads", &policy.drop_overloads, |overload| {
            let share = match &overload.drop_percentage {
                Some(share) => fraction(share).at("drop_percentage")?,
                None => return Err(invalid_field("drop_percentage", "is required")),
            };
            Ok((Arc::from(overload.category.as_str()), share))
        })
        .at(field)?;
    }
    Ok(endpoints)
}

/// Interns labels and hostnames, so that the endpoints of a workload share one copy.
#[derive(Default)]
struct Interner {
    labels: BTreeMap<LabelKey, Arc<Labels>>,
    hostnames: BTreeMap<String, Arc<str>>,
}

type LabelKey = (
    Vec<(Arc<str>, Arc<str>)>,
    Vec<(Arc<str>, Arc<str>)>,
    Option<Arc<str>>,
);

impl Interner {
    fn labels(&mut self, metadata: Option<&core::Metadata>) -> ParseResult<Arc<Labels>> {
        let subset = labels(metadata, ENVOY_LB)?;
        let transport = labels(metadata, ENVOY_TRANSPORT_SOCKET_MATCH)?;
        let istio = metadata::filter(metadata, ISTIO);
        let workload = istio.and_then(|fields| metadata::text(fields, "workload"));
        let workload: Option<Arc<str>> = workload.map(Arc::from);
        let key = (subset.clone(), transport.clone(), workload.clone());
        let interned = self.labels.entry(key).or_insert_with(|| {
            Arc::new(Labels {
                subset,
                transport,
                workload,
            })
        });
        Ok(interned.clone())
    }

    fn hostname(&mut self, name: &str) -> Option<Arc<str>> {
        let name = text(name)?;
        let interned = self.hostnames.entry(name.to_string()).or_insert(name);
        Some(interned.clone())
    }
}

fn locality_endpoints(
    message: &proto::LocalityLbEndpoints,
    allow_hostnames: bool,
    interner: &mut Interner,
) -> ParseResult<LocalityEndpoints> {
    unsupported(message.proximity.is_some(), "proximity")?;
    if message.priority > MAX_PRIORITY {
        return Err(invalid_field(
            "priority",
            format!(
                "must be at most {MAX_PRIORITY}, but is {}",
                message.priority
            ),
        ));
    }

    use proto::locality_lb_endpoints::LbConfig;
    #[allow(deprecated)]
    let lb_endpoints = match &message.lb_config {
        None => &message.lb_endpoints,
        Some(LbConfig::LoadBalancerEndpoints(list)) => &list.lb_endpoints,
        Some(LbConfig::LedsClusterLocalityConfig(_)) => {
            return Err(invalid_field(
                "leds_cluster_locality_config",
                "is not supported by this proxy",
            ));
        }
    };

    let locality = message.locality.as_ref();
    let part = |part: fn(&core::Locality) -> &String| -> Arc<str> {
        locality
            .map_or("", |locality| part(locality).as_str())
            .into()
    };
    Ok(LocalityEndpoints {
        locality: Locality {
            region: part(|locality| &locality.region),
            zone: part(|locality| &locality.zone),
            sub_zone: part(|locality| &locality.sub_zone),
        },
        priority: message.priority,
        weight: number(message.load_balancing_weight.as_ref()),
        endpoints: each("lb_endpoints", lb_endpoints, |one| {
            endpoint(one, allow_hostnames, interner)
        })?,
    })
}

fn endpoint(
    message: &proto::LbEndpoint,
    allow_hostnames: bool,
    interner: &mut Interner,
) -> ParseResult<Endpoint> {
    use proto::lb_endpoint::HostIdentifier;
    let endpoint = match &message.host_identifier {
        Some(HostIdentifier::Endpoint(endpoint)) => endpoint,
        Some(HostIdentifier::EndpointName(_)) => {
            return Err(invalid_field(
                "endpoint_name",
                "is not supported by this proxy",
            ));
        }
        None => return Err(invalid_field("endpoint", "is required")),
    };
    unsupported(
        !endpoint.additional_addresses.is_empty(),
        "endpoint.additional_addresses",
    )?;

    let Some(address) = &endpoint.address else {
        return Err(invalid_field("endpoint.address", "is required"));
    };
    let (host, port) = host_and_port(address).at("endpoint.address")?;
    let address = match ip(host) {
        Ok(ip) => Address::from(std::net::SocketAddr::new(ip, port)),
        Err(_) if allow_hostnames && !host.is_empty() => {
            Address::Name(Box::new((host.into(), port)))
        }
        Err(error) => return Err(error).at("endpoint.address.socket_address.address"),
    };
    let weight = match number(message.load_balancing_weight.as_ref()) {
        Some(0) => {
            return Err(invalid_field(
                "load_balancing_weight",
                "must be greater than 0",
            ));
        }
        other => other.unwrap_or(1),
    };
    use core::HealthStatus;

    let health = match HealthStatus::try_from(message.health_status) {
        Ok(HealthStatus::Unknown | HealthStatus::Healthy) => EndpointHealth::Healthy,
        Ok(HealthStatus::Unhealthy) => EndpointHealth::Unhealthy,
        Ok(HealthStatus::Draining) => EndpointHealth::Draining,
        Ok(HealthStatus::Timeout) => EndpointHealth::Timeout,
        Ok(HealthStatus::Degraded) => EndpointHealth::Degraded,
        Err(_) => {
            return Err(invalid_field(
                "health_status",
                format!("unknown enum value {}", message.health_status),
            ));
        }
    };
    Ok(Endpoint {
        address,
        weight,
        health,
        hostname: interner.hostname(&endpoint.hostname),
        labels: interner.labels(message.metadata.as_ref()).at("metadata")?,
    })
}

/// Checks that the endpoints' priority levels are numbered 0, 1, 2 and so on without gaps, because failover moves from
/// one level to the next.
fn check_priorities(endpoints: &Endpoints) -> ParseResult<()> {
    let priorities: std::collections::BTreeSet<u32> = endpoints
        .localities
        .iter()
        .map(|locality| locality.priority)
        .collect();
    for (expected, priority) in (0..).zip(priorities) {
        if priority != expected {
            return Err(reason(format!(
                "endpoints: priorities must be contiguous, but priority {expected} is missing"
            )));
        }
    }
    Ok(())
}
