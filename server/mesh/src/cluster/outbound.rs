//! Outbound clusters for the services and subsets that are visible to a workload.

use trireme_model::istio::{SimpleLb, Subset, TrafficPolicy};
use trireme_proxy_xds::metadata;

use super::{ClusterBuilder, policy, service_reference, transport};
use crate::assignment::{self, Client};
use crate::cluster_name::{self, BLACK_HOLE, PASSTHROUGH};
use crate::endpoint::endpoints;
use crate::proto::{ads, cluster as pb, uint};
use crate::protocol::{Protocol, Treatment};
use crate::resource::Resource;
use crate::scope::Scope;
use crate::service::{Origin, Port, Resolution, Service, TargetPort};
use crate::view::{View, selects};
use crate::workload::Role;

use pb::cluster::DiscoveryType;

/// Returns the Envoy discovery type (such as EDS or DNS) for a service's clusters. The type also depends on `role`, for
/// example on whether the proxy is a sidecar or a gateway.
fn discovery(service: &Service, role: Role) -> DiscoveryType {
    match service.resolution {
        Resolution::Endpoints | Resolution::Alias => DiscoveryType::Eds,
        Resolution::Dns => DiscoveryType::StrictDns,
        Resolution::DnsRoundRobin => DiscoveryType::LogicalDns,
        // At a gateway, the original destination is the gateway itself, so it cannot be used as the upstream address.
        Resolution::Passthrough if role == Role::Sidecar => DiscoveryType::OriginalDst,
        Resolution::Passthrough => DiscoveryType::Eds,
    }
}

/// Returns the outbound Envoy clusters for all services that are visible to a proxy (`scope`). The black hole and
/// passthrough clusters are included if the proxy's role uses them.
pub fn outbound(view: &View, scope: &Scope, client: Client<'_>) -> Vec<Resource> {
    let mut clusters = Vec::new();
    for service in scope.services.values() {
        clusters.extend(service_clusters(view, scope, service, client));
    }
    if scope.key.role != Role::Grpc {
        clusters.push(black_hole(view));
    }
    if scope.key.role == Role::Sidecar {
        clusters.push(passthrough(view));
    }
    let resources = clusters
        .iter()
        .map(|cluster| Resource::new(cluster.name.clone(), cluster));
    resources.collect()
}

/// Returns one (port, subset) pair for each Envoy cluster that is generated for a service. The same pairs identify the
/// service's EDS resources.
pub fn targets<'a>(scope: &'a Scope, service: &'a Service) -> Vec<(&'a Port, Option<&'a Subset>)> {
    let subsets = scope
        .rule(&service.host)
        .map_or(&[][..], |rule| &rule.subsets);
    let ports = service
        .ports
        .iter()
        .filter(|port| port.protocol != Protocol::Udp);
    ports
        .flat_map(|port| {
            let subsets = subsets.iter().map(Some);
            [None]
                .into_iter()
                .chain(subsets)
                .map(move |subset| (port, subset))
        })
        .collect()
}

fn service_clusters(
    view: &View,
    scope: &Scope,
    service: &Service,
    client: Client<'_>,
) -> Vec<pb::Cluster> {
    if service.resolution == Resolution::Alias {
        return Vec::new();
    }
    let all = targets(scope, service);
    let built = all.into_iter();
    built
        .filter_map(|(port, subset)| build(view, scope, service, port, subset, client))
        .collect()
}

fn build(
    view: &View,
    scope: &Scope,
    service: &Service,
    port: &Port,
    subset: Option<&Subset>,
    client: Client<'_>,
) -> Option<pb::Cluster> {
    let rule = scope.rule(&service.host);
    let policy = rule
        .map(|rule| rule.policy(port.number, subset))
        .unwrap_or_default();
    let subset_name = subset.map_or("", |subset| subset.name.as_str());
    let name = cluster_name::outbound(port.number, subset_name, &service.host);
    let simple = policy
        .load_balancer
        .as_ref()
        .and_then(|settings| settings.simple);
    let discovery = match simple {
        Some(SimpleLb::Passthrough) if scope.key.role == Role::Sidecar => {
            DiscoveryType::OriginalDst
        }
        _ => discovery(service, scope.key.role),
    };

    let mut builder = ClusterBuilder::new(name.clone(), discovery, &view.mesh);
    match discovery {
        DiscoveryType::Eds => {
            builder.cluster.eds_cluster_config = Some(pb::cluster::EdsClusterConfig {
                eds_config: Some(ads()),
                service_name: name.clone(),
            });
        }
        DiscoveryType::StrictDns | DiscoveryType::LogicalDns => {
            let mut found = endpoints(view, service, port);
            found.retain(|endpoint| {
                subset.is_none_or(|subset| selects(&subset.labels, &endpoint.labels))
            });
            if found.is_empty() {
                return None;
            }
            if discovery == DiscoveryType::LogicalDns {
                // Envoy allows only one endpoint in a `LOGICAL_DNS` cluster.
                found.truncate(1);
            }
            let load = assignment::assignment(&name, &found, &view.mesh, &policy, client);
            builder.cluster.load_assignment = Some(load);
            builder.cluster.dns_lookup_family = scope.key.families.lookup() as i32;
            // `respect_dns_ttl` is deprecated in favour of the DNS cluster extension, but Envoy releases before 1.34 do
            // not support that extension.
            #[allow(deprecated)]
            {
                builder.cluster.respect_dns_ttl = true;
            }
        }
        DiscoveryType::OriginalDst => {
            if let (Origin::ServiceEntry, TargetPort::Number(target)) =
                (service.origin, &port.target)
                && *target != port.number
            {
                let config = pb::cluster::OriginalDstLbConfig {
                    upstream_port_override: uint(*target),
                    ..Default::default()
                };
                builder.cluster.lb_config =
                    Some(pb::cluster::LbConfig::OriginalDstLbConfig(config));
            }
        }
        DiscoveryType::Static => {}
    }

    set_upstream_protocol(&mut builder, port, &policy, view, scope.key.role);
    builder.set_services(&[service]);
    policy::apply(&mut builder, &view.mesh, &policy);
    let least_request = pb::cluster::LbPolicy::LeastRequest as i32;
    if scope.key.role == Role::Grpc && builder.cluster.lb_policy == least_request {
        // gRPC rejects clusters that use `LEAST_REQUEST`.
        builder.cluster.lb_policy = pb::cluster::LbPolicy::RoundRobin as i32;
        builder.cluster.lb_config = None;
    }

    transport::apply(&mut builder, view, service, port, &policy, scope);
    annotate(&mut builder, service, port, subset_name);
    let cause = rule.map(|rule| rule.reference.clone());
    if let Some(reference) = cause.or_else(|| service_reference(service)) {
        metadata::set_object(&mut builder.cluster.metadata, &reference);
    }
    Some(builder.finish())
}

fn annotate(builder: &mut ClusterBuilder, service: &Service, port: &Port, subset: &str) {
    use crate::proto::protobuf::{Value, value::Kind};
    let metadata = &mut builder.cluster.metadata;
    if !subset.is_empty() {
        metadata::set(
            metadata,
            metadata::ISTIO,
            "subset",
            metadata::string(subset),
        );
    }
    let port = Value {
        kind: Some(Kind::NumberValue(f64::from(port.number))),
    };
    metadata::set(metadata, metadata::ISTIO, "default_original_port", port);
    if service.mesh_external {
        metadata::set_true(metadata, metadata::EXTERNAL);
    }
}

/// Selects the upstream HTTP version.
fn set_upstream_protocol(
    builder: &mut ClusterBuilder,
    port: &Port,
    policy: &TrafficPolicy,
    view: &View,
    role: Role,
) {
    use trireme_model::istio::H2UpgradePolicy;
    let http = policy
        .connection_pool
        .as_ref()
        .and_then(|pool| pool.http.as_ref());
    let use_client_protocol = http.is_some_and(|http| http.use_client_protocol);
    let upgrade = match http.map(|http| http.h2_upgrade_policy) {
        Some(H2UpgradePolicy::Upgrade) => true,
        Some(H2UpgradePolicy::DoNotUpgrade) => false,
        _ => {
            view.mesh.h2_upgrade_policy == H2UpgradePolicy::Upgrade
                && port.protocol.treatment() == Treatment::Http
        }
    };
    if port.protocol.is_http2() || (upgrade && !use_client_protocol) {
        builder.use_http2();
    } else if use_client_protocol || port.protocol == Protocol::Auto {
        builder.use_downstream_protocol();
        // Behind a sidecar, the client chooses an HTTP version that the destination service supports. A gateway's
        // client chooses a version that the gateway supports, which the destination may not support: browsers, for
        // example, use HTTP/2 whenever there is TLS. A gateway therefore preserves HTTP/2 upstream only for gRPC.
        if role == Role::Router && !use_client_protocol {
            metadata::set_true(&mut builder.cluster.metadata, metadata::GRPC_ONLY);
        }
    }
}

fn black_hole(view: &View) -> pb::Cluster {
    ClusterBuilder::new(BLACK_HOLE.to_owned(), DiscoveryType::Static, &view.mesh).finish()
}

fn passthrough(view: &View) -> pb::Cluster {
    let mut builder = ClusterBuilder::new(
        PASSTHROUGH.to_owned(),
        DiscoveryType::OriginalDst,
        &view.mesh,
    );
    builder.use_downstream_protocol();
    policy::apply(&mut builder, &view.mesh, &TrafficPolicy::default());
    builder.finish()
}

/// Returns true if proxies that see the same services and rules (`scope`) may still need different Envoy clusters. This
/// happens with DNS clusters: they embed their endpoints, and the endpoints' priorities depend on the proxy's locality.
pub fn depends_on_locality(view: &View, scope: &Scope) -> bool {
    let uses_dns = |service: &Service| {
        service.origin == Origin::ServiceEntry
            && matches!(
                service.resolution,
                Resolution::Dns | Resolution::DnsRoundRobin
            )
    };
    scope
        .services
        .values()
        .filter(|service| uses_dns(service))
        .any(|service| {
            targets(scope, service).into_iter().any(|(port, subset)| {
                let rule = scope.rule(&service.host);
                let policy = rule
                    .map(|rule| rule.policy(port.number, subset))
                    .unwrap_or_default();
                assignment::depends_on_locality(&view.mesh, &policy)
            })
        })
}
