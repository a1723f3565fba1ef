//! Translates VirtualService HTTP routes into Envoy routes and route actions.

use std::collections::BTreeSet;

use trireme_model::istio::{
    ConsistentHash, Destination, HeaderOperations, Headers, HttpMatchRequest, HttpRoute,
    HttpRouteDestination,
};
use trireme_rules::mesh_fields;

use super::{matching, policy};
use crate::proto::{
    boolean, core, duration, fractional_percent, hundred_percent, matcher, no_timeout, regex,
    route as pb, runtime_fraction, uint,
};
use crate::routing::Routing;
use crate::scope::Scope;
use crate::service::{Port, Service};
use crate::view::View;
use crate::workload::{Role, Workload};
use crate::{cluster, cluster_name};

use pb::route_action::{ClusterSpecifier, HostRewriteSpecifier};

/// The proxy and listener that routes are generated for.
pub struct Context<'a> {
    pub view: &'a View,
    pub scope: &'a Scope,
    pub workload: &'a Workload,
    /// The gateway names that a route match's `gateways` field is compared with. This is the reserved name `mesh` for a
    /// sidecar, or the names of the Gateways that the routes are generated for.
    pub gateways: &'a BTreeSet<String>,
    /// The listener's port, as clients see it.
    pub port: u32,
    /// True if the listener terminates TLS.
    pub tls: bool,
}

impl Context<'_> {
    /// Calls `generate` with a placeholder `Context` for a gateway that sees no services. This is used to generate one
    /// object's routes on their own, so that they can be validated.
    pub fn isolated<T>(view: &View, generate: impl FnOnce(&Context<'_>) -> T) -> T {
        generate(&Context {
            view,
            scope: &Scope::empty(),
            workload: &Workload::router("", Default::default()),
            gateways: &BTreeSet::new(),
            port: 80,
            tls: false,
        })
    }
}

/// Returns a VirtualService's routes in order, up to and including the first catch-all route.
pub fn routes(routing: &Routing, context: &Context<'_>) -> Vec<pb::Route> {
    let mut routes = Vec::new();
    'all: for http in &routing.spec.http {
        if http.r#match.is_empty() {
            routes.extend(route(routing, http, None, context));
            break;
        }
        for matched in &http.r#match {
            let Some(route) = route(routing, http, Some(matched), context) else {
                continue;
            };
            let last = route.r#match.as_ref().is_some_and(matching::is_catch_all);
            routes.push(route);
            if last {
                break 'all;
            }
        }
    }
    routes
}

/// Builds the Envoy route for one match condition of a VirtualService HTTP route. Returns `None` if the condition only
/// applies to other clients, gateways or ports.
fn route(
    routing: &Routing,
    http: &HttpRoute,
    matched: Option<&HttpMatchRequest>,
    context: &Context<'_>,
) -> Option<pb::Route> {
    if let Some(matched) = matched {
        let workload = context.workload;
        let matches_port = matched.port == 0 || matched.port == context.port;
        let matches_source = matching::source_matches(
            matched,
            &workload.labels,
            &workload.namespace,
            context.gateways,
        );
        if !matches_port || !matches_source {
            return None;
        }
    }
    translate(
        &routing.reference,
        &routing.key.name,
        http,
        matched,
        context,
    )
}

/// Translates one HTTP route and match, without checking whether it applies to the client. `reference` and `name`
/// identify the source object.
pub fn translate(
    reference: &str,
    name: &str,
    http: &HttpRoute,
    matched: Option<&HttpMatchRequest>,
    context: &Context<'_>,
) -> Option<pb::Route> {
    let mut route = pb::Route {
        name: match matched.map(|matched| matched.name.as_str()).unwrap_or("") {
            "" => http.name.clone(),
            name => format!("{}.{name}", http.name),
        },
        r#match: Some(matched.map_or_else(matching::match_any, matching::route_match)),
        stat_prefix: matched
            .map(|matched| matched.stat_prefix.clone())
            .unwrap_or_default(),
        ..pb::Route::default()
    };
    trireme_proxy_xds::metadata::set_object(&mut route.metadata, reference);

    let mut authority = None;
    if let Some(headers) = &http.headers {
        let changes = HeaderChanges::of(headers);
        authority.clone_from(&changes.authority);
        changes.apply_to(&mut route);
    }

    route.action = if let Some(redirect) = &http.redirect {
        policy::redirect(redirect, context.port, context.tls).map(pb::route::Action::Redirect)
    } else if let Some(response) = &http.direct_response {
        Some(pb::route::Action::DirectResponse(policy::direct_response(
            response,
        )))
    } else {
        let action = destinations(http, authority, &mut route, context);
        Some(pb::route::Action::Route(action))
    };
    route.action.as_ref()?;
    route.decorator = Some(pb::Decorator {
        operation: operation(&route, name, context.port),
        ..pb::Decorator::default()
    });
    if let Some(fault) = http.fault.as_ref().and_then(policy::fault) {
        let config = trireme_proxy_xds::pack(&fault);
        route
            .typed_per_filter_config
            .insert(policy::FAULT_FILTER.to_owned(), config);
    }

    if let Some(cors) = &http.cors_policy {
        let config = trireme_proxy_xds::pack(&policy::cors(cors));
        route
            .typed_per_filter_config
            .insert(policy::CORS_FILTER.to_owned(), config);
    }
    Some(route)
}

fn destinations(
    http: &HttpRoute,
    authority: Option<String>,
    route: &mut pb::Route,
    context: &Context<'_>,
) -> pb::RouteAction {
    let mut action = pb::RouteAction::default();
    let timeout = http.timeout.filter(|timeout| !timeout.is_zero());
    action.timeout = timeout.map_or_else(no_timeout, duration);
    match context.workload.role {
        Role::Grpc => {
            action.max_stream_duration = Some(pb::route_action::MaxStreamDuration {
                max_stream_duration: action.timeout,
                ..pb::route_action::MaxStreamDuration::default()
            });
        }
        _ => bound_grpc_timeout(&mut action),
    }

    let mut authority = authority;
    if let Some(rewrite) = &http.rewrite {
        if let Some(text) = &rewrite.uri_regex_rewrite {
            action.regex_rewrite = Some(matcher::RegexMatchAndSubstitute {
                pattern: Some(regex(&text.r#match)),
                substitution: text.rewrite.clone(),
            });
        } else {
            action.prefix_rewrite.clone_from(&rewrite.uri);
        }
        if !rewrite.authority.is_empty() {
            authority = Some(rewrite.authority.clone());
        }
    }

    action.host_rewrite_specifier = authority.map(HostRewriteSpecifier::HostRewriteLiteral);
    action.request_mirror_policies = mirrors(http, context);
    let hashed = match http.route.as_slice() {
        [single] => {
            let cluster = destination_cluster(&single.destination, context);
            action.cluster_specifier = Some(ClusterSpecifier::Cluster(cluster));
            if let Some(headers) = &single.headers {
                let changes = HeaderChanges::of(headers);
                if let Some(host) = &changes.authority
                    && action.host_rewrite_specifier.is_none()
                {
                    action.host_rewrite_specifier =
                        Some(HostRewriteSpecifier::HostRewriteLiteral(host.clone()));
                }
                changes.apply_to(route);
            }
            let hash = hash_of(&single.destination, context);
            action.hash_policy = hash.as_ref().and_then(policy::hash).into_iter().collect();
            hash.is_some()
        }
        destinations_by_weight => {
            weighted(&mut action, destinations_by_weight, context);
            false
        }
    };

    let retries = http
        .retries
        .as_ref()
        .or(context.view.mesh.default_http_retry_policy.as_ref());
    action.retry_policy = policy::retry(retries, hashed);
    action
}

fn weighted(
    action: &mut pb::RouteAction,
    destinations_by_weight: &[HttpRouteDestination],
    context: &Context<'_>,
) {
    use pb::weighted_cluster::{ClusterWeight, cluster_weight};
    let mut clusters = Vec::new();
    for one in destinations_by_weight {
        let Ok(weight @ 1..) = u32::try_from(one.weight) else {
            continue;
        };
        let mut cluster = ClusterWeight {
            name: destination_cluster(&one.destination, context),
            weight: uint(weight),
            ..ClusterWeight::default()
        };
        if let Some(headers) = &one.headers {
            let changes = HeaderChanges::of(headers);
            cluster.request_headers_to_add = changes.request_add;
            cluster.request_headers_to_remove = changes.request_remove;
            cluster.response_headers_to_add = changes.response_add;
            cluster.response_headers_to_remove = changes.response_remove;
            cluster.host_rewrite_specifier = changes
                .authority
                .map(cluster_weight::HostRewriteSpecifier::HostRewriteLiteral);
        }
        let hash = hash_of(&one.destination, context);
        action
            .hash_policy
            .extend(hash.as_ref().and_then(policy::hash));
        clusters.push(cluster);
    }

    if clusters.is_empty() {
        // Envoy rejects an empty list of weighted clusters, which would invalidate all routes of the port. Use the
        // black hole cluster instead.
        action.cluster_specifier = Some(ClusterSpecifier::Cluster(
            cluster_name::BLACK_HOLE.to_owned(),
        ));
        return;
    }

    action.cluster_specifier = Some(ClusterSpecifier::WeightedClusters(pb::WeightedCluster {
        clusters,
        ..pb::WeightedCluster::default()
    }));
}

fn mirrors(http: &HttpRoute, context: &Context<'_>) -> Vec<pb::route_action::RequestMirrorPolicy> {
    let old = http.mirror.as_ref().map(|to| (to, &http.mirror_percentage));
    let new = http
        .mirrors
        .iter()
        .map(|mirror| (&mirror.destination, &mirror.percentage));
    let mut policies = Vec::new();
    for (to, percentage) in old.into_iter().chain(new) {
        let share = match percentage {
            Some(percentage) if percentage.value <= 0.0 => continue,
            Some(percentage) => fractional_percent(percentage),
            None => hundred_percent(),
        };
        policies.push(pb::route_action::RequestMirrorPolicy {
            cluster: destination_cluster(to, context),
            runtime_fraction: runtime_fraction(share),
            trace_sampled: boolean(false),
            ..pb::route_action::RequestMirrorPolicy::default()
        });
    }
    policies
}

/// Returns a destination's cluster name. The name uses the destination's port if it is specified, otherwise the
/// service's port if the service has exactly one, and otherwise the listener's port.
pub fn destination_cluster(destination: &Destination, context: &Context<'_>) -> String {
    let service = service_of(destination, context);
    let port = destination_port(destination, service, context.port);
    let host = match service {
        Some(service) if !service.external_name.is_empty() => &service.external_name,
        _ => &destination.host,
    };
    cluster_name::outbound(port, &destination.subset, host)
}

fn service_of<'a>(destination: &Destination, context: &'a Context<'_>) -> Option<&'a Service> {
    context
        .scope
        .service(&destination.host)
        .map(|service| service.as_ref())
}

fn destination_port(
    destination: &Destination,
    service: Option<&Service>,
    listener_port: u32,
) -> u32 {
    match (
        &destination.port,
        service.map(|service| service.ports.as_slice()),
    ) {
        (Some(port), _) => port.number,
        (None, Some([single])) => single.number,
        (None, _) => listener_port,
    }
}

fn hash_of(destination: &Destination, context: &Context<'_>) -> Option<ConsistentHash> {
    let rule = context.scope.rule(&destination.host)?;
    let port = destination_port(destination, service_of(destination, context), context.port);
    let subset = rule.subset(&destination.subset);
    rule.policy(port, subset).load_balancer?.consistent_hash
}

/// Caps the `grpc-timeout` header at the route timeout. Uses the deprecated `max_grpc_timeout` field, because Envoy
/// does not apply the field that replaces `max_grpc_timeout` to retries.
#[allow(deprecated)]
pub fn bound_grpc_timeout(action: &mut pb::RouteAction) {
    action.max_grpc_timeout = action.timeout;
}

/// Builds a direct response route with the given status.
pub fn respond_with(status: u32) -> pb::Route {
    pb::Route {
        action: Some(pb::route::Action::DirectResponse(
            pb::DirectResponseAction {
                status,
                ..pb::DirectResponseAction::default()
            },
        )),
        ..pb::Route::default()
    }
}

pub fn to_cluster(cluster: String) -> pb::RouteAction {
    pb::RouteAction {
        cluster_specifier: Some(ClusterSpecifier::Cluster(cluster)),
        ..pb::RouteAction::default()
    }
}

/// Builds the default route for a service that has no VirtualService.
pub fn default_route(context: &Context<'_>, service: &Service, port: &Port) -> pb::Route {
    let mut action = to_cluster(cluster_name::outbound(port.number, "", &service.host));
    action.timeout = no_timeout();
    match context.workload.role {
        Role::Grpc => {}
        _ => bound_grpc_timeout(&mut action),
    }

    let policy = context
        .scope
        .rule(&service.host)
        .map(|rule| rule.policy(port.number, None))
        .unwrap_or_default();
    let hash = policy
        .load_balancer
        .and_then(|settings| settings.consistent_hash);
    action.hash_policy = hash.as_ref().and_then(policy::hash).into_iter().collect();
    action.retry_policy = policy::retry(
        context.view.mesh.default_http_retry_policy.as_ref(),
        hash.is_some(),
    );

    let mut metadata = None;
    if let Some(reference) = cluster::service_reference(service) {
        trireme_proxy_xds::metadata::set_object(&mut metadata, &reference);
    }
    pb::Route {
        name: "default".to_owned(),
        r#match: Some(matching::match_any()),
        decorator: Some(pb::Decorator {
            operation: format!("{}:{}/*", service.host, port.number),
            ..pb::Decorator::default()
        }),
        metadata,
        action: Some(pb::route::Action::Route(action)),
        ..pb::Route::default()
    }
}

/// Builds the route from a sidecar to its application. It has no timeout, and retries only if the application closed
/// the connection before receiving the request.
pub fn inbound_route(cluster: String, operation: String, grpc: bool) -> pb::Route {
    let mut action = to_cluster(cluster);
    action.timeout = no_timeout();
    action.max_stream_duration = Some(pb::route_action::MaxStreamDuration {
        max_stream_duration: no_timeout(),
        grpc_timeout_header_max: no_timeout(),
        ..pb::route_action::MaxStreamDuration::default()
    });
    if !grpc {
        action.retry_policy = Some(policy::inbound_retry());
    }
    pb::Route {
        name: "default".to_owned(),
        r#match: Some(matching::match_any()),
        decorator: Some(pb::Decorator {
            operation,
            ..pb::Decorator::default()
        }),
        action: Some(pb::route::Action::Route(action)),
        ..pb::Route::default()
    }
}

/// Returns the operation name used for the route's trace spans.
fn operation(route: &pb::Route, routing: &str, port: u32) -> String {
    use pb::route_match::PathSpecifier;
    let path = match route
        .r#match
        .as_ref()
        .and_then(|matched| matched.path_specifier.as_ref())
    {
        Some(PathSpecifier::Prefix(prefix)) => format!("{prefix}*"),
        Some(PathSpecifier::Path(path)) => path.clone(),
        Some(PathSpecifier::SafeRegex(regex)) => regex.regex.clone(),
        _ => "/*".to_owned(),
    };
    if let Some(pb::route::Action::Route(action)) = &route.action
        && let Some(ClusterSpecifier::Cluster(name)) = &action.cluster_specifier
        && let Some((port, _, host)) = cluster_name::parse_outbound(name)
    {
        return format!("{host}:{port}{path}");
    }
    format!("{routing}:{port}{path}")
}

/// Header mutations in Envoy's representation.
#[derive(Default)]
struct HeaderChanges {
    request_add: Vec<core::HeaderValueOption>,
    request_remove: Vec<String>,
    response_add: Vec<core::HeaderValueOption>,
    response_remove: Vec<String>,
    authority: Option<String>,
}

/// Returns true for pseudo-headers (such as `:path`) and `Host`. The header operations of a VirtualService cannot
/// modify these headers directly.
fn is_internal(name: &str) -> bool {
    name.starts_with(':') || name.eq_ignore_ascii_case("host")
}

impl HeaderChanges {
    fn of(headers: &Headers) -> HeaderChanges {
        let mut changes = HeaderChanges::default();
        if let Some(request) = &headers.request {
            (changes.request_add, changes.request_remove) = operations(request);
            changes.discard_client_values(request);
            let authority = |(name, _): &(&String, &String)| {
                *name == ":authority" || name.eq_ignore_ascii_case("host")
            };
            let set = request.set.iter().find(authority);
            let set = set.or_else(|| request.add.iter().find(authority));
            changes.authority = set.map(|(_, value)| value.clone());
        }
        if let Some(response) = &headers.response {
            (changes.response_add, changes.response_remove) = operations(response);
        }
        changes
    }

    /// Envoy skips a header whose operators yield no value, such as the subject of a missing client certificate. The
    /// client's own header of that name would then pass for the proxy's, so it is removed first. If an operation reads
    /// that header, it is overwritten with the empty value instead.
    fn discard_client_values(&mut self, request: &HeaderOperations) {
        let values = || request.set.values().chain(request.add.values());
        for (name, value) in &request.set {
            let is_from_proxy =
                |operator: &mesh_fields::Operator<'_>| !operator.name.starts_with("REQ");
            if is_internal(name) || !mesh_fields::operators(value).iter().any(is_from_proxy) {
                continue;
            }
            let lowercase = name.to_ascii_lowercase();
            if values().all(|value| !value.to_ascii_lowercase().contains(&lowercase)) {
                self.request_remove.push(name.clone());
                continue;
            }
            for addition in &mut self.request_add {
                let header = addition.header.as_ref();
                addition.keep_empty_value |= header.is_some_and(|header| header.key == *name);
            }
        }
    }

    fn apply_to(self, route: &mut pb::Route) {
        route.request_headers_to_add.extend(self.request_add);
        route.request_headers_to_remove.extend(self.request_remove);
        route.response_headers_to_add.extend(self.response_add);
        route
            .response_headers_to_remove
            .extend(self.response_remove);
    }
}

fn operations(operations: &HeaderOperations) -> (Vec<core::HeaderValueOption>, Vec<String>) {
    use core::header_value_option::HeaderAppendAction;
    let one = |name: &String, value: &String, action: HeaderAppendAction| core::HeaderValueOption {
        header: Some(core::HeaderValue {
            key: name.clone(),
            value: value.clone(),
            ..core::HeaderValue::default()
        }),
        append_action: action as i32,
        ..core::HeaderValueOption::default()
    };
    let set = operations.set.iter().filter(|(name, _)| !is_internal(name));
    let add = operations.add.iter().filter(|(name, _)| !is_internal(name));
    let set = set.map(|(name, value)| one(name, value, HeaderAppendAction::OverwriteIfExistsOrAdd));
    let add = add.map(|(name, value)| one(name, value, HeaderAppendAction::AppendIfExistsOrAdd));
    let remove = operations.remove.iter().filter(|name| !is_internal(name));
    (set.chain(add).collect(), remove.cloned().collect())
}
