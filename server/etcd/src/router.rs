//! Routes HTTP requests to gRPC, the JSON gateway, `/version` and `/health`.

use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::uri::PathAndQuery;
use http::{Method, StatusCode};
use serde_json::json;
use trireme_http_codec::{Body, Headers, Response};

use crate::body::json_response;
use crate::maintenance::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::server::Server;
use crate::{call, gateway, grpc, health};

/// Responds to a request of either HTTP version. `user` is the user that the client's certificate names.
pub async fn respond(
    server: &Arc<Server>,
    user: Option<&str>,
    method: Method,
    target: PathAndQuery,
    headers: Headers,
    body: Body,
) -> Response {
    let path = target.path();

    if is_grpc(&headers) {
        let route = match grpc::route(path) {
            Ok(route) => route,
            Err(error) => return grpc::respond(Err(error)),
        };
        let requests = grpc::requests(server.clone(), body);
        let result = call::run(server, route, user, &headers, requests).await;
        return grpc::respond(result);
    }

    if let Some(route) = gateway::route(path) {
        if method != Method::POST {
            return status_response(StatusCode::METHOD_NOT_ALLOWED);
        }
        let requests = gateway::requests(server.clone(), route, body);
        let result = call::run(server, route, user, &headers, requests).await;
        return gateway::respond(server.clone(), route, result).await;
    }

    match path {
        "/version" => version_response(),
        "/health" => health_response(server, target.query().unwrap_or_default()).await,
        _ => status_response(StatusCode::NOT_FOUND),
    }
}

fn is_grpc(headers: &Headers) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|content_type| {
        content_type
            .as_bytes()
            .starts_with(grpc::CONTENT_TYPE.as_bytes())
    })
}

fn version_response() -> Response {
    let versions = json!({"etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION});
    json_response(StatusCode::OK, &versions)
}

async fn health_response(server: &Server, query: &str) -> Response {
    match health::check(server, query).await {
        Ok(()) => json_response(StatusCode::OK, &json!({"health": "true", "reason": ""})),
        Err(reason) => json_response(
            StatusCode::SERVICE_UNAVAILABLE,
            &json!({"health": "false", "reason": reason.to_string()}),
        ),
    }
}

/// Returns a response whose message is the reason phrase of its status, such as "Not Found".
fn status_response(status: StatusCode) -> Response {
    json_response(status, &json!({"message": status.canonical_reason()}))
}
