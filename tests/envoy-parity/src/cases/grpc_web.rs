//! The `grpc_web` filter.

use serde_json::json;

use crate::case::{Case, Observation};
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, filter, http, http2};
use crate::loopback::CaseScope;

const GROUP: &str = "grpc-web";
const BINARY: &str = "application/grpc-web+proto";
const TEXT: &str = "application/grpc-web-text";

fn configuration(scope: &CaseScope) -> Resources {
    let routes =
        json!([{ "match": { "prefix": "/" }, "route": { "cluster": scope.cluster("a") } }]);
    let grpc_web = filter(
        "envoy.filters.http.grpc_web",
        "envoy.extensions.filters.http.grpc_web.v3.GrpcWeb",
        json!({}),
    );
    Resources {
        listeners: vec![http(scope, any_host(routes), vec![grpc_web], json!({}))],
        clusters: vec![cluster(scope, "a", &scope.hosts, http2())],
        ..Resources::default()
    }
}

fn call(content_type: &str, body: &str) -> Request {
    Request::get("/a.B/C")
        .method("POST")
        .header("content-type", content_type)
        .header("accept", content_type)
        .body(body)
        .plan("*=grpc")
}

pub fn cases() -> Vec<Case> {
    let case = |name: &str, request| Case::exchanges(GROUP, name, 1, configuration, vec![request]);
    vec![
        case("binary", call(BINARY, "\0\0\0\0\0")),
        case("text", call(TEXT, "AAAAAAA=")),
        case(
            "other content type",
            call("text/plain", "AAAA").plan("*=200"),
        ),
        Case::new(GROUP, "errors", 1, configuration, |fixture| async move {
            let mut results = Vec::new();
            for (number, request) in [
                call(TEXT, "!!!!"),
                call(TEXT, "AAAAA"),
                call(TEXT, "AAAAAAA=").plan("*=reset"),
            ]
            .iter()
            .enumerate()
            {
                let response = fixture.send(number, request).await?;
                results.push(json!([
                    response.status,
                    response.get("grpc-status"),
                    response.get("content-type")
                ]));
            }
            Ok(Observation {
                exact: results.into(),
                ..Observation::default()
            })
        }),
    ]
}
