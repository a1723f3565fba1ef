//! Validates generated configuration with the proxy's own parser. If any part of a listener or route configuration is
//! invalid, a proxy rejects the whole resource, which blocks all further updates to that resource. This module
//! therefore removes the smallest invalid part before the resource is sent. Invalid security configuration is replaced
//! with configuration that fails closed.

use trireme_model::istio::{ApplyTo, ConfigPatch};
use trireme_proxy_xds::parse;

use crate::authorization::{Rules, match_all};
use crate::cluster_name::{self, BLACK_HOLE};
use crate::filters::rate_limit;
use crate::proto::{
    self, ROUTER_FILTER, TCP_PROXY, TcpProxy, accesslog, address, core, edit, extensions, hcm,
    http, listener as pb, rbac, route,
};
use crate::route::configuration;
use crate::service::ANY_ADDRESS;

use extensions::filters::http::rbac::v3::Rbac;
use extensions::filters::http::router::v3::Router;
use extensions::filters::network::tcp_proxy::v3::tcp_proxy::ClusterSpecifier;
use hcm::HttpConnectionManager as Manager;
use hcm::http_connection_manager::RouteSpecifier;

/// The reason why a proxy would reject a piece of generated xDS configuration.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidConfig {
    /// The name of the invalid field. Its path is omitted, because the path leads through placeholder resources.
    field: String,
    reason: String,
}

/// The result of checking one piece of generated xDS configuration, such as a route or filter.
pub type ValidationResult = Result<(), InvalidConfig>;

/// The name of the placeholder resources that wrap a piece of configuration, so that the piece can be validated on its
/// own.
const PLACEHOLDER_NAME: &str = "trial";

pub fn summarize<T>(read: Result<T, parse::ParseError>) -> ValidationResult {
    read.map(drop).map_err(|error| {
        let field = error.field.rsplit('.').next().unwrap_or_default();
        InvalidConfig {
            field: field.to_owned(),
            reason: error.reason,
        }
    })
}

fn check_virtual_host(host: route::VirtualHost) -> ValidationResult {
    summarize(parse::routes(&configuration(PLACEHOLDER_NAME, vec![host])))
}

pub fn check_route(one: &route::Route) -> ValidationResult {
    check_virtual_host(route::VirtualHost {
        name: PLACEHOLDER_NAME.to_owned(),
        domains: vec!["*".to_owned()],
        routes: vec![one.clone()],
        ..route::VirtualHost::default()
    })
}

fn check_chain(
    filters: Vec<pb::Filter>,
    transport_socket: Option<core::TransportSocket>,
) -> ValidationResult {
    summarize(parse::listener(&pb::Listener {
        name: PLACEHOLDER_NAME.to_owned(),
        address: Some(address(ANY_ADDRESS, 1)),
        filter_chains: vec![pb::FilterChain {
            filters,
            transport_socket,
            ..pb::FilterChain::default()
        }],
        ..pb::Listener::default()
    }))
}

pub fn check_socket(socket: Option<core::TransportSocket>) -> ValidationResult {
    check_chain(vec![black_hole_filter()], socket)
}

fn check_manager(add: impl FnOnce(&mut Manager)) -> ValidationResult {
    let mut manager = Manager {
        stat_prefix: PLACEHOLDER_NAME.to_owned(),
        route_specifier: Some(RouteSpecifier::RouteConfig(configuration(
            PLACEHOLDER_NAME,
            Vec::new(),
        ))),
        ..Manager::default()
    };
    add(&mut manager);
    manager
        .http_filters
        .push(proto::http_filter(ROUTER_FILTER, &Router::default()));
    check_chain(vec![http(&manager)], None)
}

pub fn check_filter(filter: &hcm::HttpFilter) -> ValidationResult {
    check_manager(|manager| manager.http_filters.push(filter.clone()))
}

pub fn check_access_log(log: &accesslog::AccessLog) -> ValidationResult {
    check_manager(|manager| manager.access_log.push(log.clone()))
}

pub fn check_policy(policy: &rbac::Policy) -> ValidationResult {
    check_filter(
        &Rules::denying([(PLACEHOLDER_NAME.to_owned(), policy.clone())].into()).into_http_filter(),
    )
}

fn black_hole_filter() -> pb::Filter {
    let proxy = TcpProxy {
        stat_prefix: BLACK_HOLE.to_owned(),
        cluster_specifier: Some(ClusterSpecifier::Cluster(BLACK_HOLE.to_owned())),
        ..TcpProxy::default()
    };
    proto::network_filter(TCP_PROXY, &proxy)
}

fn is_rate_limit(filter: &str) -> bool {
    filter.contains("ratelimit")
}

/// Removes the rate limits, routes and virtual hosts that a proxy would reject.
pub fn repair_routes(all: &mut route::RouteConfiguration) {
    all.virtual_hosts.retain_mut(|host| {
        if check_virtual_host(host.clone()).is_ok() {
            return true;
        }
        host.routes.retain_mut(|one| {
            if check_route(one).is_ok() {
                return true;
            }
            one.typed_per_filter_config
                .retain(|name, _| !is_rate_limit(name));
            if let Some(route::route::Action::Route(action)) = &mut one.action {
                action.rate_limits.clear();
            }
            check_route(one).is_ok()
        });
        if check_virtual_host(host.clone()).is_err() {
            host.typed_per_filter_config.clear();
            host.rate_limits.clear();
        }
        check_virtual_host(host.clone()).is_ok()
    });
}

/// Removes or replaces the parts of a listener that a proxy would reject. If a filter chain is still invalid
/// afterwards, it is changed to close its connections. Removing the chain instead would let those connections fall
/// through to a broader chain.
pub fn repair_listener(listener: &mut pb::Listener) {
    for chain in listener
        .filter_chains
        .iter_mut()
        .chain(&mut listener.default_filter_chain)
    {
        for filter in &mut chain.filters {
            edit(filter, |proxy: &mut TcpProxy| {
                proxy.access_log.retain(|log| check_access_log(log).is_ok())
            });
            edit(filter, repair_manager);
        }
        if check_chain(chain.filters.clone(), chain.transport_socket.clone()).is_err() {
            chain.filters = vec![black_hole_filter()];
            chain.transport_socket = None;
        }
    }
    if parse::listener(listener).is_ok() {
        return;
    }
    // If the listener is still invalid, the error is in a filter chain's match criteria: they are either invalid or in
    // conflict with an earlier chain. Add the chains back one at a time, and drop those that cause an error.
    for chain in std::mem::take(&mut listener.filter_chains) {
        listener.filter_chains.push(chain);
        if parse::listener(listener).is_err() {
            listener.filter_chains.pop();
        }
    }
}

fn repair_manager(manager: &mut Manager) {
    manager
        .access_log
        .retain(|log| check_access_log(log).is_ok());
    if check_manager(|trial| trial.tracing.clone_from(&manager.tracing)).is_err() {
        manager.tracing = None;
    }
    if let Some(RouteSpecifier::RouteConfig(inline)) = &mut manager.route_specifier {
        repair_routes(inline);
    }

    manager.http_filters.retain_mut(|filter| {
        if filter.name == ROUTER_FILTER || check_filter(filter).is_ok() {
            return true;
        }
        let Some(hcm::http_filter::ConfigType::TypedConfig(any)) = &mut filter.config_type else {
            return true;
        };
        match trireme_proxy_xds::unpack::<Rbac>(any) {
            Ok(mut config) => {
                config
                    .rules
                    .iter_mut()
                    .chain(&mut config.shadow_rules)
                    .for_each(repair_rbac);
                *any = trireme_proxy_xds::pack(&config);
            }
            Err(_) if is_rate_limit(&any.type_url) => return false,
            Err(_) => {
                *filter = Rules::deny_all(&format!("refused-{}", filter.name)).into_http_filter()
            }
        }
        true
    });
}

/// Makes invalid RBAC policies fail closed: an invalid allow policy matches nothing, and an invalid deny policy matches
/// everything.
fn repair_rbac(rules: &mut rbac::Rbac) {
    let denies = rules.action == rbac::rbac::Action::Deny as i32;
    rules.policies.retain(|_, policy| {
        if check_policy(policy).is_ok() {
            return true;
        }
        *policy = match_all();
        denies
    });
}

/// Checks that a proxy would accept one EnvoyFilter patch. The patch is converted to xDS on its own and run through the
/// proxy's xDS parser.
pub fn check_patch(patch: &ConfigPatch) -> ValidationResult {
    let Some(value) = patch.patch.as_ref().map(|patch| &patch.value) else {
        return Ok(());
    };
    match patch.apply_to {
        ApplyTo::HttpFilter => {
            rate_limit::http_filter(value).map_or(Ok(()), |filter| check_filter(&filter))
        }
        ApplyTo::NetworkFilter => Ok(()),
        ApplyTo::Cluster => rate_limit::cluster(value).map_or(Ok(()), |cluster| {
            summarize(trireme_proxy_xds::parse::cluster(&cluster))
        }),
        _ => {
            let inner = rate_limit::field(value, "route").and_then(|route| route.as_object());
            let mut action = crate::route::to_cluster(cluster_name::BLACK_HOLE.to_owned());
            action
                .rate_limits
                .extend(rate_limit::rate_limits(inner.unwrap_or(value)));
            check_route(&route::Route {
                r#match: Some(crate::route::match_any()),
                action: Some(route::route::Action::Route(action)),
                typed_per_filter_config: rate_limit::overrides(value).into_iter().collect(),
                ..route::Route::default()
            })
        }
    }
}
