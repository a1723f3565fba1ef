//! Non-resource endpoints: health, version, discovery, OpenAPI and metrics.

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use serde_json::{Value, json};
use trireme_metrics::{Encoder, Labels, MetricType};
use trireme_model::daemon::Maintenance;
use trireme_model::kinds::Kinds;
use trireme_model::status::Status;
use trireme_raft::{Check, Health, Severity};
use trireme_rules::aggregation::documents;
use trireme_rules::{discovery, openapi};

use super::Handler;
use crate::aggregation::discovery as others;
use crate::request::identity::Identity;
use crate::request::offload;
use crate::request::params::Params;
use crate::request::respond::{self, Body, Encoding, media_ranges};
use crate::request::route::{self, RequestInfo, Route};

/// The Kubernetes API version that this server implements.
const MAJOR: &str = "1";
const MINOR: &str = "36";
const GIT_VERSION: &str = concat!("v1.36.0+trireme-", env!("CARGO_PKG_VERSION"));

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// The media type that kubectl sends in `Accept` to request the OpenAPI document as protobuf. Go clients cannot parse a
/// `Content-Type` that contains `@`, so responses use the media type `OPENAPI_PROTOBUF` instead.
const OPENAPI_PROTOBUF_ACCEPT: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
const OPENAPI_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Discovery moves off the async runtime if CRDs add more than this many kinds, counting each version. Describing this
/// many kinds takes about a millisecond.
const MAX_INLINE_CUSTOM_KINDS: usize = 100;

/// Returns true if the cost of serving a route depends on the number or size of the CRDs, and may be high. OpenAPI
/// documents are rebuilt by the first request after each CRD change.
fn is_expensive(kinds: &Kinds, route: &Route) -> bool {
    match route {
        Route::OpenApiV2 | Route::OpenApiV3Index | Route::OpenApiV3(_) => true,
        Route::Index | Route::Groups | Route::Resources { .. } => {
            kinds.all().len() > Kinds::built_in().all().len() + MAX_INLINE_CUSTOM_KINDS
        }
        _ => false,
    }
}

/// Authorizes and serves a non-resource path.
pub(super) async fn authorize_and_serve(
    handler: &Handler,
    identity: &Identity,
    kinds: &Kinds,
    route: Route,
    request: &Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let is_public = matches!(route, Route::Health { .. } | Route::Version);
    if !is_public {
        let attributes = RequestInfo::non_resource(request).attributes();
        handler
            .registry
            .authorizer
            .check(identity, &attributes)
            .await?;
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD)
        && !matches!(route, Route::Maintenance)
    {
        return Err(Status::method_not_allowed_here());
    }
    Params::parse(request.uri().query()).check_timeout()?;
    serve(handler, kinds, route, request).await
}

async fn serve(
    handler: &Handler,
    kinds: &Kinds,
    route: Route,
    request: &Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let json = |value: Value| Ok(respond::value(Encoding::Json, StatusCode::OK, &value));
    let missing = || route::not_found(kinds, request.uri().path());
    if is_expensive(kinds, &route) {
        offload::leave_runtime().await;
    }

    match route {
        Route::Health { ready: true } => {
            let verdict = handler.registry.store.health().await;
            Ok(health(request, &Check::ALL, &verdict))
        }
        // Liveness ignores the health verdict, because restarting the server resolves none of its problems.
        Route::Health { ready: false } => Ok(health(request, &[Check::Store], &Health::default())),
        Route::Version => json(version()),
        Route::Maintenance => {
            let action = Maintenance::of(request.method().as_str(), request.uri().path());
            let (serve, action) = handler
                .maintenance
                .get()
                .copied()
                .zip(action)
                .ok_or_else(missing)?;
            let result = tokio::task::spawn_blocking(move || serve(action))
                .await
                .unwrap_or_else(|error| Err(error.into()));
            json(result.map_err(|error| Status::internal(error.to_string()))?)
        }
        Route::Metrics => {
            let mut text = handler.metrics.render(handler.registry.store.replica())
                + &handler.flow_control.render();
            let mut encoder = Encoder::new(&mut text);
            handler.registry.aggregation.encode_metrics(&mut encoder);
            handler.registry.authorizer.encode_metrics(&mut encoder);
            handler
                .authenticator
                .impersonation
                .encode_metrics(&mut encoder);
            let server_id = handler.registry.store.replica().status().id.to_string();
            let issuers = &handler.authenticator.issuers;
            issuers.encode_metrics(&mut encoder, &server_id);
            trireme_metrics::process::encode(&mut encoder, GIT_VERSION, |path| {
                std::fs::read_to_string(path).ok()
            });
            text.extend(handler.auditor.audit().map(|audit| audit.metrics()));
            Ok(respond::bytes(
                StatusCode::OK,
                "text/plain; version=0.0.4",
                text,
            ))
        }
        Route::HealthMetrics => {
            let mut text = String::new();
            let health = handler.registry.store.health().await;
            let mut encoder = Encoder::new(&mut text);
            let mut family = encoder.family(
                "kubernetes_healthcheck",
                MetricType::Gauge,
                "1 if the check passes.",
            );
            for check in Check::ALL {
                family.sample(
                    &Labels::of("name", check.as_str()).with("type", "readyz"),
                    u8::from(health.problem(check).is_none()),
                );
            }
            Ok(respond::bytes(
                StatusCode::OK,
                "text/plain; version=0.0.4",
                text,
            ))
        }
        Route::TokenDiscovery => json(handler.authenticator.token_key.discovery()),
        Route::TokenKeys => Ok(respond::bytes(
            StatusCode::OK,
            "application/jwk-set+json",
            handler.authenticator.token_key.key_set().to_string(),
        )),
        Route::Index => {
            json(json!({ "paths": paths(kinds, others::paths(&handler.registry.aggregation)) }))
        }
        Route::CoreVersions if prefers_aggregated(request) => {
            let core = discovery::aggregated_core(kinds).to_string();
            Ok(respond::bytes(StatusCode::OK, AGGREGATED, core))
        }
        Route::CoreVersions => {
            let address = handler.server_address.map(|address| address.to_string());
            json(discovery::api_versions(&address.unwrap_or_default()))
        }
        Route::Groups => {
            let others = others::parts(&handler.registry.aggregation).await;
            if !prefers_aggregated(request) {
                let mut groups = discovery::api_group_list(kinds);
                documents::add_groups(&mut groups, &others);
                return json(groups);
            }
            if others.is_empty() {
                let document = discovery::aggregated_document(kinds);
                let bytes = Bytes::from_owner(document.bytes);
                return Ok(cached(request, AGGREGATED, &document.hash, bytes));
            }
            let mut groups = discovery::aggregated_apis(kinds);
            documents::add_aggregated(&mut groups, &others);
            Ok(respond::bytes(
                StatusCode::OK,
                AGGREGATED,
                groups.to_string(),
            ))
        }
        Route::Group(group) => {
            let local = discovery::api_group(kinds, &group);
            let merged = documents::group(
                local,
                &group,
                &others::parts(&handler.registry.aggregation).await,
            );
            json(merged.ok_or_else(missing)?)
        }
        Route::Resources { group, version } => {
            json(discovery::resources(kinds, &group, &version).ok_or_else(missing)?)
        }
        Route::OpenApiV2 => Ok(openapi_v2(
            kinds,
            &others::openapi_v2_parts(&handler.registry.aggregation).await,
            request,
        )),
        Route::OpenApiV3Index => {
            let mut index = openapi::v3_index(kinds);
            others::add_v3(&handler.registry.aggregation, &mut index).await;
            json(index)
        }
        Route::OpenApiV3(path) => {
            let document = openapi::v3(kinds, &path).ok_or_else(Status::path_not_found)?;
            let mut response = cached(
                request,
                "application/json",
                &document.hash,
                Bytes::from_owner(document.bytes),
            );
            // The OpenAPI index links to each document with a `hash` query parameter. The URL changes when the document
            // does, so the response to such a URL can be cached indefinitely.
            if request
                .uri()
                .query()
                .is_some_and(|query| query.contains("hash="))
            {
                response.headers_mut().insert(
                    header::CACHE_CONTROL,
                    HeaderValue::from_static("public, immutable"),
                );
            }
            Ok(response)
        }
        Route::Resource { .. } | Route::Import(_) => Err(Status::internal(
            "a resource route reached the non-resource handler",
        )),
    }
}

/// Builds the response of a health endpoint such as `/healthz`. The body is normally `ok`. If the `verbose` parameter
/// is set or the server is not ready, the body lists `checks` in Kubernetes' format.
fn health(request: &Request<Bytes>, checks: &[Check], verdict: &Health) -> Response<Body> {
    let query = request.uri().query().unwrap_or("");
    let verbose = query.split('&').any(|part| part.starts_with("verbose"));
    let only = request
        .uri()
        .path()
        .split('/')
        .filter(|segment| !segment.is_empty())
        .nth(1);
    let excluded = query
        .split('&')
        .filter_map(|parameter| parameter.strip_prefix("exclude="));
    let is_selected = |check: &&Check| {
        // Every check concerns the store, for which kube-apiserver has these names.
        let names = [check.as_str(), "etcd", "etcd-readiness"];
        only.is_none_or(|selected| names.contains(&selected))
            && !excluded.clone().any(|excluded| names.contains(&excluded))
    };
    let checks = checks.iter().filter(is_selected);
    let is_ready = checks
        .clone()
        .filter_map(|check| verdict.problem(*check))
        .all(|problem| problem.severity == Severity::Degraded);
    if is_ready && !verbose {
        return respond::text(StatusCode::OK, "ok");
    }

    let mut body = String::from("[+]ping ok\n");
    for check in checks {
        let name = check.as_str();
        body += &match verdict
            .problem(*check)
            .map(|problem| (problem.severity, &problem.message))
        {
            None => format!("[+]{name} ok\n"),
            Some((Severity::Degraded, message)) => format!("[!]{name} degraded: {message}\n"),
            Some((Severity::Unready, message)) => format!("[-]{name} failed: {message}\n"),
        };
    }

    let mut segments = request.uri().path().split('/');
    let name = segments
        .find(|segment| !segment.is_empty())
        .unwrap_or("healthz");
    let (code, result) = match is_ready {
        true => (StatusCode::OK, "passed"),
        false => (StatusCode::INTERNAL_SERVER_ERROR, "failed"),
    };
    respond::text(code, format!("{body}{name} check {result}\n"))
}

fn version() -> Value {
    json!({
        "major": MAJOR,
        "minor": MINOR,
        "emulationMajor": MAJOR,
        "emulationMinor": MINOR,
        "gitVersion": GIT_VERSION,
        // Clients expect a valid commit hash, so use Git's null hash.
        "gitCommit": "0".repeat(40),
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" },
    })
}

fn paths(kinds: &Kinds, mut paths: Vec<String>) -> Vec<String> {
    paths.extend(["/api", "/api/v1", "/apis"].map(str::to_owned));
    for (group, version) in kinds.groups() {
        if !group.is_empty() {
            paths.push(format!("/apis/{group}"));
            paths.push(format!("/apis/{group}/{version}"));
        }
    }
    paths.extend(
        [
            "/.well-known/openid-configuration",
            "/healthz",
            "/livez",
            "/metrics",
            "/openid/v1/jwks",
            "/openapi/v2",
            "/openapi/v3",
            "/readyz",
            "/version",
        ]
        .map(str::to_owned),
    );
    // Remove duplicates, because the path of a group with several versions was added once per version.
    paths.sort();
    paths.dedup();
    paths
}

/// Returns true if the client prefers aggregated discovery in a version that this server supports.
fn prefers_aggregated(request: &Request<Bytes>) -> bool {
    let preference = media_ranges(request.headers())
        .into_iter()
        .find_map(|range| {
            let json = matches!(
                range.media_type,
                "application/json" | "application/*" | "*/*"
            );
            match range.parameter("as") {
                "" if json => Some(false),
                "APIGroupDiscoveryList"
                    if json && range.parameter("g") == "apidiscovery.k8s.io" =>
                {
                    (range.parameter("v") == "v2").then_some(true)
                }
                _ => None,
            }
        });
    preference == Some(true)
}

fn openapi_v2(kinds: &Kinds, others: &[Value], request: &Request<Bytes>) -> Response<Body> {
    let protobuf = media_ranges(request.headers())
        .into_iter()
        .find_map(|range| match range.media_type {
            OPENAPI_PROTOBUF_ACCEPT | OPENAPI_PROTOBUF => Some(true),
            "application/json" | "application/*" | "*/*" => Some(false),
            _ => None,
        });
    let document = openapi::v2_with(kinds, others);
    if protobuf == Some(true) {
        let bytes = Bytes::from_owner(openapi::v2_protobuf_with(kinds, others));
        return cached(request, OPENAPI_PROTOBUF, &document.hash, bytes);
    }
    let bytes = Bytes::from_owner(document.bytes);
    cached(request, "application/json", &document.hash, bytes)
}

/// Serves a document, such as an OpenAPI document, that changes only when the set of served kinds changes. `hash` is
/// sent as the ETag, so that clients can cache the document.
fn cached(
    request: &Request<Bytes>,
    content_type: &'static str,
    hash: &str,
    body: Bytes,
) -> Response<Body> {
    let tag = format!("{hash:?}");
    let same = request
        .headers()
        .get(header::IF_NONE_MATCH)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|tags| tags.split(',').any(|one| one.trim() == tag));
    let mut response = if same {
        let mut response = Response::new(respond::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        respond::bytes(StatusCode::OK, content_type, body)
    };
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
}
