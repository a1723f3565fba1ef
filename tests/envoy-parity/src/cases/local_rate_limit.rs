//! Local rate limiting with token buckets.

use std::time::Duration;

use serde_json::{Value, json};

use crate::case::{Case, Observation};
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, filter, http, merged, typed};
use crate::loopback::CaseScope;

const GROUP: &str = "limit";
const NAME: &str = "envoy.filters.http.local_ratelimit";
const TYPE: &str = "envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit";

fn limited(settings: Value) -> impl Fn(&CaseScope) -> Resources + Send + Sync + 'static {
    move |scope| {
        let all = json!({ "default_value": { "numerator": 100, "denominator": "HUNDRED" } });
        let base =
            json!({ "stat_prefix": "limited", "filter_enabled": all, "filter_enforced": all });
        let routes = json!([
            { "match": { "prefix": "/free" }, "route": { "cluster": scope.cluster("a") } },
            { "match": { "prefix": "/" }, "route": { "cluster": scope.cluster("a") },
              "typed_per_filter_config": { NAME: typed(TYPE, merged(base.clone(), settings.clone())) } }]);
        let filters = vec![filter(NAME, TYPE, json!({ "stat_prefix": "all" }))];
        Resources {
            listeners: vec![http(scope, any_host(routes), filters, json!({}))],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        }
    }
}

fn bucket(tokens: u32, fill: u32, interval: &str) -> Value {
    json!({ "token_bucket": { "max_tokens": tokens, "tokens_per_fill": fill, "fill_interval": interval } })
}

pub fn cases() -> Vec<Case> {
    let many = |target: &str, count: usize| vec![Request::get(target); count];
    let mut mixed = many("/", 4);
    mixed.extend(many("/free", 2));
    vec![
        Case::exchanges(GROUP, "three", 1, limited(bucket(3, 3, "60s")), mixed),
        Case::exchanges(
            GROUP,
            "three tokens, with response headers",
            1,
            limited(merged(
                bucket(3, 3, "60s"),
                json!({ "response_headers_to_add": [{ "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
                    "header": { "key": "x-limited", "value": "yes" } }] }),
            )),
            many("/", 5),
        ),
        Case::exchanges(
            GROUP,
            "custom status",
            1,
            limited(merged(
                bucket(1, 1, "60s"),
                json!({ "status": { "code": 503 } }),
            )),
            many("/", 2),
        ),
        Case::exchanges(
            GROUP,
            "gRPC",
            1,
            limited(bucket(1, 1, "60s")),
            vec![
                Request::get("/")
                    .method("POST")
                    .header("content-type", "application/grpc");
                2
            ],
        ),
        Case::exchanges(
            GROUP,
            "enabled but not enforced",
            1,
            limited(merged(
                bucket(1, 1, "60s"),
                json!({ "filter_enforced": { "default_value": { "numerator": 0, "denominator": "HUNDRED" } } }),
            )),
            many("/", 3),
        ),
        Case::new(
            GROUP,
            "refilled",
            1,
            limited(bucket(2, 1, "0.5s")),
            |fixture| async move {
                let mut passed = Vec::new();
                let mut number = 0;
                for _ in 0..4 {
                    let mut count = 0;
                    for _ in 0..4 {
                        let response = fixture.send(number, &Request::get("/")).await?;
                        count += usize::from(response.status == 200);
                        number += 1;
                    }
                    passed.push(count);
                    // Wait until the token bucket has been refilled with one token. The sleep is slightly longer than
                    // the refill time, as a safety margin.
                    tokio::time::sleep(Duration::from_millis(620)).await;
                }
                Ok(Observation {
                    exact: json!(passed),
                    ..Observation::default()
                })
            },
        ),
    ]
}
