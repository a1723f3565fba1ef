//! Inbound clusters, which connect a sidecar to its own application.

use trireme_model::istio::TrafficPolicy;

use super::{ClusterBuilder, INBOUND_SOURCE, INBOUND_SOURCE_IPV6, policy};
use crate::cluster_name::{self, INBOUND_PASSTHROUGH};
use crate::dual_stack::IpFamilies;
use crate::inbound_port::InboundPort;
use crate::ip_family::IpFamily;
use crate::proto::{address, cluster as pb, core, endpoint};
use crate::protocol::Protocol;
use crate::resource::Resource;
use crate::view::View;

use pb::cluster::DiscoveryType;

/// Returns one cluster for each declared application port, and a passthrough cluster for all other ports.
pub fn inbound(view: &View, ports: &[InboundPort], families: IpFamilies) -> Vec<Resource> {
    let mut clusters: Vec<pb::Cluster> = ports
        .iter()
        .map(|port| port_cluster(view, port, families))
        .collect();
    let mut passthrough = ClusterBuilder::new(
        INBOUND_PASSTHROUGH.to_owned(),
        DiscoveryType::OriginalDst,
        &view.mesh,
    );
    passthrough.use_downstream_protocol();
    policy::apply(&mut passthrough, &view.mesh, &TrafficPolicy::default());
    bind_inbound_source(&mut passthrough, families);
    clusters.push(passthrough.finish());
    let resources = clusters
        .iter()
        .map(|cluster| Resource::new(cluster.name.clone(), cluster));
    resources.collect()
}

fn port_cluster(view: &View, port: &InboundPort, families: IpFamilies) -> pb::Cluster {
    let name = cluster_name::inbound(port.number);
    let discovery = match &port.endpoint {
        Some(_) => DiscoveryType::Static,
        None => DiscoveryType::OriginalDst,
    };
    let mut builder = ClusterBuilder::new(name.clone(), discovery, &view.mesh);
    if let Some((host, number)) = &port.endpoint {
        let one = endpoint::LbEndpoint {
            host_identifier: Some(endpoint::lb_endpoint::HostIdentifier::Endpoint(
                endpoint::Endpoint {
                    address: Some(address(host, *number)),
                    ..endpoint::Endpoint::default()
                },
            )),
            ..endpoint::LbEndpoint::default()
        };
        builder.cluster.load_assignment = Some(endpoint::ClusterLoadAssignment {
            cluster_name: name,
            endpoints: vec![endpoint::LocalityLbEndpoints {
                lb_endpoints: vec![one],
                ..endpoint::LocalityLbEndpoints::default()
            }],
            ..endpoint::ClusterLoadAssignment::default()
        });
    }

    // Connect to the application from 127.0.0.6 (or `::6`), a source address that is exempt from traffic interception.
    // This is needed even if the endpoint is the pod's own IP. Otherwise the connection would be redirected to the
    // sidecar again and loop forever.
    let endpoint = port.endpoint.as_ref();
    let is_local = |host: &str| {
        host.starts_with("unix://")
            || host
                .parse()
                .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    };
    if endpoint.is_none_or(|(host, _)| !is_local(host)) {
        bind_inbound_source(&mut builder, families);
    }

    if port.protocol.is_http2() {
        builder.use_http2();
    } else if port.protocol == Protocol::Auto {
        builder.use_downstream_protocol();
    }

    let services: Vec<_> = port
        .services
        .iter()
        .map(|service| service.as_ref())
        .collect();
    builder.set_services(&services);
    let policy = TrafficPolicy {
        connection_pool: port.connection_pool.clone(),
        ..TrafficPolicy::default()
    };
    policy::apply(&mut builder, &view.mesh, &policy);
    if let Some(reference) = &port.reference {
        trireme_proxy_xds::metadata::set_object(&mut builder.cluster.metadata, reference);
    }
    builder.finish()
}

/// Makes the cluster connect from 127.0.0.6 or `::6`. Connections from these source addresses are not redirected to the
/// sidecar.
fn bind_inbound_source(builder: &mut ClusterBuilder, families: IpFamilies) {
    let mut sources = families
        .in_order()
        .iter()
        .map(|family| core::SocketAddress {
            address: match family {
                IpFamily::Ipv4 => INBOUND_SOURCE.to_owned(),
                IpFamily::Ipv6 => INBOUND_SOURCE_IPV6.to_owned(),
            },
            port_specifier: Some(core::socket_address::PortSpecifier::PortValue(0)),
            ..core::SocketAddress::default()
        });
    let extra = |source| core::ExtraSourceAddress {
        address: Some(source),
    };
    builder.cluster.upstream_bind_config = Some(core::BindConfig {
        source_address: sources.next(),
        extra_source_addresses: sources.map(extra).collect(),
        ..core::BindConfig::default()
    });
}
