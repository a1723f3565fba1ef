//! Explains a route lookup step by step.

use std::sync::Arc;

use super::describe;
use super::route_match::{Lookup, find_with};
use crate::config::{
    Origin, Route, RouteAction, RouteConfiguration, RouteMatch, matches_header, matches_path,
    matches_query,
};
use crate::head::RequestHead;
use crate::metadata::Metadata;

/// A human-readable explanation of a route lookup.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// The steps of the lookup, in order.
    pub steps: Vec<TraceStep>,
}

/// One virtual host or route that the lookup examined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceStep {
    /// The examined item, such as `virtual host reviews:9080` or `route 2 (canary)`.
    pub subject: String,
    /// The result of examining the item.
    pub result: String,
    /// The API resource, such as a VirtualService, from which this virtual host or route was generated.
    pub origin: Option<Origin>,
}

impl Trace {
    /// Adds a step.
    pub fn add(&mut self, subject: String, result: String, origin: Option<&Origin>) {
        self.steps.push(TraceStep {
            subject,
            result,
            origin: origin.cloned(),
        });
    }
}

/// Finds the route for a request like [`super::find`], and also returns an explanation.
#[must_use]
pub fn explain(
    configuration: &Arc<RouteConfiguration>,
    head: &RequestHead,
    internal: bool,
    random_value: u64,
) -> (Lookup, Trace) {
    explain_with(
        configuration,
        head,
        &Metadata::default(),
        internal,
        random_value,
    )
}

/// Finds and explains the route for a request, taking into account the dynamic metadata that filters have set.
#[must_use]
pub fn explain_with(
    configuration: &Arc<RouteConfiguration>,
    head: &RequestHead,
    metadata: &Metadata,
    internal: bool,
    random_value: u64,
) -> (Lookup, Trace) {
    let lookup = find_with(configuration, head, metadata, internal, random_value);
    let mut trace = Trace::default();
    let host = match &lookup {
        Lookup::NoVirtualHost => None,
        Lookup::NoRoute(host) | Lookup::NeedsTls(host) => {
            configuration.virtual_hosts.get(*host as usize)
        }
        Lookup::Found(matched_route) => Some(matched_route.virtual_host()),
    };
    let Some(host) = host else {
        trace.add(
            format!("route configuration {}", configuration.name),
            format!(
                "no virtual host matches the authority {:?}: 404",
                head.authority()
            ),
            None,
        );
        return (lookup, trace);
    };
    trace.add(
        format!("virtual host {}", host.name),
        format!("matches the authority {:?}", head.authority()),
        host.origin.as_ref(),
    );
    if matches!(lookup, Lookup::NeedsTls(_)) {
        trace.add(
            format!("virtual host {}", host.name),
            "requires TLS: redirected to https".to_owned(),
            host.origin.as_ref(),
        );
        return (lookup, trace);
    }

    for (index, route) in host.routes.iter().enumerate() {
        let subject = if route.name.is_empty() {
            format!("route {}", index + 1)
        } else {
            format!("route {} ({})", index + 1, route.name)
        };
        if let Some(reason) = mismatch(&route.matches, head, metadata, random_value) {
            trace.add(subject, reason, route.origin.as_ref());
            continue;
        }
        trace.add(
            subject,
            matched(route, &lookup, head),
            route.origin.as_ref(),
        );
        return (lookup, trace);
    }

    trace.add(
        format!("virtual host {}", host.name),
        "no route matches: 404".to_owned(),
        host.origin.as_ref(),
    );
    (lookup, trace)
}

fn matched(route: &Route, lookup: &Lookup, head: &RequestHead) -> String {
    match &route.action {
        RouteAction::Direct(direct) => format!("matches: responds with {}", direct.status.as_u16()),
        RouteAction::Redirect(redirect) => {
            format!("matches: redirects with {}", redirect.status.as_u16())
        }
        RouteAction::NonForwarding => {
            "matches: responds with 503 because the route has a non-forwarding action".to_owned()
        }
        RouteAction::Forward(_) => {
            let Lookup::Found(matched_route) = lookup else {
                return "matches".to_owned();
            };
            let cluster = matched_route
                .cluster(head)
                .unwrap_or("(cluster header is missing)");
            match matched_route.weighted() {
                Some(weighted) => {
                    format!("matches: cluster {cluster}, weight {}", weighted.weight)
                }
                None => format!("matches: cluster {cluster}"),
            }
        }
    }
}

/// Returns the reason why a request does not match a route, or `None` if it matches.
fn mismatch(
    matches: &RouteMatch,
    head: &RequestHead,
    metadata: &Metadata,
    random_value: u64,
) -> Option<String> {
    if !matches_path(&matches.path, matches.case_sensitive, head) {
        return Some(format!(
            "path {:?} must {}",
            head.path.path(),
            describe::path(&matches.path)
        ));
    }

    if let Some(fraction) = matches.runtime_fraction
        && !fraction.covers(random_value)
    {
        return Some(format!(
            "the request is not in the selected fraction of requests ({} of {})",
            fraction.numerator, fraction.denominator
        ));
    }

    if let Some(matcher) = matches
        .metadata
        .iter()
        .find(|matcher| !matcher.matches(metadata))
    {
        let value = metadata.get(&matcher.filter, &matcher.path);
        let value = value.map_or_else(|| "absent".to_owned(), ToString::to_string);
        return Some(format!(
            "metadata {} is {value}, which does not match",
            matcher.path.join(".")
        ));
    }

    if matches.grpc && !head.is_grpc() {
        return Some("is not a gRPC request".to_owned());
    }
    if let Some(matcher) = matches
        .headers
        .iter()
        .find(|matcher| !matches_header(matcher, head))
    {
        let value = head.joined(&matcher.name, matcher.key.as_ref());
        return Some(format!(
            "header {} is {}, must {}",
            matcher.name,
            describe::Value(value.as_deref()),
            describe::header(matcher)
        ));
    }

    matches
        .query
        .iter()
        .find(|matcher| !matches_query(matcher, head.path.query()))
        .map(|matcher| {
            format!(
                "query parameter {} must {}",
                matcher.name,
                describe::query(&matcher.matcher)
            )
        })
}
