//! Translates HTTPRoute and GRPCRoute rules into Envoy routes. Rules are converted to VirtualService routes first, and
//! features that a VirtualService cannot express are then set directly.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trireme_model::istio::gateway_api::{
    Cors, Filter, GrpcMethod, HeaderModifier, Location, Match, Method, PathModifier, Rule,
    TypedValue,
};
use trireme_model::istio::{self, Destination, Duration, HttpMatchRequest, HttpRoute, StringMatch};
use trireme_model::kinds;

use super::{Context, route_match, translate};
use crate::gateway::api::attachment::AnyRoute;
use crate::proto::{escape_regex, matcher, regex, route as pb, wildcard_regex};
use crate::service::{Port, Service};

use pb::redirect_action::PathRewriteSpecifier;
use pb::route::Action;

/// The precedence of a route match; a greater rank wins. The elements, in order of significance, are the path match
/// type, path length, method, header count and query parameter count.
pub type Rank = [usize; 5];

const EXPRESSION: &str = "RegularExpression";

/// Returns a placeholder destination for a `backendRef` that cannot be resolved. The placeholder keeps that backend's
/// share of the traffic, so those requests fail instead of going to other backends.
pub fn invalid_backend() -> Destination {
    Destination {
        host: "backend.invalid".to_owned(),
        ..Destination::default()
    }
}

/// Describes an unsupported filter in the rule, if there is one. Such a filter is never skipped: requests that match
/// the rule fail.
pub fn unsupported_filter(rule: &Rule) -> Option<String> {
    let mut backend_filters = rule
        .backend_refs
        .iter()
        .flat_map(|backend| &backend.filters);
    if let Some(filter) = backend_filters.find(|filter| !filter.r#type.ends_with("HeaderModifier"))
    {
        return Some(format!(
            "backend filters can only modify headers; {} must be set on the rule",
            filter.r#type
        ));
    }
    if rule
        .filters
        .iter()
        .any(|filter| filter.r#type == "ExternalAuth")
    {
        return Some("filters of type ExternalAuth are not supported".to_owned());
    }
    let extension = rule
        .filters
        .iter()
        .find_map(|filter| filter.extension_ref.as_ref())?;
    Some(format!(
        "filters of kind {} are not supported",
        extension.kind
    ))
}

/// Returns one Envoy route for each match of each rule, in order.
pub fn routes(route: AnyRoute<'_>, context: &Context<'_>) -> Vec<(Rank, pb::Route)> {
    let mut routes = Vec::new();
    let match_all = [Match::default()];
    for rule in &route.object.spec.rules {
        let Some(generated) = translate(
            &route.reference(),
            route.object.name(),
            &action(route, rule, context),
            None,
            context,
        ) else {
            continue;
        };
        let matches = if rule.matches.is_empty() {
            &match_all[..]
        } else {
            &rule.matches[..]
        };
        for rule_match in matches {
            let (rank, matched) = translate_match(rule_match);
            let mut one = pb::Route {
                r#match: Some(matched),
                ..generated.clone()
            };
            apply_extras(&mut one, route, rule, rule_match, context.port);
            routes.push((rank, one));
        }
    }
    routes
}

fn text(rule_match: &TypedValue) -> StringMatch {
    match rule_match.r#type.as_str() {
        EXPRESSION => StringMatch::Regex(rule_match.value.clone()),
        _ => StringMatch::Exact(rule_match.value.clone()),
    }
}

/// Returns the path prefix without its trailing slash. Empty if the match has no prefix or the prefix is `/`.
fn prefix(rule_match: &Match) -> &str {
    let path = rule_match
        .path
        .as_ref()
        .filter(|path| path.r#type == "PathPrefix");
    path.map_or("", |path| path.value.trim_end_matches('/'))
}

fn translate_match(rule_match: &Match) -> (Rank, pb::RouteMatch) {
    let mut request = HttpMatchRequest::default();
    for header in &rule_match.headers {
        request
            .headers
            .entry(header.name.to_ascii_lowercase())
            .or_insert_with(|| text(header));
    }

    request.query_params = rule_match
        .query_params
        .iter()
        .map(|parameter| (parameter.name.clone(), text(parameter)))
        .collect();

    let prefix = prefix(rule_match);
    let mut rank = [
        0,
        prefix.len(),
        0,
        request.headers.len(),
        request.query_params.len(),
    ];
    if let Some(path) = rule_match
        .path
        .as_ref()
        .filter(|path| path.r#type != "PathPrefix")
    {
        request.uri = Some(text(path));
        rank[0] = if path.r#type == EXPRESSION { 1 } else { 2 };
    }

    match &rule_match.method {
        Some(Method::Http(method)) => {
            (request.method, rank[2]) = (Some(StringMatch::Exact(method.clone())), 1)
        }
        Some(Method::Grpc(call)) => {
            request.uri = Some(path_of(call));
            (rank[1], rank[2]) = (call.service.len(), call.method.len());
        }
        None => {}
    }

    let mut matched = route_match(&request);
    if !prefix.is_empty() {
        matched.path_specifier = Some(pb::route_match::PathSpecifier::PathSeparatedPrefix(
            prefix.to_owned(),
        ));
    }
    (rank, matched)
}

fn path_of(call: &GrpcMethod) -> StringMatch {
    let part = |text: &str| {
        if text.is_empty() {
            "[^/]+".to_owned()
        } else {
            format!("(?:{text})")
        }
    };
    let service = call.service.as_str();
    let method = call.method.as_str();
    if call.r#type == EXPRESSION || service.is_empty() {
        return StringMatch::Regex(format!("/{}/{}", part(service), part(method)));
    }
    let path = format!("/{}/{method}", service.trim_start_matches('.'));
    if method.is_empty() {
        StringMatch::Prefix(path)
    } else {
        StringMatch::Exact(path)
    }
}

fn action(route: AnyRoute<'_>, rule: &Rule, context: &Context<'_>) -> HttpRoute {
    let view = context.view;
    let destinations = rule
        .backend_refs
        .iter()
        .filter(|backend| backend.weight > 0)
        .map(|backend| istio::HttpRouteDestination {
            destination: route
                .destination(view, &backend.to)
                .unwrap_or_else(|_| invalid_backend()),
            weight: backend.weight as i32,
            headers: Some(headers(&backend.filters)),
        });

    let filters = || rule.filters.iter();
    let mirrors = filters().filter_map(|filter| {
        let mirror = filter.request_mirror.as_ref()?;
        let fraction = mirror.fraction.as_ref().map(|fraction| {
            100.0 * f64::from(fraction.numerator) / f64::from(fraction.denominator)
        });
        Some(istio::HttpMirrorPolicy {
            destination: route.destination(view, &mirror.backend_ref).ok()?,
            percentage: fraction
                .or(mirror.percent.map(f64::from))
                .map(|value| istio::Percent { value }),
        })
    });

    let rewrite = filters().find_map(|filter| filter.url_rewrite.as_ref());
    let mut http = HttpRoute {
        name: rule.name.clone(),
        route: destinations.collect(),
        mirrors: mirrors.collect(),
        headers: Some(headers(&rule.filters)),
        cors_policy: filters().find_map(|filter| filter.cors.as_ref()).map(cors),
        redirect: filters()
            .find_map(|filter| filter.request_redirect.as_ref())
            .map(redirect),
        rewrite: rewrite.map(|rewrite| istio::HttpRewrite {
            authority: rewrite.hostname.clone(),
            ..Default::default()
        }),
        // A timed-out request is not retried, so the `backendRequest` timeout also bounds the whole request. The
        // `backendRequest` timeout is never longer than the `request` timeout, so prefer `backendRequest` if it is set.
        timeout: rule
            .timeouts
            .backend_request
            .filter(|timeout| !timeout.is_zero())
            .or(rule.timeouts.request),
        ..HttpRoute::default()
    };

    let has_no_valid_backend = http.redirect.is_none()
        && http
            .route
            .iter()
            .all(|backend| backend.destination == invalid_backend());
    if has_no_valid_backend || unsupported_filter(rule).is_some() {
        // A rule that cannot be served responds with 500. For a GRPCRoute, use 503 instead, which gRPC clients report
        // as `UNAVAILABLE`.
        let status = if route.kind == kinds::GRPC_ROUTE {
            503
        } else {
            500
        };
        http.direct_response = Some(istio::HttpDirectResponse { status, body: None });
        http.redirect = None;
    }
    http
}

fn headers(filters: &[Filter]) -> istio::Headers {
    // Escape `%`, which otherwise starts a format operator in the proxy.
    let values = |all: &[TypedValue]| -> BTreeMap<String, String> {
        all.iter()
            .map(|header| (header.name.clone(), header.value.replace('%', "%%")))
            .collect()
    };
    let changes = |modifier: &HeaderModifier| istio::HeaderOperations {
        set: values(&modifier.set),
        add: values(&modifier.add),
        remove: modifier.remove.clone(),
    };
    istio::Headers {
        request: filters
            .iter()
            .find_map(|filter| filter.request_header_modifier.as_ref())
            .map(changes),
        response: filters
            .iter()
            .find_map(|filter| filter.response_header_modifier.as_ref())
            .map(changes),
    }
}

fn cors(cors: &Cors) -> istio::CorsPolicy {
    istio::CorsPolicy {
        allow_origins: cors
            .allow_origins
            .iter()
            .map(|origin| StringMatch::Regex(wildcard_regex(origin)))
            .collect(),
        allow_methods: cors.allow_methods.clone(),
        allow_headers: cors.allow_headers.clone(),
        expose_headers: cors.expose_headers.clone(),
        max_age: Some(Duration::from_secs(cors.max_age.into())),
        allow_credentials: Some(cors.allow_credentials),
        unmatched_preflights: istio::UnmatchedPreflights::Ignore,
    }
}

fn redirect(to: &Location) -> istio::HttpRedirect {
    istio::HttpRedirect {
        authority: to.hostname.clone(),
        scheme: to.scheme.clone(),
        port: to.port,
        derive_port: to
            .scheme
            .is_empty()
            .then_some(istio::RedirectPort::FromRequestPort),
        redirect_code: to.status_code,
        ..istio::HttpRedirect::default()
    }
}

/// Applies the Gateway API features that a VirtualService cannot express.
fn apply_extras(
    one: &mut pb::Route,
    route: AnyRoute<'_>,
    rule: &Rule,
    rule_match: &Match,
    port: u32,
) {
    let location = rule.filters.iter().find_map(|filter| {
        filter
            .request_redirect
            .as_ref()
            .or(filter.url_rewrite.as_ref())
    });
    let path = location
        .and_then(|location| location.path.as_ref())
        .map(|modifier| replacement(modifier, prefix(rule_match)));
    match (&mut one.action, location) {
        (Some(Action::Route(action)), _) => {
            action.regex_rewrite = path;
            if route.kind == kinds::HTTP_ROUTE {
                action.cluster_not_found_response_code =
                    pb::route_action::ClusterNotFoundResponseCode::InternalServerError as i32;
            }
        }
        (Some(Action::Redirect(action)), Some(to)) => {
            action.path_rewrite_specifier = path.map(PathRewriteSpecifier::RegexRewrite);
            // Set the port explicitly. Otherwise the redirect would keep the listener's port from the request's `Host`
            // header.
            if action.port_redirect == 0 && to.hostname.is_empty() && ![80, 443].contains(&port) {
                action.port_redirect =
                    to.port
                        .unwrap_or(if to.scheme == "https" { 443 } else { 80 });
            }
        }
        _ => {}
    }
}

fn replacement(modifier: &PathModifier, prefix: &str) -> matcher::RegexMatchAndSubstitute {
    let prefix = escape_regex(prefix);
    let (pattern, new) = match modifier
        .replace_prefix_match
        .as_deref()
        .map(|prefix| prefix.trim_end_matches('/'))
    {
        None => (
            "^/.*".to_owned(),
            modifier.replace_full_path.as_deref().unwrap_or_default(),
        ),
        Some("") => (format!("^{prefix}/*"), "/"),
        Some(new) => (format!("^{prefix}"), new),
    };
    matcher::RegexMatchAndSubstitute {
        pattern: Some(regex(&pattern)),
        substitution: format!("/{}", new.trim_start_matches('/').replace('\\', "%5C")),
    }
}

/// Describes the fields of the experimental channel that a rule is served without.
pub fn ignored_fields(rule: &Rule) -> Option<String> {
    (rule.retry.is_some() || rule.session_persistence.is_some())
        .then(|| "retry and sessionPersistence have no effect, but their rule is served".to_owned())
}

/// Returns the Envoy routes for the HTTPRoutes and GRPCRoutes that are attached to a Service port, in precedence order.
/// Returns `None` if there are none.
pub fn service_routes(
    context: &Context<'_>,
    service: &Service,
    port: &Port,
) -> Option<Vec<pb::Route>> {
    let attached = context.scope.service_routes.attached(service, port, false);
    let mut ranked: Vec<_> = attached
        .into_iter()
        .flat_map(|route| routes(route, context))
        .collect();
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    (!ranked.is_empty()).then(|| ranked.into_iter().map(|(_, route)| route).collect())
}
