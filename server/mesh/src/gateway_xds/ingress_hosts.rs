//! Builds the routes for each Ingress host. The routes start with the paths from all Ingresses that have the host,
//! longest path first. They end with a default backend, taken from the oldest of those Ingresses that defines a default
//! backend. Hosts without a rule use the default backend of any Ingress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1 as networking;
use trireme_model::ingress::Rewrite;
use trireme_model::istio::StringMatch;

use crate::gateway::ingress::{ANY, Ingress, for_workload};
use crate::host;
use crate::ownership::GatewayOwners;
use crate::proto::{matcher, regex, route as pb, string_match};
use crate::protocol::Protocol;
use crate::route::{Context, default_route, respond_with};
use crate::scope::Scope;
use crate::service::{Port, Resolution, Service};

use pb::route::Action;
use pb::route_match::PathSpecifier;

/// The Envoy routes that are generated for one hostname from all Ingresses that have rules for it.
pub struct Host {
    /// Routes for names that are more than one label below a wildcard host, such as `a.b.example.com` for
    /// `*.example.com`. An Ingress wildcard must not match such names, so these routes are evaluated first.
    pub deep_subdomain_routes: Vec<pb::Route>,
    pub routes: Vec<pb::Route>,
    /// The length of the prefix of `routes` that ends with the last blocking route. A blocking route returns 403 for a
    /// path of an Ingress whose access-control annotations are not supported.
    pub blocking_len: usize,
    /// The namespaces whose backends receive requests for this host.
    pub namespaces: BTreeSet<String>,
}

/// The path matcher of an Ingress rule.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    Exact(String),
    /// A prefix without its trailing slash, so the empty string matches every path.
    Prefix(String),
    Expression(String),
}

/// One path of an Ingress rule, with its backend.
struct PathRule<'a> {
    ingress: &'a Ingress<'a>,
    path: Path,
    /// Length of the path as written, which determines precedence.
    length: usize,
    rewrite: Option<Rewrite>,
    backend: &'a networking::IngressBackend,
}

impl<'a> PathRule<'a> {
    /// Parses a rule's path. Returns `None` if no request path can match it.
    fn read(
        ingress: &'a Ingress<'a>,
        rule: &'a networking::HTTPIngressPath,
    ) -> Option<PathRule<'a>> {
        let text = rule.path.as_deref().filter(|path| !path.is_empty());
        let text = text.unwrap_or("/");
        let is_exact = rule.path_type == "Exact";
        let location = ingress.annotations.location(text, is_exact).ok()?;
        let prefix = text.trim_end_matches('/');
        let (path, length) = match location.expression {
            Some(expression) => (Path::Expression(expression), text.len()),
            None if text.contains(['?', '#']) => return None,
            None if is_exact => (Path::Exact(text.to_owned()), text.len()),
            None => (Path::Prefix(prefix.to_owned()), prefix.len()),
        };
        Some(PathRule {
            ingress,
            path,
            length,
            rewrite: location.rewrite,
            backend: &rule.backend,
        })
    }
}

/// Returns the part of a path before the first character that an Ingress controller might interpret as pattern syntax.
fn literal_prefix(path: &str) -> &str {
    let path = path.trim_start_matches('^');
    let end = path.find(['*', '?', '+', '(', '[', '{', '|', '\\', '$', '#']);
    match end {
        // An alternation (`|`) outside parentheses can match any path, so the prefix is empty. A quantifier applies to
        // the character before it, so that character is not part of the prefix either.
        Some(_) if path.matches('|').count() > path.matches('(').count() => "",
        Some(end) if path[end..].starts_with(['*', '?', '+', '{']) => path[..end]
            .char_indices()
            .last()
            .map_or("", |(last, _)| &path[..last]),
        Some(end) => &path[..end],
        None => path,
    }
}

impl<'a> PathRule<'a> {
    /// Returns path rules that respond with 403 for one path of an Ingress whose access-control annotations are not
    /// supported. The rules match at least every request that the annotations would have protected under the Ingress's
    /// original controller. This includes variants of the path with repeated slashes, path parameters or different
    /// case. If the path is a pattern, everything under its literal prefix is blocked.
    fn blocking(
        ingress: &'a Ingress<'a>,
        rule: &'a networking::HTTPIngressPath,
    ) -> Vec<PathRule<'a>> {
        let text = rule.path.as_deref().unwrap_or_default();
        let literal = literal_prefix(text);
        let prefix = literal.trim_end_matches('/');
        let (plain, rest) = match rule.path_type.as_str() {
            "Exact" if literal == text => (Path::Exact(text.to_owned()), "/*(;.*)?"),
            _ if !prefix.starts_with('/') => (Path::Prefix(String::new()), ""),
            "Prefix" if literal == text => (Path::Prefix(prefix.to_owned()), "([/;].*)?"),
            _ => (Path::Prefix(prefix.to_owned()), ".*"),
        };
        let mut pattern = String::from("(?i)");
        for ch in prefix.chars() {
            match ch {
                '/' => pattern.push_str("/+"),
                '.' | ')' | ']' | '}' | '^' => pattern.extend(['\\', ch]),
                other => pattern.push(other),
            }
        }

        // Emit the plain path as well as the regex, so that the path stays blocked if a proxy rejects the regex as too
        // large.
        let variants = (!rest.is_empty()).then(|| Path::Expression(pattern + rest));
        let paths = [plain].into_iter().chain(variants);
        let path_rule = |path| PathRule {
            ingress,
            path,
            length: prefix.len(),
            rewrite: None,
            backend: &rule.backend,
        };
        paths.map(path_rule).collect()
    }

    /// `self` is a rule that blocks an Ingress path with 403, and `open` is a rule that forwards requests. Returns true
    /// if `self` must be placed first, because `open` would otherwise serve some of the blocked paths.
    fn must_precede(&self, open: &PathRule<'_>) -> bool {
        let length = match &open.path {
            Path::Expression(expression) => {
                let written = expression.strip_prefix("(?i:").unwrap_or(expression);
                let written = written.strip_suffix(").*").unwrap_or(written);
                literal_prefix(written).trim_end_matches('/').len()
            }
            Path::Exact(path) | Path::Prefix(path) => path.trim_end_matches('/').len(),
        };
        // An Ingress is orphaned if its IngressClass belonged to another controller and that IngressClass was deleted.
        // If a served Ingress has the same path as an orphaned Ingress, the served Ingress is treated as its
        // replacement, and the path is not blocked.
        length < self.length || (length == self.length && !self.ingress.is_orphaned())
    }
}

/// Returns the routes for every host of a workload's Ingresses. `*` stands for all other hosts.
pub fn hosts(context: &Context<'_>, owners: &GatewayOwners, port: u32) -> BTreeMap<String, Host> {
    let served = for_workload(context.view, context.workload);
    let mut path_rules: BTreeMap<&str, Vec<PathRule<'_>>> = BTreeMap::new();
    let mut blocked: BTreeMap<&str, Vec<PathRule<'_>>> = BTreeMap::new();
    let permits = |ingress: &Ingress<'_>, host: &str| {
        owners.permits(context.view, &ingress.key.namespace, host, port)
    };
    for ingress in &served {
        for rule in ingress.rules() {
            let host = rule
                .host
                .as_deref()
                .filter(|host| !host.is_empty())
                .unwrap_or(ANY);
            if !permits(ingress, host) {
                continue;
            }
            let host_rules = path_rules.entry(host).or_default();
            let paths = rule.http.iter().flat_map(|http| &http.paths);
            match ingress.is_blocked {
                true => blocked
                    .entry(host)
                    .or_default()
                    .extend(paths.flat_map(|path| PathRule::blocking(ingress, path))),
                false => host_rules.extend(paths.filter_map(|path| PathRule::read(ingress, path))),
            }
        }
    }

    // Add default backends after all rules, so that an older Ingress's default does not shadow a newer Ingress's path.
    for ingress in served.iter().filter(|ingress| !ingress.is_orphaned()) {
        let Some(backend) = ingress.default_backend() else {
            continue;
        };
        for host in ingress
            .hosts()
            .chain([ANY])
            .filter(|host| permits(ingress, host))
        {
            path_rules.entry(host).or_default().push(PathRule {
                ingress,
                path: Path::Prefix(String::new()),
                length: 0,
                rewrite: None,
                backend,
            });
        }
    }

    let routed = path_rules.into_iter().map(|(host, mut path_rules)| {
        // The sort is stable, so for equal paths the older Ingress wins.
        path_rules.sort_by_key(|rule| (Reverse(rule.length), matches!(rule.path, Path::Prefix(_))));
        let mut seen = BTreeSet::new();
        path_rules.retain(|rule| seen.insert(rule.path.clone()));
        for blocker in blocked.remove(host).unwrap_or_default() {
            let before = path_rules
                .iter()
                .position(|rule| !rule.ingress.is_blocked && blocker.must_precede(rule));
            path_rules.insert(before.unwrap_or(path_rules.len()), blocker);
        }
        let open = path_rules.iter().filter(|rule| !rule.ingress.is_blocked);
        let built = Host {
            deep_subdomain_routes: Vec::new(),
            routes: path_rules
                .iter()
                .map(|path_rule| route(context, host, path_rule))
                .collect(),
            blocking_len: path_rules
                .iter()
                .rposition(|rule| rule.ingress.is_blocked)
                .map_or(0, |last| last + 1),
            namespaces: open
                .map(|rule| rule.ingress.key.namespace.clone())
                .collect(),
        };
        (host.to_owned(), built)
    });

    let mut routed: BTreeMap<String, Host> = routed.collect();
    let others = routed
        .get(ANY)
        .map(|fallback| (fallback.routes.clone(), fallback.namespaces.clone()));
    let (others, namespaces) = others.unwrap_or_default();
    for (host, built) in &mut routed {
        if let Some(parent) = host.strip_prefix("*.") {
            // An Ingress wildcard host matches only one DNS label, so deeper subdomains normally use the routes for
            // unmatched hosts (`others`). However, the namespace that owns the wildcard host also owns those
            // subdomains. Use `others` only if every namespace that defines one of those routes may use the wildcard
            // host.
            let is_permitted = namespaces
                .iter()
                .all(|namespace| owners.permits(context.view, namespace, host, port));
            built.deep_subdomain_routes =
                deep_subdomain_routes(parent, if is_permitted { &others } else { &[] });
        }
    }
    routed
}

fn route(context: &Context<'_>, host: &str, path_rule: &PathRule<'_>) -> pb::Route {
    let PathRule {
        ingress, backend, ..
    } = path_rule;
    let mut route = match destination(context.scope, &ingress.key.namespace, backend) {
        _ if ingress.is_blocked => respond_with(403),
        Some((service, port)) => default_route(context, service, port),
        None => respond_with(503),
    };
    route.name.clear();
    route.r#match = Some(pb::RouteMatch {
        path_specifier: Some(match &path_rule.path {
            Path::Exact(path) => PathSpecifier::Path(path.clone()),
            Path::Prefix(path) if path.is_empty() => PathSpecifier::Prefix("/".to_owned()),
            Path::Prefix(path) => PathSpecifier::PathSeparatedPrefix(path.clone()),
            Path::Expression(expression) => PathSpecifier::SafeRegex(regex(expression)),
        }),
        ..pb::RouteMatch::default()
    });
    trireme_proxy_xds::metadata::set_object(&mut route.metadata, &ingress.reference());
    if !context.tls && !ingress.is_blocked && ingress.redirects(host) {
        use pb::redirect_action::{RedirectResponseCode, SchemeRewriteSpecifier};
        route.action = Some(Action::Redirect(pb::RedirectAction {
            response_code: RedirectResponseCode::PermanentRedirect as i32,
            scheme_rewrite_specifier: Some(SchemeRewriteSpecifier::HttpsRedirect(true)),
            ..pb::RedirectAction::default()
        }));
    } else if let (Some(Action::Route(action)), Some(rewrite)) =
        (&mut route.action, &path_rule.rewrite)
    {
        action.regex_rewrite = Some(matcher::RegexMatchAndSubstitute {
            pattern: Some(regex(&rewrite.pattern)),
            substitution: rewrite.substitution.clone(),
        });
    }
    route
}

/// Resolves an Ingress backend to a Service and port. Returns `None` if the backend is not a Service, or if the Service
/// or port does not exist.
fn destination<'a>(
    scope: &'a Scope,
    namespace: &str,
    backend: &networking::IngressBackend,
) -> Option<(&'a Service, &'a Port)> {
    let service_backend = backend.service.as_ref()?;
    let mut service: &Service = scope.service(&host::service(&service_backend.name, namespace))?;
    if service.resolution == Resolution::Alias {
        service = scope.service(&service.external_name)?;
    }
    let backend_port = service_backend.port.as_ref()?;
    let name = backend_port.name.as_deref().filter(|name| !name.is_empty());
    let mut ports = service.ports.iter();
    let port = ports.find(|port| {
        let is_match = match name {
            Some(name) => port.name == name,
            None => backend_port.number.map(u32::try_from) == Some(Ok(port.number)),
        };
        is_match && port.protocol != Protocol::Udp
    });
    Some((service, port?))
}

/// Returns the routes for hostnames that are at least two labels below `parent`. Such requests are matched against
/// `others`, the routes for unmatched hosts, and get 404 if no route matches.
fn deep_subdomain_routes(parent: &str, others: &[pb::Route]) -> Vec<pb::Route> {
    let parent = parent.replace('.', "\\.");
    let deeper = StringMatch::Regex(format!("(?i).+\\.[^.]+\\.{parent}(:[0-9]+)?"));
    let deeper = pb::HeaderMatcher {
        name: ":authority".to_owned(),
        header_match_specifier: string_match(&deeper)
            .map(pb::header_matcher::HeaderMatchSpecifier::StringMatch),
        ..pb::HeaderMatcher::default()
    };
    let not_found = pb::Route {
        r#match: Some(pb::RouteMatch {
            path_specifier: Some(PathSpecifier::Prefix("/".to_owned())),
            ..pb::RouteMatch::default()
        }),
        ..respond_with(404)
    };
    let mut routes: Vec<pb::Route> = others.iter().cloned().chain([not_found]).collect();
    for matched in routes.iter_mut().filter_map(|route| route.r#match.as_mut()) {
        matched.headers.push(deeper.clone());
    }
    routes
}
