//! Header mutations at every configuration level, CORS and request mirroring.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::case::{Case, Fixture, Observation};
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, filter, http, merged};
use crate::loopback::CaseScope;

const GROUP: &str = "headers";

fn add(name: &str, value: &str, action: &str) -> Value {
    json!({ "header": { "key": name, "value": value }, "append_action": action })
}

/// Builds a configuration with one route to one upstream cluster. The fields in `route` are merged into the route, and
/// the fields in `host` into its virtual host.
fn configured(scope: &CaseScope, route: &Value, host: &Value, configuration: &Value) -> Resources {
    let base = json!({ "match": { "prefix": "/" }, "route": { "cluster": scope.cluster("a") } });
    let mut hosts = any_host(json!([merged(base, route.clone())]));
    hosts[0] = merged(hosts[0].clone(), host.clone());
    let manager = json!({ "route_config": configuration });
    Resources {
        listeners: vec![http(scope, hosts, vec![], manager)],
        clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
        ..Resources::default()
    }
}

fn case(
    name: &str,
    route: Value,
    host: Value,
    configuration: Value,
    requests: Vec<Request>,
) -> Case {
    Case::exchanges(
        GROUP,
        name,
        1,
        move |scope| configured(scope, &route, &host, &configuration),
        requests,
    )
}

pub fn cases() -> Vec<Case> {
    let plain = || Request::get("/p?q=1");
    let with = || plain().header("x-a", "sent");
    let both = || vec![plain(), with()];
    let none = || json!({});
    let mut cases = Vec::new();
    for action in [
        "APPEND_IF_EXISTS_OR_ADD",
        "ADD_IF_ABSENT",
        "OVERWRITE_IF_EXISTS_OR_ADD",
        "OVERWRITE_IF_EXISTS",
    ] {
        let change = json!({ "request_headers_to_add": [add("x-a", "added", action)] });
        cases.push(case(
            &format!("request {action}"),
            change,
            none(),
            none(),
            both(),
        ));
        let change = json!({ "response_headers_to_add": [add("x-a", "added", action)] });
        let plans = vec![plain().plan("*=200"), plain().plan("*=200+x-a:own")];
        cases.push(case(
            &format!("response {action}"),
            change,
            none(),
            none(),
            plans,
        ));
    }

    cases.push(case(
        "removal",
        json!({ "request_headers_to_remove": ["x-a", "x-absent"], "response_headers_to_remove": ["x-host"] }),
        none(),
        none(),
        both(),
    ));

    let level = |value: &str| {
        let change = add("x-level", value, "APPEND_IF_EXISTS_OR_ADD");
        json!({ "request_headers_to_add": [change], "response_headers_to_add": [change] })
    };
    cases.push(case(
        "levels",
        level("route"),
        level("host"),
        level("all"),
        both(),
    ));
    cases.push(case(
        "levels, most specific wins",
        level("route"),
        level("host"),
        merged(
            level("all"),
            json!({ "most_specific_header_mutations_wins": true }),
        ),
        both(),
    ));

    let overwriting = |value: &str| json!({ "request_headers_to_add": [add("x-a", value, "OVERWRITE_IF_EXISTS_OR_ADD")] });
    cases.push(case(
        "levels that overwrite",
        overwriting("route"),
        overwriting("host"),
        overwriting("all"),
        both(),
    ));
    cases.push(case(
        "formatted",
        json!({ "request_headers_to_add": [
            add("x-method", "%REQ(:METHOD)% %REQ(:PATH)% %REQ(X-A?X-B)%", "OVERWRITE_IF_EXISTS_OR_ADD"),
            add("x-protocol", "%PROTOCOL%", "OVERWRITE_IF_EXISTS_OR_ADD"),
            add("x-from", "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%", "OVERWRITE_IF_EXISTS_OR_ADD"),
            add("x-percent", "100%%", "OVERWRITE_IF_EXISTS_OR_ADD")] }),
        none(),
        none(),
        vec![plain(), with(), plain().header("x-b", "second").method("POST")],
    ));
    cases.push(weighted());
    cases.extend(cors());
    cases.extend(mirrors());
    cases
}

/// Returns the case for header mutations of one weighted cluster.
fn weighted() -> Case {
    Case::exchanges(
        GROUP,
        "weighted cluster",
        1,
        |scope| {
            let destination = |name: &str, weight: u32| {
                json!({ "name": scope.cluster("a"), "weight": weight,
                    "request_headers_to_add": [add("x-to", name, "OVERWRITE_IF_EXISTS_OR_ADD")],
                    "response_headers_to_add": [add("x-from", name, "OVERWRITE_IF_EXISTS_OR_ADD")] })
            };
            let routes = json!([{ "match": { "prefix": "/" }, "route": { "weighted_clusters": {
                "clusters": [destination("all", 100), destination("none", 0)] } } }]);
            Resources {
                listeners: vec![http(scope, any_host(routes), vec![], json!({}))],
                clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
                ..Resources::default()
            }
        },
        vec![Request::get("/"), Request::get("/b")],
    )
}

fn cors() -> Vec<Case> {
    let policy = |extra: Value| {
        merged(
            json!({
                "allow_origin_string_match": [{ "exact": "http://good.test" }, { "suffix": ".shop.test" }],
                "allow_methods": "GET, PUT", "allow_headers": "x-a, x-b", "expose_headers": "x-c", "max_age": "600",
            }),
            extra,
        )
    };
    let from = |origin: &str| Request::get("/").header("origin", origin);
    let preflight = |origin: &str| {
        from(origin)
            .method("OPTIONS")
            .header("access-control-request-method", "PUT")
    };
    let requests = || {
        vec![
            preflight("http://good.test"),
            preflight("https://a.shop.test"),
            preflight("http://bad.test"),
            from("http://good.test").method("OPTIONS"),
            from("http://good.test"),
            from("http://bad.test"),
            Request::get("/"),
        ]
    };
    [
        ("CORS", policy(json!({}))),
        ("CORS with credentials", policy(json!({ "allow_credentials": true }))),
        ("CORS, other origins not forwarded", policy(json!({ "forward_not_matching_preflights": false }))),
    ]
    .into_iter()
    .map(|(name, policy)| {
        Case::exchanges(
            GROUP,
            name,
            1,
            move |scope| {
                let per_route = crate::config::typed("envoy.extensions.filters.http.cors.v3.CorsPolicy", policy.clone());
                let routes = json!([{ "match": { "prefix": "/" }, "route": { "cluster": scope.cluster("a") },
                    "typed_per_filter_config": { "envoy.filters.http.cors": per_route } }]);
                let filters = vec![filter(
                    "envoy.filters.http.cors",
                    "envoy.extensions.filters.http.cors.v3.Cors",
                    json!({}),
                )];
                Resources {
                    listeners: vec![http(scope, any_host(routes), filters, json!({}))],
                    clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))], ..Resources::default() }
            },
            requests(),
        )
    })
    .collect()
}

/// Returns the test cases for request mirroring. The proxy sends the mirrored requests to the second upstream host. The
/// client's response must not wait for the response to the mirrored request.
fn mirrors() -> Vec<Case> {
    let mirrored = |percent: u32| {
        move |scope: &CaseScope| {
            let routes = json!([{ "match": { "prefix": "/" }, "route": {
                "cluster": scope.cluster("a"),
                "request_mirror_policies": [{ "cluster": scope.cluster("b"), "runtime_fraction": {
                    "default_value": { "numerator": percent, "denominator": "HUNDRED" } } }] } }]);
            Resources {
                listeners: vec![http(scope, any_host(routes), vec![], json!({}))],
                clusters: vec![
                    cluster(scope, "a", &scope.hosts[..1], json!({})),
                    cluster(scope, "b", &scope.hosts[1..], json!({})),
                ],
                ..Resources::default()
            }
        }
    };

    let all = Case::new(GROUP, "mirrored", 2, mirrored(100), |fixture| async move {
        let request = Request::get("/m?x=1")
            .method("POST")
            .body("copied")
            .plan("1=500+after:300");
        let response = fixture.send(0, &request).await?;
        let copies = wait_for(&fixture, 0, 2).await;
        Ok(Observation {
            exact: json!({ "response": response.json(), "attempts": copies,
                "waited": response.duration.as_millis() >= 300 }),
            ..Observation::default()
        })
    });

    let half = Case::new(
        GROUP,
        "mirrored by percentage",
        2,
        mirrored(30),
        |fixture| async move {
            const COUNT: usize = 400;
            fixture.sample(COUNT, &Request::get("/")).await?;
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            let copies = (0..COUNT)
                .flat_map(|number| fixture.attempts(number))
                .filter(|attempt| attempt.host == 1)
                .count();
            let sample = BTreeMap::from([
                ("copied".to_owned(), copies as u64),
                ("not".to_owned(), (COUNT - copies) as u64),
            ]);
            Ok(Observation {
                samples: BTreeMap::from([("copies".to_owned(), sample)]),
                ..Observation::default()
            })
        },
    )
    .expecting("copies", &[("copied", 0.3), ("not", 0.7)]);
    vec![all, half]
}

/// Waits until the client request with the given number has caused `count` upstream requests, including mirrored ones.
/// Returns them sorted by upstream host.
async fn wait_for(fixture: &Fixture, number: usize, count: usize) -> Value {
    for _ in 0..100 {
        if fixture.attempts(number).len() >= count {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let mut list: Vec<Value> = fixture
        .upstream_requests_with(number, false)
        .as_array()
        .cloned()
        .unwrap_or_default();
    list.sort_by_key(|one| one["host"].as_u64());
    list.into()
}
