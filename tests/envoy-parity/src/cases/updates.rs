//! Configuration updates under traffic: endpoint and route changes must not fail any request.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::case::{Case, Fixture, Observation};
use crate::client::{Request, Response};
use crate::config::{
    Resources, any_host, eds_cluster, endpoints, merged, rds_listener, route_to, routes,
};
use crate::loopback::CaseScope;

const GROUP: &str = "update";
/// Number of requests sent before and after a change to observe its effect.
const REQUESTS_PER_PHASE: usize = 24;
/// Sample size for checking weights.
const SAMPLE_SIZE: usize = 400;
/// The first request number to use while a configuration change is being applied (`FIRST_DURING`), and after it has
/// been applied (`FIRST_AFTER`). Separate ranges keep the request keys unique.
const FIRST_DURING: usize = 1000;
const FIRST_AFTER: usize = 50_000;

/// Returns the sorted set of response kinds. A kind is the status code, plus the body if the proxy generated the
/// response itself. Counts are omitted, because they depend on exactly when a configuration change took effect.
fn classes(responses: &[Response]) -> Vec<String> {
    let class_of = |response: &Response| match response.get("x-host") {
        Some(_) => response.status.to_string(),
        None => format!("{} {}", response.status, response.body.trim()),
    };
    let mut all: Vec<String> = responses.iter().map(class_of).collect();
    all.sort();
    all.dedup();
    all
}

fn generation(number: u32) -> Value {
    json!({ "response_headers_to_add": [{ "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
        "header": { "key": "x-generation", "value": number.to_string() } }] })
}

fn is_generation(number: u32) -> impl Fn(&Response) -> bool {
    move |response| response.get("x-generation") == Some(&number.to_string())
}

async fn batch(fixture: &Fixture, first: usize, count: usize) -> anyhow::Result<Vec<Response>> {
    let mut responses = Vec::new();
    for number in first..first + count {
        responses.push(fixture.send(number, &Request::get("/")).await?);
    }
    Ok(responses)
}

/// Responses received before, during and after a configuration change.
struct Change {
    before: Vec<Response>,
    during: Vec<Response>,
    after: Vec<Response>,
}

impl Change {
    /// Sends `count` requests, pushes the new xDS `resources` to the proxy, and waits until `is_applied` detects the
    /// change in the responses. Then sends another `count` requests. Returns the responses from all three phases.
    async fn apply(
        fixture: &Fixture,
        resources: &Resources,
        count: usize,
        is_applied: impl Fn(&Response) -> bool,
    ) -> anyhow::Result<Self> {
        let before = batch(fixture, 0, count).await?;
        let during = fixture
            .change(resources, FIRST_DURING, &Request::get("/"), is_applied)
            .await?;
        let after = batch(fixture, FIRST_AFTER, count).await?;
        Ok(Self {
            before,
            during,
            after,
        })
    }

    /// Returns the kinds of responses that occurred during the change, but neither before nor after the change. The
    /// result must be empty, regardless of when the change takes effect.
    fn transient(&self) -> Vec<String> {
        let steady = [classes(&self.before), classes(&self.after)].concat();
        let mut during = classes(&self.during);
        during.retain(|class| !steady.contains(class));
        during
    }
}

fn by_host(responses: &[Response]) -> BTreeMap<String, u64> {
    let mut hosts = BTreeMap::new();
    for response in responses {
        let host = response
            .get("x-host")
            .map_or_else(|| response.status.to_string(), str::to_owned);
        *hosts.entry(host).or_insert(0) += 1;
    }
    hosts
}

/// Builds the initial configuration for an update test. It has a listener that gets its routes through RDS, and one
/// cluster that gets its endpoints through EDS. `hosts` lists the index and weight of each endpoint.
fn start(scope: &CaseScope, hosts: &[(usize, u32)]) -> Resources {
    Resources {
        listeners: vec![rds_listener(scope)],
        clusters: vec![eds_cluster(scope, "a", json!({}))],
        routes: vec![routes(
            scope,
            any_host(json!([route_to(scope, "a", json!({}))])),
        )],
        endpoints: vec![endpoints_of(scope, hosts)],
        ..Resources::default()
    }
}

fn endpoints_of(scope: &CaseScope, hosts: &[(usize, u32)]) -> Value {
    let hosts: Vec<_> = hosts
        .iter()
        .map(|(host, weight)| (scope.hosts[*host], *weight))
        .collect();
    endpoints(scope, "a", &hosts)
}

/// Creates a test case that changes a cluster's endpoints from `before` to `after` while requests are being sent. Each
/// endpoint is a host index and a weight. `is_applied` returns true for a response that shows the new endpoints are in
/// use.
fn endpoint_change(
    name: &'static str,
    before: &'static [(usize, u32)],
    after: &'static [(usize, u32)],
    is_applied: fn(&Response) -> bool,
) -> Case {
    Case::new(
        GROUP,
        name,
        3,
        |scope| start(scope, before),
        move |fixture| async move {
            let changed = Resources {
                endpoints: vec![endpoints_of(&fixture.scope, after)],
                ..Resources::default()
            };
            let change = Change::apply(&fixture, &changed, REQUESTS_PER_PHASE, is_applied).await?;
            Ok(Observation {
                exact: json!({
                    "before": by_host(&change.before),
                    "transient": change.transient(),
                    "after": by_host(&change.after),
                }),
                ..Observation::default()
            })
        },
    )
}

/// Creates a test case that replaces the proxy's routes with those from `after` while requests are being sent. The new
/// routes add the response header `x-generation: 2`, which shows when they are in effect.
fn route_change(
    name: &'static str,
    hosts: usize,
    clusters: &'static [&'static str],
    after: fn(&CaseScope) -> Value,
) -> Case {
    let routes_of = |scope: &CaseScope, all: Value, number: u32| {
        let mut hosts = any_host(all);
        hosts[0] = merged(hosts[0].clone(), generation(number));
        routes(scope, hosts)
    };
    Case::new(
        GROUP,
        name,
        hosts,
        move |scope| Resources {
            listeners: vec![rds_listener(scope)],
            clusters: clusters
                .iter()
                .map(|name| eds_cluster(scope, name, json!({})))
                .collect(),
            routes: vec![routes_of(
                scope,
                json!([route_to(scope, "a", json!({}))]),
                1,
            )],
            endpoints: clusters
                .iter()
                .zip(&scope.hosts)
                .map(|(name, host)| endpoints(scope, name, &[(*host, 1)]))
                .collect(),
            ..Resources::default()
        },
        move |fixture| async move {
            let changed = Resources {
                routes: vec![routes_of(&fixture.scope, after(&fixture.scope), 2)],
                ..Resources::default()
            };
            let change =
                Change::apply(&fixture, &changed, REQUESTS_PER_PHASE, is_generation(2)).await?;
            Ok(Observation {
                exact: json!({
                    "before": by_host(&change.before),
                    "transient": change.transient(),
                    "after": by_host(&change.after),
                    "log": fixture.log(FIRST_AFTER).await?,
                }),
                ..Observation::default()
            })
        },
    )
}

/// Returns a test case that changes the weights of a traffic split from 90:10 to 20:80. The distribution of requests is
/// measured before and after the change.
fn weights() -> Case {
    let split = |scope: &CaseScope, first: u32, number: u32| {
        let destinations = json!([
            { "name": scope.cluster("a"), "weight": first },
            { "name": scope.cluster("b"), "weight": 100 - first }]);
        let route = json!({ "match": { "prefix": "/" },
            "route": { "weighted_clusters": { "clusters": destinations } } });
        let mut hosts = any_host(json!([route]));
        hosts[0] = merged(hosts[0].clone(), generation(number));
        routes(scope, hosts)
    };
    Case::new(
        GROUP,
        "traffic split weights",
        2,
        move |scope| Resources {
            listeners: vec![rds_listener(scope)],
            clusters: vec![
                eds_cluster(scope, "a", json!({})),
                eds_cluster(scope, "b", json!({})),
            ],
            routes: vec![split(scope, 90, 1)],
            endpoints: vec![
                endpoints(scope, "a", &[(scope.hosts[0], 1)]),
                endpoints(scope, "b", &[(scope.hosts[1], 1)]),
            ],
            ..Resources::default()
        },
        move |fixture| async move {
            let changed = Resources {
                routes: vec![split(&fixture.scope, 20, 2)],
                ..Resources::default()
            };
            let change = Change::apply(&fixture, &changed, SAMPLE_SIZE, is_generation(2)).await?;
            Ok(Observation {
                exact: json!({ "transient": change.transient() }),
                samples: BTreeMap::from([
                    ("before".to_owned(), by_host(&change.before)),
                    ("after".to_owned(), by_host(&change.after)),
                ]),
                ..Observation::default()
            })
        },
    )
    .expecting("before", &[("0", 0.9), ("1", 0.1)])
    .expecting("after", &[("0", 0.2), ("1", 0.8)])
}

/// An in-flight request keeps using the configuration that it started with, even if the configuration changes.
fn in_flight() -> Case {
    Case::new(
        GROUP,
        "in-flight request",
        2,
        |scope| start(scope, &[(0, 1)]),
        |fixture| async move {
            let slow = Request::get("/").plan("*=200+after:3000");
            let before = fixture.clone();
            let sent = slow.clone();
            let waiting = tokio::spawn(async move { before.send(0, &sent).await });
            // Wait until the request has reached its upstream.
            while fixture.attempts(0).is_empty() {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            let changed = Resources {
                endpoints: vec![endpoints_of(&fixture.scope, &[(1, 1)])],
                ..Resources::default()
            };
            let is_applied = |response: &Response| response.get("x-host") == Some("1");
            fixture
                .change(&changed, FIRST_DURING, &Request::get("/"), is_applied)
                .await?;
            let completed = waiting.await??;
            Ok(Observation {
                exact: json!({ "status": completed.status, "body": completed.body, "log": fixture.log(0).await? }),
                ..Observation::default()
            })
        },
    )
}

pub fn cases() -> Vec<Case> {
    vec![
        endpoint_change("endpoint removed", &[(0, 1), (1, 1)], &[(1, 1)], |reply| {
            reply.get("x-host") == Some("1")
        }),
        endpoint_change("all endpoints removed", &[(0, 1), (1, 1)], &[], |reply| {
            reply.status == 503
        }),
        endpoint_change(
            "endpoint added to an empty cluster",
            &[],
            &[(0, 1)],
            |reply| reply.status == 200,
        ),
        endpoint_change(
            "endpoints replaced",
            &[(0, 1), (1, 1)],
            &[(2, 1)],
            |reply| reply.get("x-host") == Some("2"),
        ),
        route_change("route moved to another cluster", 2, &["a", "b"], |scope| {
            json!([route_to(scope, "b", json!({}))])
        }),
        route_change(
            "route changed to a direct response",
            1,
            &["a"],
            |_| json!([{ "match": { "prefix": "/" }, "direct_response": { "status": 418, "body": { "inline_string": "tea" } } }]),
        ),
        route_change("route moved to an unknown cluster", 1, &["a"], |scope| {
            json!([route_to(scope, "nowhere", json!({}))])
        }),
        route_change(
            "route changed to a redirect",
            1,
            &["a"],
            |_| json!([{ "match": { "prefix": "/" }, "redirect": { "path_redirect": "/there" } }]),
        ),
        weights(),
        in_flight(),
    ]
}
