//! Routes HTTP requests to gRPC, the JSON gateway, `/version`, the health checks and `/metrics`.

use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::uri::PathAndQuery;
use http::{Method, StatusCode};
use serde_json::json;
use trireme_http_codec::{Body, Headers, Response};

use crate::body::json_response;
use crate::call::Identity;
use crate::maintenance::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::server::Server;
use crate::{call, gateway, grpc, grpc_health, health, metrics, probes};

/// Responds to a request of either HTTP version.
pub async fn respond(
    server: &Arc<Server>,
    identity: Option<&Identity>,
    method: Method,
    target: PathAndQuery,
    headers: Headers,
    body: Body,
) -> Response {
    let path = target.path();

    if is_grpc(&headers) {
        let requests = grpc::requests(server.clone(), body);
        if let Some(method) = grpc_health::Method::of(path) {
            return grpc::respond(Box::pin(grpc_health::handle(server, method, requests)).await);
        }
        let route = match grpc::route(path) {
            Ok(route) => route,
            Err(error) => return grpc::respond(Err(error)),
        };
        let result = call::run(server, route, identity, &headers, requests).await;
        return grpc::respond(result);
    }

    if let Some(route) = gateway::route(path) {
        if method != Method::POST {
            return status_response(StatusCode::METHOD_NOT_ALLOWED);
        }
        let requests = gateway::requests(server.clone(), route, body);
        let result = call::run(server, route, identity, &headers, requests).await;
        return gateway::respond(server.clone(), route, result).await;
    }

    let query = target.query().unwrap_or_default();
    if let Some(checks) = probes::checks(path) {
        if method != Method::GET {
            return status_response(StatusCode::METHOD_NOT_ALLOWED);
        }
        return probes::respond(server, checks, query).await;
    }

    match path {
        "/metrics" if identity.is_none() => status_response(StatusCode::FORBIDDEN),
        "/metrics" => Box::pin(metrics::respond(server)).await,
        "/version" => version_response(),
        "/health" => health_response(server, query).await,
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
