//! Load balancing: selection of hosts, weighted clusters, priorities, localities and subsets.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::case::{Case, Observation};
use crate::client::Request;
use crate::config::{
    Resources, any_host, cluster, cluster_with_localities, endpoint, http, one_route,
};
use crate::loopback::CaseScope;

const GROUP: &str = "balance";
const SAMPLE_SIZE: usize = 600;

/// Creates a load balancing test case that sends many requests and counts the responses from each upstream host. The
/// proportions must match `shares`.
fn sampled(
    name: &str,
    hosts: usize,
    localities: impl Fn(&CaseScope) -> Value + Send + Sync + 'static,
    extra: Value,
    shares: &[(&'static str, f64)],
) -> Case {
    Case::new(
        GROUP,
        name,
        hosts,
        move |scope| {
            let cluster = cluster_with_localities(scope, "a", localities(scope), extra.clone());
            one_route(scope, json!({}), cluster)
        },
        |fixture| async move {
            let sample = fixture.sample(SAMPLE_SIZE, &Request::get("/")).await?;
            Ok(Observation {
                samples: BTreeMap::from([("hosts".to_owned(), sample)]),
                ..Observation::default()
            })
        },
    )
    .expecting("hosts", shares)
}

/// Creates a load balancing test case that sends requests one after the other. One full cycle through the hosts takes
/// `round` requests. The order of the hosts in the last cycle must be the same for Envoy and the Trireme proxy.
fn in_order(
    name: &str,
    hosts: usize,
    round: usize,
    localities: impl Fn(&CaseScope) -> Value + Send + Sync + 'static,
    extra: Value,
) -> Case {
    Case::new(
        GROUP,
        name,
        hosts,
        move |scope| {
            let cluster = cluster_with_localities(scope, "a", localities(scope), extra.clone());
            one_route(scope, json!({}), cluster)
        },
        move |fixture| async move {
            let count = round * 5;
            let mut order = Vec::new();
            for number in 0..count {
                let response = fixture.send(number, &Request::get("/")).await?;
                let host = response.get("x-host").map(str::to_owned);
                order.push(host.unwrap_or_else(|| response.status.to_string()));
            }
            // Each proxy starts at a random host, so the two orders may be rotations of each other. Normalize the last
            // round to its lexicographically smallest rotation.
            let last = &order[count - round..];
            let rotations = (0..round).map(|by| [&last[by..], &last[..by]].concat());
            let mut smallest = rotations.min().unwrap_or_default();
            if hosts > 2 {
                // With more than two hosts, compare only how often each host was selected, not the order. When weighted
                // round-robin makes three hosts due at the same time, their order depends on floating-point rounding.
                smallest.sort_unstable();
            }
            Ok(Observation {
                exact: json!(smallest),
                ..Observation::default()
            })
        },
    )
}

fn even(scope: &CaseScope) -> Value {
    let endpoints: Vec<Value> = scope
        .hosts
        .iter()
        .map(|address| endpoint(*address, json!({})))
        .collect();
    json!([{ "lb_endpoints": endpoints }])
}

fn weighted(weights: &'static [u32]) -> impl Fn(&CaseScope) -> Value + Send + Sync + 'static {
    move |scope| {
        let endpoints: Vec<Value> = scope
            .hosts
            .iter()
            .zip(weights)
            .map(|(address, weight)| endpoint(*address, json!({ "load_balancing_weight": weight })))
            .collect();
        json!([{ "lb_endpoints": endpoints }])
    }
}

/// Builds endpoints grouped by priority from each host's `(priority, health status)`.
fn prioritized(
    hosts: &'static [(u32, &'static str)],
) -> impl Fn(&CaseScope) -> Value + Send + Sync + 'static {
    move |scope| {
        let mut groups: BTreeMap<u32, Vec<Value>> = BTreeMap::new();
        for (address, (priority, health)) in scope.hosts.iter().zip(hosts) {
            let one = endpoint(*address, json!({ "health_status": health }));
            groups.entry(*priority).or_default().push(one);
        }
        let list: Vec<Value> = groups
            .into_iter()
            .map(|(priority, endpoints)| json!({ "priority": priority, "lb_endpoints": endpoints }))
            .collect();
        list.into()
    }
}

pub fn cases() -> Vec<Case> {
    const UP: &str = "HEALTHY";
    const DOWN: &str = "UNHEALTHY";
    let third = 1.0 / 3.0;
    let thirds = [("0", third), ("1", third), ("2", third)];
    let policy = |name: &str| json!({ "lb_policy": name });
    let mut cases = vec![
        in_order("round robin", 3, 3, even, json!({})),
        in_order(
            "weighted round robin, two hosts",
            2,
            4,
            weighted(&[3, 1]),
            json!({}),
        ),
        in_order(
            "weighted round robin, three hosts",
            3,
            9,
            weighted(&[5, 3, 1]),
            json!({}),
        ),
        sampled("random", 3, even, policy("RANDOM"), &thirds),
        sampled(
            "least request, idle",
            3,
            even,
            policy("LEAST_REQUEST"),
            &thirds,
        ),
        sampled(
            "weighted least request, idle",
            3,
            weighted(&[4, 1, 1]),
            policy("LEAST_REQUEST"),
            &[("0", 4.0 / 6.0), ("1", 1.0 / 6.0), ("2", 1.0 / 6.0)],
        ),
        sampled(
            "random with weights",
            2,
            weighted(&[3, 1]),
            policy("RANDOM"),
            &[("0", 0.5), ("1", 0.5)],
        ),
        sampled(
            "priority 0 healthy",
            3,
            prioritized(&[(0, UP), (0, UP), (1, UP)]),
            json!({}),
            &[("0", 0.5), ("1", 0.5), ("2", 0.0)],
        ),
        sampled(
            "priority 0 half healthy",
            3,
            prioritized(&[(0, UP), (0, DOWN), (1, UP)]),
            json!({}),
            &[("0", 0.7), ("2", 0.3)],
        ),
        sampled(
            "priority 0 three quarters healthy",
            5,
            prioritized(&[(0, UP), (0, UP), (0, UP), (0, DOWN), (1, UP)]),
            json!({}),
            &[("0", third), ("1", third), ("2", third), ("4", 0.0)],
        ),
        sampled(
            "priority 0 unhealthy",
            3,
            prioritized(&[(0, DOWN), (0, DOWN), (1, UP)]),
            json!({}),
            &[("2", 1.0)],
        ),
        sampled(
            "panic",
            4,
            prioritized(&[(0, UP), (0, DOWN), (0, DOWN), (0, DOWN)]),
            json!({}),
            &[("0", 0.25), ("1", 0.25), ("2", 0.25), ("3", 0.25)],
        ),
        sampled(
            "panic mode disabled",
            4,
            prioritized(&[(0, UP), (0, DOWN), (0, DOWN), (0, DOWN)]),
            json!({ "common_lb_config": { "healthy_panic_threshold": { "value": 0 } } }),
            &[("0", 1.0)],
        ),
        sampled(
            "no healthy host, panic mode disabled",
            2,
            prioritized(&[(0, DOWN), (0, DOWN)]),
            json!({ "common_lb_config": { "healthy_panic_threshold": { "value": 0 } } }),
            &[("503", 1.0)],
        ),
        localities(),
    ];
    cases.extend(splits());
    cases.extend(hashes());
    cases.extend(subsets());
    cases.push(busy());
    cases.push(no_endpoints());
    cases
}

fn localities() -> Case {
    sampled(
        "weighted localities",
        3,
        |scope| {
            let group = |zone: &str, weight: u32, hosts: &[std::net::SocketAddr]| {
                let endpoints: Vec<Value> = hosts
                    .iter()
                    .map(|address| endpoint(*address, json!({})))
                    .collect();
                json!({ "locality": { "region": "r", "zone": zone }, "load_balancing_weight": weight,
                    "lb_endpoints": endpoints })
            };
            json!([
                group("a", 3, &scope.hosts[..1]),
                group("b", 1, &scope.hosts[1..])
            ])
        },
        json!({ "common_lb_config": { "locality_weighted_lb_config": {} } }),
        &[("0", 0.75), ("1", 0.125), ("2", 0.125)],
    )
}

/// Returns the cases for weighted clusters.
fn splits() -> Vec<Case> {
    let kinds: [(&str, [u32; 2], f64); 4] = [
        ("split 98 to 2", [98, 2], 0.98),
        ("split 30 to 70", [30, 70], 0.3),
        ("split 1 to 2", [1, 2], 1.0 / 3.0),
        ("split 100 to 0", [100, 0], 1.0),
    ];
    kinds
        .into_iter()
        .map(|(name, weights, first)| {
            Case::new(
                GROUP,
                name,
                2,
                move |scope| {
                    let destinations = json!([
                        { "name": scope.cluster("a"), "weight": weights[0] },
                        { "name": scope.cluster("b"), "weight": weights[1] }]);
                    let routes = json!([{ "match": { "prefix": "/" },
                        "route": { "weighted_clusters": { "clusters": destinations } } }]);
                    Resources {
                        listeners: vec![http(scope, any_host(routes), vec![], json!({}))],
                        clusters: vec![
                            cluster(scope, "a", &scope.hosts[..1], json!({})),
                            cluster(scope, "b", &scope.hosts[1..], json!({})),
                        ],
                        ..Resources::default()
                    }
                },
                |fixture| async move {
                    let sample = fixture.sample(1500, &Request::get("/")).await?;
                    Ok(Observation {
                        samples: BTreeMap::from([("clusters".to_owned(), sample)]),
                        ..Observation::default()
                    })
                },
            )
            .expecting("clusters", &[("0", first), ("1", 1.0 - first)])
        })
        .collect()
}

/// Returns the test cases for consistent hashing (ring hash and Maglev). Given the same upstream addresses, the Trireme
/// proxy must map each hash key to the same host as Envoy.
fn hashes() -> Vec<Case> {
    let by_header = || json!({ "hash_policy": [{ "header": { "header_name": "x-user" } }] });
    let kinds = [
        (
            "ring hash",
            json!({ "lb_policy": "RING_HASH" }),
            by_header(),
            true,
        ),
        (
            "ring hash with a small ring",
            json!({ "lb_policy": "RING_HASH", "ring_hash_lb_config": {
                "minimum_ring_size": 10, "maximum_ring_size": 10 } }),
            by_header(),
            true,
        ),
        (
            "Maglev",
            json!({ "lb_policy": "MAGLEV" }),
            by_header(),
            true,
        ),
        (
            "Maglev with a small table",
            json!({ "lb_policy": "MAGLEV", "maglev_lb_config": { "table_size": 7 } }),
            by_header(),
            true,
        ),
        (
            "ring hash by a query parameter",
            json!({ "lb_policy": "RING_HASH" }),
            json!({ "hash_policy": [{ "query_parameter": { "name": "u" } }] }),
            true,
        ),
        (
            "ring hash by source IP",
            json!({ "lb_policy": "RING_HASH" }),
            json!({ "hash_policy": [{ "connection_properties": { "source_ip": true } }] }),
            true,
        ),
    ];

    let mut cases: Vec<Case> = kinds
        .into_iter()
        .map(|(name, extra, action, _)| {
            Case::new(
                GROUP,
                name,
                5,
                move |scope| {
                    let upstream = cluster(scope, "a", &scope.hosts, extra.clone());
                    one_route(scope, action.clone(), upstream)
                },
                |fixture| async move {
                    let mut picked = Vec::new();
                    for number in 0..60 {
                        let user = format!("user-{}", number % 40);
                        let request = Request::get(&format!("/?u={user}")).header("x-user", &user);
                        let response = fixture.send(number, &request).await?;
                        picked.push(response.get("x-host").unwrap_or("none").to_owned());
                    }
                    Ok(Observation {
                        exact: json!(picked),
                        ..Observation::default()
                    })
                },
            )
        })
        .collect();
    cases.push(Case::new(
        GROUP,
        "ring hash by a generated cookie",
        3,
        |scope| {
            let action = json!({ "hash_policy": [{ "cookie": { "name": "sticky", "ttl": "60s", "path": "/p" } }] });
            let upstream = cluster(scope, "a", &scope.hosts, json!({ "lb_policy": "RING_HASH" }));
            one_route(scope, action, upstream)
        },
        |fixture| async move {
            let first = fixture.send(0, &Request::get("/")).await?;
            let cookie = first.get("set-cookie").unwrap_or_default().to_owned();
            let (pair, attributes) = cookie.split_once(';').unwrap_or((&cookie, ""));
            let mut same = true;
            for number in 1..6 {
                let again = fixture.send(number, &Request::get("/").header("cookie", pair)).await?;
                same &= again.get("x-host") == first.get("x-host") && again.get("set-cookie").is_none();
            }
            Ok(Observation {
                exact: json!({ "same": same, "attributes": attributes,
                    "name": pair.split('=').next(), "made": !pair.is_empty() }),
                ..Observation::default()
            })
        },
    ));
    cases
}

fn subsets() -> Vec<Case> {
    let configured = |subset: &'static str, fallback: &'static str| {
        move |scope: &CaseScope| {
            let metadata = |version: &str| json!({ "metadata": { "filter_metadata": { "envoy.lb": { "version": version } } } });
            let endpoints = json!([
                endpoint(scope.hosts[0], metadata("v1")),
                endpoint(scope.hosts[1], metadata("v1")),
                endpoint(scope.hosts[2], metadata("v2"))
            ]);
            let extra = json!({ "lb_subset_config": {
                "fallback_policy": fallback, "subset_selectors": [{ "keys": ["version"] }] } });
            let upstream =
                cluster_with_localities(scope, "a", json!([{ "lb_endpoints": endpoints }]), extra);
            let action = json!({ "metadata_match": { "filter_metadata": { "envoy.lb": { "version": subset } } } });
            one_route(scope, action, upstream)
        }
    };

    let kinds: [(&str, &'static str, &'static str, &[(&'static str, f64)]); 3] = [
        ("subset", "v1", "NO_FALLBACK", &[("0", 0.5), ("1", 0.5)]),
        ("empty subset", "v3", "NO_FALLBACK", &[("503", 1.0)]),
        (
            "empty subset with ANY_ENDPOINT fallback",
            "v3",
            "ANY_ENDPOINT",
            &[("0", 1.0 / 3.0), ("1", 1.0 / 3.0), ("2", 1.0 / 3.0)],
        ),
    ];
    kinds
        .into_iter()
        .map(|(name, subset, fallback, shares)| {
            Case::new(
                GROUP,
                name,
                3,
                configured(subset, fallback),
                |fixture| async move {
                    let sample = fixture.sample(300, &Request::get("/")).await?;
                    Ok(Observation {
                        samples: BTreeMap::from([("hosts".to_owned(), sample)]),
                        ..Observation::default()
                    })
                },
            )
            .expecting("hosts", shares)
        })
        .collect()
}

/// Least-request balancing avoids a host that has active requests.
fn busy() -> Case {
    Case::new(
        GROUP,
        "least request, one busy host",
        2,
        |scope| {
            let upstream = cluster(
                scope,
                "a",
                &scope.hosts,
                json!({ "lb_policy": "LEAST_REQUEST" }),
            );
            one_route(scope, json!({}), upstream)
        },
        |fixture| async move {
            // Make host 0 busy by sending requests that it answers slowly. With 32 requests, it is almost certain that
            // at least one goes to host 0.
            let slow = Request::get("/").plan("0=200+after:6000");
            let in_flight = {
                let fixture = fixture.clone();
                tokio::spawn(async move { fixture.send_concurrently(10_000, 32, &slow).await })
            };
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
            let sample = fixture.sample(300, &Request::get("/")).await?;
            in_flight.await??;
            Ok(Observation {
                samples: BTreeMap::from([("hosts".to_owned(), sample)]),
                ..Observation::default()
            })
        },
    )
    .expecting("hosts", &[("0", 0.25), ("1", 0.75)])
}

/// Returns the case for a cluster without endpoints.
fn no_endpoints() -> Case {
    Case::exchanges(
        GROUP,
        "no endpoints",
        0,
        |scope| {
            let upstream = cluster(scope, "a", &[], json!({}));
            one_route(scope, json!({}), upstream)
        },
        vec![Request::get("/")],
    )
}
