//! Authorizes requests to the kubelet API, through TokenReview and SubjectAccessReview. Subject to RBAC, a token can read
//! metrics, stats, pods and configuration, and a client certificate can use every path. The group `system:masters` needs no
//! review, so servers and administrators reach a node without a quorum.

use super::status_error;
use crate::context::NodeContext;
use crate::http_response::{Body, text};
use http::{HeaderMap, Method, Response, StatusCode, header};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use trireme_client::Error;
use trireme_identity::CertificateId;
use trireme_model::daemon::ORDER_PATH;
use trireme_model::kinds;
use trireme_sync::lock;

const MASTERS: &str = "system:masters";
/// How long an authorization decision is cached, and thus how long a revoked token keeps its access.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// Maximum number of cached decisions. While the cache is full, a token that is not in the cache is sent to the API
/// server for review on every request.
const MAX_CACHE_ENTRIES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Allowed,
    /// The token is not valid.
    Unauthenticated,
    Forbidden(String),
}

pub(crate) struct Request<'a> {
    pub certificate: Option<&'a CertificateId>,
    pub method: &'a Method,
    pub path: &'a str,
    pub headers: &'a HeaderMap,
}

enum Caller<'a> {
    Certificate(&'a CertificateId),
    Token(&'a str),
}

/// A verb on any one of the subresources of `nodes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Access {
    verb: &'static str,
    subresources: &'static [&'static str],
}

impl Access {
    /// Returns what a certificate needs. Running a command needs `create`, even if a WebSocket begins with `GET`.
    fn of(method: &Method, path: &str) -> Access {
        let (verb, subresources): (_, &[_]) =
            match (path.split('/').nth(1), read_subresources(path)) {
                _ if path.starts_with(ORDER_PATH) => ("create", &["maintenance"]),
                _ if method != Method::GET => ("create", &["proxy"]),
                (Some("logs"), _) => ("get", &["log"]),
                (Some("containerLogs"), _) => ("get", &["proxy"]),
                (_, []) => ("create", &["proxy"]),
                (_, subresources) => ("get", subresources),
            };
        Access { verb, subresources }
    }
}

/// Decisions by token or fingerprint.
type Cache = BTreeMap<(String, Access), (Instant, Decision)>;

#[derive(Default)]
pub(crate) struct Authorizer {
    cache: Mutex<Cache>,
}

/// Returns the subresources of `nodes` that grant access to a URL path. Permission for any one of these subresources is
/// sufficient. An empty list means that no token can access the path.
fn read_subresources(path: &str) -> &'static [&'static str] {
    match path.trim_start_matches('/').split('/').next() {
        Some("metrics") => &["metrics"],
        Some("stats") => &["stats"],
        Some("pods" | "runningpods") => &["pods", "proxy"],
        Some("configz") => &["configz", "proxy"],
        Some("healthz") => &["healthz", "proxy"],
        _ => &[],
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

impl Authorizer {
    /// Checks that the caller may make this request. On failure, returns the error response.
    pub async fn check(
        &self,
        context: &NodeContext,
        request: Request<'_>,
    ) -> Result<(), Response<Body>> {
        let forbidden = |reason| Err(text(StatusCode::FORBIDDEN, format!("Forbidden: {reason}")));
        let is_read = request.method == Method::GET && !read_subresources(request.path).is_empty();
        let (caller, cache_key) = match (request.certificate, bearer(request.headers)) {
            (Some(id), _) if id.groups.iter().any(|group| group == MASTERS) => return Ok(()),
            // The node's revocation list has no entries for nodes, and etcd clients are not Kubernetes users.
            (Some(id), _)
                if id.name.starts_with("system:node:") || id.name.starts_with("trireme:") =>
            {
                return forbidden("this client certificate is not authorized for the kubelet API");
            }
            (Some(id), _) => (
                Caller::Certificate(id),
                format!("certificate {}", id.fingerprint),
            ),
            (None, Some(token)) if is_read => (Caller::Token(token), format!("token {token}")),
            (None, Some(_)) => return forbidden("this endpoint requires a client certificate"),
            (None, None) => return Err(text(StatusCode::UNAUTHORIZED, "Unauthorized")),
        };

        let access = Access::of(request.method, request.path);
        let key = (cache_key, access);
        let cached = lock(&self.cache).get(&key).cloned();
        let decision = match cached.filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            Some((_, decision)) => decision,
            None => {
                let decision = decide(context, caller, access).await.map_err(|error| {
                    let message =
                        format!("failed to review the request with the API server: {error}");
                    status_error(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
                })?;
                let mut cache = lock(&self.cache);
                cache.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
                if cache.len() < MAX_CACHE_ENTRIES {
                    cache.insert(key, (Instant::now(), decision.clone()));
                }
                decision
            }
        };
        match decision {
            Decision::Allowed => Ok(()),
            Decision::Unauthenticated => Err(text(StatusCode::UNAUTHORIZED, "Unauthorized")),
            Decision::Forbidden(denial) => Err(text(StatusCode::FORBIDDEN, denial)),
        }
    }
}

/// Returns the caller as a `UserInfo`, or `None` if its token is not valid.
async fn authenticate(context: &NodeContext, caller: Caller<'_>) -> Result<Option<Value>, Error> {
    match caller {
        Caller::Certificate(id) => {
            let groups = id.groups.iter().map(String::as_str);
            let credential_id = format!("X509SHA256={}", id.fingerprint);
            Ok(Some(json!({
                "username": id.name,
                "groups": groups.chain(["system:authenticated"]).collect::<Vec<_>>(),
                "extra": {"authentication.kubernetes.io/credential-id": [credential_id]},
            })))
        }
        Caller::Token(token) => {
            let review = json!({
                "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token},
            });
            let mut review = context
                .client
                .create(kinds::TOKEN_REVIEW, "", &review)
                .await?;
            let is_authenticated = review["status"]["authenticated"] == true;
            Ok(is_authenticated.then(|| review["status"]["user"].take()))
        }
    }
}

/// Authenticates the caller, and authorizes its user with SubjectAccessReviews.
async fn decide(
    context: &NodeContext,
    caller: Caller<'_>,
    access: Access,
) -> Result<Decision, Error> {
    let Some(user) = authenticate(context, caller).await? else {
        return Ok(Decision::Unauthenticated);
    };
    let Access { verb, subresources } = access;
    for subresource in subresources {
        let review = access_review(&context.config.name, &user, verb, subresource);
        let kind = kinds::SUBJECT_ACCESS_REVIEW;
        let review = context.client.create(kind, "", &review).await?;
        if review["status"]["allowed"] == true {
            return Ok(Decision::Allowed);
        }
    }

    let name = user["username"].as_str().unwrap_or_default();
    Ok(Decision::Forbidden(format!(
        "Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{}])",
        subresources.join(" ")
    )))
}

fn access_review(node: &str, user: &Value, verb: &str, subresource: &str) -> Value {
    json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {
            "user": user["username"],
            "groups": user["groups"],
            "uid": user["uid"],
            "extra": user["extra"],
            "resourceAttributes": {
                "verb": verb, "version": "v1", "resource": "nodes", "subresource": subresource, "name": node,
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_only_read_only_paths_to_subresources() {
        assert_eq!(read_subresources("/metrics/cadvisor"), ["metrics"]);
        assert_eq!(read_subresources("/stats/summary"), ["stats"]);
        assert_eq!(read_subresources("/pods"), ["pods", "proxy"]);
        assert_eq!(read_subresources("/runningpods/"), ["pods", "proxy"]);
        assert_eq!(read_subresources("/configz"), ["configz", "proxy"]);
        assert_eq!(read_subresources("/healthz"), ["healthz", "proxy"]);
        for closed in ["/exec/default/web/main", "/", "/containerLogs/a/b/c"] {
            assert_eq!(read_subresources(closed), [""; 0], "{closed}");
        }
    }

    #[test]
    fn permission_to_read_runs_no_command() {
        for path in [
            "/exec/a/b/c",
            "//exec/a/b/c",
            "/attach/a/b/c",
            "/portForward/a/b",
            "/tunnel/a/b/80",
        ] {
            assert_eq!(Access::of(&Method::GET, path).verb, "create", "{path}");
        }
        assert_eq!(Access::of(&Method::GET, "/containerLogs/a/b/c").verb, "get");
    }

    #[test]
    fn access_review_has_the_whole_identity() {
        let user = json!({"username": "a", "uid": "1", "extra": {"scopes": ["read"]}});
        let review = access_review("n1", &user, "get", "metrics");
        assert_eq!(review["spec"]["uid"], "1");
        assert_eq!(review["spec"]["extra"], user["extra"]);
    }

    #[test]
    fn parses_bearer_token() {
        let parse = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            bearer(&headers).map(str::to_owned)
        };
        assert_eq!(parse("Bearer abc"), Some("abc".to_owned()));
        assert_eq!(parse("Basic abc"), None);
        assert_eq!(parse("Bearer "), None);
        assert_eq!(bearer(&HeaderMap::new()), None);
    }
}
