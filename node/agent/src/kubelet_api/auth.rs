//! Who may read what this node measures: whoever a role allows it. Servers and administrators, who may do everything, are
//! known by their certificates.

use super::refusal;
use crate::context::NodeContext;
use crate::http_response::{Body, text};
use http::{HeaderMap, Method, Response, StatusCode, header};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use trireme_client::Error;
use trireme_model::kinds;

/// A decision counts for so long, as the kubelet's refusals do: who asks every few seconds costs the API little.
const KEPT: Duration = Duration::from_secs(30);
/// Decisions kept: more callers than that ask the API each time.
const KEPT_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Allowed,
    /// The token is nobody's.
    Unknown,
    Forbidden(String),
}

/// Decisions by token and by what it was shown for.
#[derive(Default)]
pub(crate) struct Access {
    kept: Mutex<BTreeMap<(String, &'static str), (Instant, Decision)>>,
}

/// Parts of `nodes`, of which a role has to allow one. None: no role is enough.
fn parts(path: &str) -> &'static [&'static str] {
    match path.trim_start_matches('/').split('/').next() {
        Some("metrics") => &["metrics"],
        Some("stats") => &["stats"],
        Some("pods" | "runningpods") => &["pods", "proxy"],
        Some("configz") => &["configz", "proxy"],
        _ => &[],
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

impl Access {
    fn kept(&self) -> MutexGuard<'_, BTreeMap<(String, &'static str), (Instant, Decision)>> {
        // A panic while holding it leaves the map as it was.
        self.kept
            .lock()
            .unwrap_or_else(|poison| poison.into_inner())
    }

    /// The refusal to answer with, unless the caller's token opens this path.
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
        let parts = parts(path);
        let (Some(first), true) = (parts.first(), method == Method::GET) else {
            let why = "Forbidden: this is for the cluster's servers alone";
            return Err(text(StatusCode::FORBIDDEN, why));
        };
        let key = (token.to_owned(), *first);
        let known = self.kept().get(&key).cloned();
        let decision = match known.filter(|(at, _)| at.elapsed() < KEPT) {
            Some((_, decision)) => decision,
            None => {
                let decision = decide(context, token, parts).await.map_err(|error| {
                    let message = format!("asking the API who this is: {error}");
                    refusal(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
                })?;
                let mut kept = self.kept();
                kept.retain(|_, (at, _)| at.elapsed() < KEPT);
                if kept.len() < KEPT_MAX {
                    kept.insert(key, (Instant::now(), decision.clone()));
                }
                decision
            }
        };
        match decision {
            Decision::Allowed => Ok(()),
            Decision::Unknown => Err(text(StatusCode::UNAUTHORIZED, "Unauthorized")),
            Decision::Forbidden(why) => Err(text(StatusCode::FORBIDDEN, why)),
        }
    }
}

/// Asks the API whose token it is, and what he may do.
async fn decide(context: &NodeContext, token: &str, parts: &[&str]) -> Result<Decision, Error> {
    if token.is_empty() {
        return Ok(Decision::Unknown);
    }
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token},
    });
    let review = context
        .client
        .create(kinds::TOKEN_REVIEW, "", &review)
        .await?;
    if review["status"]["authenticated"] != true {
        return Ok(Decision::Unknown);
    }
    let user = &review["status"]["user"];
    for part in parts {
        let review = question(&context.config.name, user, part);
        let kind = kinds::SUBJECT_ACCESS_REVIEW;
        let review = context.client.create(kind, "", &review).await?;
        if review["status"]["allowed"] == true {
            return Ok(Decision::Allowed);
        }
    }
    let name = user["username"].as_str().unwrap_or_default();
    Ok(Decision::Forbidden(format!(
        "Forbidden (user={name}, verb=get, resource=nodes, subresource(s)=[{}])",
        parts.join(" ")
    )))
}

fn question(node: &str, user: &Value, part: &str) -> Value {
    json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {
            "user": user["username"],
            "groups": user["groups"],
            "resourceAttributes": {
                "verb": "get", "version": "v1", "resource": "nodes", "subresource": part, "name": node,
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_opens_measurements_and_nothing_else() {
        assert_eq!(parts("/metrics/cadvisor"), ["metrics"]);
        assert_eq!(parts("/stats/summary"), ["stats"]);
        assert_eq!(parts("/pods"), ["pods", "proxy"]);
        for closed in ["/exec/default/web/main", "/", "/containerLogs/a/b/c"] {
            assert_eq!(parts(closed), [""; 0], "{closed}");
        }
    }

    #[test]
    fn a_token_comes_as_a_bearers() {
        let of = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            bearer(&headers).map(str::to_owned)
        };
        assert_eq!(of("Bearer abc"), Some("abc".to_owned()));
        assert_eq!(of("Basic abc"), None);
        assert_eq!(of("Bearer "), None);
        assert_eq!(bearer(&HeaderMap::new()), None);
    }
}
