//! Authenticates and authorizes bearer tokens on the kubelet API, through TokenReview and SubjectAccessReview. Subject
//! to RBAC, a token can read metrics, stats, pods and configuration. API servers and administrators use client
//! certificates instead, which give full access.

use super::status_error;
use crate::context::NodeContext;
use crate::http_response::{Body, text};
use http::{HeaderMap, Method, Response, StatusCode, header};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use trireme_client::Error;
use trireme_model::kinds;

/// How long an authorization decision is cached. The value matches the kubelet's TTL for denials. Caching prevents
/// frequent metrics scrapes from putting load on the API server.
const CACHE_TTL: Duration = Duration::from_secs(30);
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

/// Authorizes kubelet API requests that carry a bearer token. Caches each decision by token and `nodes` subresource.
#[derive(Default)]
pub(crate) struct TokenAuthorizer {
    cache: Mutex<BTreeMap<(String, &'static str), (Instant, Decision)>>,
}

/// Returns the subresources of `nodes` that grant access to a URL path. Permission for any one of these subresources is
/// sufficient. An empty list means that no token can access the path.
fn required_subresources(path: &str) -> &'static [&'static str] {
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

impl TokenAuthorizer {
    fn cache(&self) -> MutexGuard<'_, BTreeMap<(String, &'static str), (Instant, Decision)>> {
        // Ignore poisoning: a panic under the lock leaves the map consistent.
        self.cache
            .lock()
            .unwrap_or_else(|poison| poison.into_inner())
    }

    /// Checks that the caller's token authorizes this request. On failure, returns the error response.
    pub async fn check(
        &self,
        context: &NodeContext,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(), Response<Body>> {
        let Some(token) = bearer(headers) else {
            return Err(text(StatusCode::UNAUTHORIZED, "Unauthorized"));
        };
        let subresources = required_subresources(path);
        let Some(first) = subresources.first().filter(|_| method == Method::GET) else {
            let denial = "Forbidden: this endpoint requires an API server or administrator client certificate";
            return Err(text(StatusCode::FORBIDDEN, denial));
        };

        let key = (token.to_owned(), *first);
        let cached = self.cache().get(&key).cloned();
        let decision = match cached.filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            Some((_, decision)) => decision,
            None => {
                let decision = decide(context, token, subresources)
                    .await
                    .map_err(|error| {
                        let message =
                            format!("failed to review the token with the API server: {error}");
                        status_error(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
                    })?;
                let mut cache = self.cache();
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

/// Authenticates the token with a TokenReview and authorizes its user with SubjectAccessReviews.
async fn decide(
    context: &NodeContext,
    token: &str,
    subresources: &[&str],
) -> Result<Decision, Error> {
    if token.is_empty() {
        return Ok(Decision::Unauthenticated);
    }
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token},
    });
    let review = context
        .client
        .create(kinds::TOKEN_REVIEW, "", &review)
        .await?;
    if review["status"]["authenticated"] != true {
        return Ok(Decision::Unauthenticated);
    }

    let user = &review["status"]["user"];
    for subresource in subresources {
        let review = access_review(&context.config.name, user, subresource);
        let kind = kinds::SUBJECT_ACCESS_REVIEW;
        let review = context.client.create(kind, "", &review).await?;
        if review["status"]["allowed"] == true {
            return Ok(Decision::Allowed);
        }
    }

    let name = user["username"].as_str().unwrap_or_default();
    Ok(Decision::Forbidden(format!(
        "Forbidden (user={name}, verb=get, resource=nodes, subresource(s)=[{}])",
        subresources.join(" ")
    )))
}

fn access_review(node: &str, user: &Value, subresource: &str) -> Value {
    json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {
            "user": user["username"],
            "groups": user["groups"],
            "uid": user["uid"],
            "extra": user["extra"],
            "resourceAttributes": {
                "verb": "get", "version": "v1", "resource": "nodes", "subresource": subresource, "name": node,
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_only_read_only_paths_to_subresources() {
        assert_eq!(required_subresources("/metrics/cadvisor"), ["metrics"]);
        assert_eq!(required_subresources("/stats/summary"), ["stats"]);
        assert_eq!(required_subresources("/pods"), ["pods", "proxy"]);
        assert_eq!(required_subresources("/runningpods/"), ["pods", "proxy"]);
        assert_eq!(required_subresources("/configz"), ["configz", "proxy"]);
        assert_eq!(required_subresources("/healthz"), ["healthz", "proxy"]);
        for closed in ["/exec/default/web/main", "/", "/containerLogs/a/b/c"] {
            assert_eq!(required_subresources(closed), [""; 0], "{closed}");
        }
    }

    #[test]
    fn access_review_has_the_whole_identity() {
        let user = json!({"username": "a", "uid": "1", "extra": {"scopes": ["read"]}});
        let review = access_review("n1", &user, "metrics");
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
