//! Implements `trireme explain route`: traces a request step by step and reports the object responsible for each step.
//!
//! The configuration is generated and parsed exactly as for the workload's proxy, and the route is selected by the
//! proxy's own matching code (`trireme_proxy_core::route`), so the explanation cannot diverge from actual behaviour.

mod access;
mod destination;
mod entry;
mod inbound;

use std::fmt;
use std::sync::Arc;

use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::route::{self as decide, Lookup, MatchedRoute};
use trireme_proxy_xds::parse;

use crate::Kind;
use crate::mesh::Mesh;
use crate::proto::{protobuf, route as pb};
use crate::resource::Subscription;
use crate::workload::{Role, Workload};

/// The request to explain.
#[derive(Debug, Clone)]
pub struct Request {
    /// The HTTP method, path and headers of the request. Its `:authority` is the `host` field below, followed by
    /// `:port` if a client would include the port.
    pub head: RequestHead,
    /// The destination as the client specifies it: `reviews`, `reviews.shop`, `api.example.com` or `10.96.0.7`.
    pub host: String,
    pub port: u32,
    /// The random value used to choose among weighted clusters. Any `u64` is valid.
    pub random_value: u64,
    /// The current Unix time, used to validate JWTs.
    pub now_seconds: u64,
}

/// One step in the handling of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub subject: String,
    pub result: String,
    /// The responsible object, if any, such as `VirtualService shop/reviews`.
    pub object: Option<String>,
}

/// The steps that a request goes through, and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Explanation {
    pub steps: Vec<Step>,
    /// A one-line summary of the result.
    pub outcome: String,
}

impl Explanation {
    fn add(&mut self, subject: impl Into<String>, result: impl Into<String>, object: Option<&str>) {
        self.steps.push(Step {
            subject: subject.into(),
            result: result.into(),
            object: object.map(object_name),
        });
    }

    fn with_outcome(mut self, outcome: impl Into<String>) -> Explanation {
        self.outcome = outcome.into();
        self
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in &self.steps {
            write!(out, "{}: {}", step.subject, step.result)?;
            match &step.object {
                Some(object) => writeln!(out, "  [{object}]")?,
                None => writeln!(out)?,
            }
        }
        writeln!(out, "=> {}", self.outcome)
    }
}

/// Converts `/apis/GROUP/VERSION/namespaces/NS/virtual-service/NAME` to `VirtualService NS/NAME`.
fn object_name(reference: &str) -> String {
    let parts: Vec<&str> = reference.trim_start_matches('/').split('/').collect();
    let [_, _, _, _, namespace, kind, name] = parts[..] else {
        return reference.to_owned();
    };
    let mut kind_name = String::with_capacity(kind.len());
    for word in kind.split('-') {
        let mut chars = word.chars();
        kind_name.extend(chars.next().map(|ch| ch.to_ascii_uppercase()));
        kind_name.extend(chars);
    }
    format!("{kind_name} {namespace}/{name}")
}

/// Explains how a request sent by the workload would be handled.
pub fn route(mesh: &Mesh, workload: &Workload, request: &Request) -> Explanation {
    let mut explanation = Explanation::default();
    let scope = mesh.scope(workload);
    let pod = mesh.view().pods.get(&workload.key());
    if workload.role == Role::Sidecar && pod.is_some_and(|pod| !pod.meshed) {
        return entry::without_proxy(mesh, &scope, workload, request, explanation);
    }
    match entry::find(mesh, &scope, workload, request, &mut explanation) {
        entry::Entry::Routes(name) => through_routes(mesh, workload, request, &name, explanation),
        entry::Entry::Clusters(clusters) => {
            for (weight, name) in &clusters {
                destination::cluster(mesh, workload, name, Some(*weight), &mut explanation);
            }
            if let [(_, only)] = clusters.as_slice()
                && let Some(denial) =
                    inbound::at_cluster(mesh, workload, request, only, &mut explanation)
            {
                return explanation.with_outcome(denial);
            }
            let names: Vec<&str> = clusters.iter().map(|(_, name)| name.as_str()).collect();
            let outcome = format!("forwarded as TCP to {}", names.join(" or "));
            explanation.with_outcome(outcome)
        }
        entry::Entry::Unhandled(outcome) => explanation.with_outcome(outcome),
    }
}

fn through_routes(
    mesh: &Mesh,
    workload: &Workload,
    request: &Request,
    name: &str,
    mut explanation: Explanation,
) -> Explanation {
    let names = Subscription::Names([name.to_owned()].into());
    let generated = mesh.generate(workload, Kind::Route, &names);
    let message: Option<pb::RouteConfiguration> = generated
        .first()
        .and_then(|resource| trireme_proxy_xds::unpack(&resource.body).ok());
    let Some(message) = message else {
        return explanation
            .with_outcome(format!("404: the proxy has no route configuration {name}"));
    };

    let configuration = match parse::routes(&message) {
        Ok(configuration) => Arc::new(configuration),
        Err(error) => {
            return explanation.with_outcome(format!(
                "the proxy rejects route configuration {name}: {error}"
            ));
        }
    };
    let mut check = access::AccessCheck::new(mesh, workload, request);
    if workload.role == Role::Router
        && let Some(denial) = check.at_gateway(name, &mut explanation)
    {
        return explanation.with_outcome(denial);
    }

    // The JWT filter may have removed tokens from the request and added claim headers.
    let request = &check.request;
    let (lookup, trace) = decide::explain_with(
        &configuration,
        &request.head,
        &check.metadata,
        true,
        request.random_value,
    );
    for step in trace.steps {
        let object = step.origin.as_ref().map(|origin| origin.path().to_owned());
        explanation.add(step.subject, step.result, object.as_deref());
    }

    let matched = match lookup {
        Lookup::Found(matched) => matched,
        Lookup::NeedsTls(_) => return explanation.with_outcome("redirected to https (301)"),
        Lookup::NoRoute(_) => {
            return explanation.with_outcome("404: no route of the virtual host matches");
        }
        Lookup::NoVirtualHost => {
            return explanation.with_outcome("404: no virtual host matches the authority");
        }
    };
    let Some(envoy) = envoy_route(&message, &matched) else {
        return explanation
            .with_outcome("the matched route was not found in the generated configuration");
    };

    let object = matched.origin().map(|origin| origin.path().to_owned());
    let object = object.as_deref();
    if let Some(fault) = matched.fault() {
        destination::fault(fault, object, &mut explanation);
    }

    match &envoy.action {
        Some(pb::route::Action::Route(action)) => {
            destination::policies(action, object, &mut explanation);
            destination::clusters(mesh, workload, action, &mut explanation);
            let cluster = matched.cluster(&request.head).unwrap_or("").to_owned();
            let upstream_request = inbound::rewritten(request, &matched);
            let denial = inbound::at_cluster(
                mesh,
                workload,
                &upstream_request,
                &cluster,
                &mut explanation,
            );
            let outcome = denial.unwrap_or_else(|| destination::outcome(mesh, workload, &cluster));
            explanation.with_outcome(outcome)
        }
        Some(pb::route::Action::DirectResponse(response)) => {
            let outcome = format!("direct response {} from the proxy", response.status);
            explanation.with_outcome(outcome)
        }
        Some(pb::route::Action::Redirect(_)) => explanation.with_outcome("redirected"),
        _ => explanation.with_outcome("404: the route has no destination"),
    }
}

/// Returns the Envoy protobuf `Route` that corresponds to `matched`. The protobuf message has more detail than the
/// proxy's parsed representation of the route.
fn envoy_route<'a>(
    message: &'a pb::RouteConfiguration,
    matched: &MatchedRoute,
) -> Option<&'a pb::Route> {
    let host = matched.virtual_host();
    let index = host
        .routes
        .iter()
        .position(|route| Arc::ptr_eq(route, matched.route()))?;
    let mut hosts = message.virtual_hosts.iter();
    hosts
        .find(|candidate| *candidate.name == *host.name)?
        .routes
        .get(index)
}

fn format_duration(duration: &protobuf::Duration) -> String {
    let millis = duration.seconds * 1000 + i64::from(duration.nanos / 1_000_000);
    match millis % 1000 {
        0 => format!("{}s", millis / 1000),
        _ => format!("{millis}ms"),
    }
}
