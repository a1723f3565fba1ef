//! Builds TCP proxy filters.

use trireme_model::istio::RouteDestination;

use crate::gateway::api::attachment::AnyRoute;
use crate::proto::{TCP_PROXY, duration, extensions, kind, listener as pb, network_filter};
use crate::route::{Context, api_rule};
use crate::view::View;
use crate::{access_log, cluster_name};

use extensions::filters::network::tcp_proxy::v3 as tcp;

/// Builds a TCP proxy to one cluster.
pub fn single(view: &View, cluster: &str) -> pb::Filter {
    network_filter(
        TCP_PROXY,
        &tcp::TcpProxy {
            stat_prefix: cluster.to_owned(),
            access_log: access_log::access_logs(&view.mesh),
            cluster_specifier: Some(tcp::tcp_proxy::ClusterSpecifier::Cluster(
                cluster.to_owned(),
            )),
            ..tcp::TcpProxy::default()
        },
    )
}

/// Builds a TCP proxy to one cluster of a service, with the timeouts and hash policy of its DestinationRule.
pub fn to_service(context: &Context<'_>, port: u32, subset: &str, host: &str) -> pb::Filter {
    let name = cluster_name::outbound(port, subset, host);
    let mut proxy = tcp::TcpProxy {
        stat_prefix: name.clone(),
        access_log: access_log::access_logs(&context.view.mesh),
        cluster_specifier: Some(tcp::tcp_proxy::ClusterSpecifier::Cluster(name)),
        ..tcp::TcpProxy::default()
    };
    apply_rule(&mut proxy, context, port, subset, host);
    network_filter(TCP_PROXY, &proxy)
}

fn apply_rule(
    proxy: &mut tcp::TcpProxy,
    context: &Context<'_>,
    port: u32,
    subset: &str,
    host: &str,
) {
    if let Some(rule) = context.scope.rule(host) {
        let policy = rule.policy(port, rule.subset(subset));
        let settings = policy.connection_pool.and_then(|pool| pool.tcp);
        proxy.idle_timeout = settings
            .as_ref()
            .and_then(|settings| settings.idle_timeout)
            .and_then(duration);
        let longest = settings.and_then(|settings| settings.max_connection_duration);
        proxy.max_downstream_connection_duration = longest.and_then(duration);
        let hash = policy
            .load_balancer
            .and_then(|settings| settings.consistent_hash);
        if hash.is_some_and(|hash| hash.use_source_ip == Some(true)) {
            use kind::hash_policy::{PolicySpecifier, SourceIp};
            proxy.hash_policy = vec![kind::HashPolicy {
                policy_specifier: Some(PolicySpecifier::SourceIp(SourceIp {})),
            }];
        }
    }
}

/// Builds a TCP proxy that splits connections among a route's destinations by weight.
pub fn weighted(
    context: &Context<'_>,
    routes: &[RouteDestination],
    stat_prefix: &str,
) -> pb::Filter {
    if let [only] = routes {
        let name = crate::route::destination_cluster(&only.destination, context);
        if let Some((port, subset, host)) = cluster_name::parse_outbound(&name) {
            return to_service(context, port, subset, host);
        }
    }

    use tcp::tcp_proxy::weighted_cluster::ClusterWeight;
    let clusters: Vec<ClusterWeight> = routes
        .iter()
        .filter_map(|route| {
            let weight = u32::try_from(route.weight)
                .ok()
                .filter(|weight| *weight > 0)?;
            Some(ClusterWeight {
                name: crate::route::destination_cluster(&route.destination, context),
                weight,
                ..ClusterWeight::default()
            })
        })
        .collect();
    let Some(first) = clusters.first() else {
        return single(context.view, cluster_name::BLACK_HOLE);
    };

    let mut proxy = tcp::TcpProxy {
        stat_prefix: stat_prefix.to_owned(),
        access_log: access_log::access_logs(&context.view.mesh),
        ..tcp::TcpProxy::default()
    };
    // A filter has one set of timeouts. As in Istio, they come from the first destination.
    if let Some((port, subset, host)) = cluster_name::parse_outbound(&first.name) {
        apply_rule(&mut proxy, context, port, subset, host);
    }
    proxy.cluster_specifier = Some(tcp::tcp_proxy::ClusterSpecifier::WeightedClusters(
        tcp::tcp_proxy::WeightedCluster { clusters },
    ));
    network_filter(TCP_PROXY, &proxy)
}

/// Returns the filter that forwards connections to the backends of a TLSRoute or TCPRoute.
pub fn to_route_backends(route: AnyRoute<'_>, context: &Context<'_>) -> pb::Filter {
    let backends = route
        .object
        .spec
        .rules
        .iter()
        .flat_map(|rule| &rule.backend_refs);
    let destinations = backends
        .filter(|backend| backend.weight > 0)
        .map(|backend| RouteDestination {
            destination: route
                .destination(context.view, &backend.to)
                .unwrap_or_else(|_| api_rule::invalid_backend()),
            weight: backend.weight as i32,
        });
    weighted(
        context,
        &destinations.collect::<Vec<_>>(),
        route.object.name(),
    )
}
