//! Service account token manager: requests, caches and renews tokens for projected volumes.

use super::NodeContext;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, ServiceAccountTokenProjection};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use tokio::sync::watch;
use trireme_client::Client;
use trireme_model::kinds;
use trireme_sync::lock;

/// Token lifetime if `expirationSeconds` is not set.
const DEFAULT_TTL_SECONDS: i64 = 3600;
/// A token is renewed after this percentage of its lifetime, as in the kubelet.
const RENEW_PERCENT: i64 = 80;
/// The maximum age of a token before it is renewed, regardless of the token's lifetime.
const MAX_TOKEN_AGE_SECONDS: i64 = 24 * 3600;
/// How far a server's clock may be ahead of this node's. Servers accept tokens with the same skew.
const MAX_CLOCK_SKEW_SECONDS: i64 = 3600;

/// Identifies a cached token by pod UID, projected volume name and the token's file path in that volume.
type Key = (String, String, String);

/// A failed TokenRequest for a pod's ServiceAccount.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("failed to fetch token: {0}")]
    Request(trireme_client::Error),
    #[error("failed to fetch token: the response contains no token")]
    EmptyResponse,
}

struct Token {
    text: String,
    /// When to renew the token, on the monotonic clock of [`trireme_client::now`].
    renew_at: Timestamp,
    expires_at: Timestamp,
    /// The requested lifetime.
    ttl_seconds: i64,
    /// True once [`Tokens::expire_stale`] has reported the token.
    is_stale: bool,
}

impl Token {
    /// Returns true if the token is valid at a time of the system clock.
    fn is_valid_at(&self, time: Timestamp) -> bool {
        let remaining = self.expires_at.duration_since(time);
        remaining.is_positive() && remaining.as_secs() <= self.ttl_seconds + MAX_CLOCK_SKEW_SECONDS
    }
}

/// Cache of the service account tokens of this node's pods.
pub(crate) struct Tokens {
    client: Client,
    /// The ID of the key that signs tokens, or empty.
    key_id: watch::Receiver<String>,
    cache: Mutex<BTreeMap<Key, Token>>,
}

impl NodeContext {
    /// Creates an empty token cache.
    pub fn tokens(&self) -> Tokens {
        Tokens {
            client: self.client.clone(),
            key_id: self.config.token_key_id.subscribe(),
            cache: Mutex::default(),
        }
    }
}

/// Returns the `kid` in the header of a JWT.
fn key_id_of(token: &str) -> Option<String> {
    let header = URL_SAFE_NO_PAD.decode(token.split('.').next()?).ok()?;
    let header: serde_json::Value = serde_json::from_slice(&header).ok()?;
    header["kid"].as_str().map(str::to_owned)
}

impl Tokens {
    /// Returns true if a token is valid at `time`, and no rotation has replaced its key.
    fn is_current(&self, token: &Token, time: Timestamp) -> bool {
        let key_id = self.key_id.borrow();
        token.is_valid_at(time)
            && (key_id.is_empty() || key_id_of(&token.text).as_ref() == Some(&key_id))
    }

    /// Returns a token, renewing it first if renewal is due. If renewal fails, returns the cached token as long as that
    /// token has not expired.
    pub async fn get(
        &self,
        pod: &Pod,
        volume: &str,
        projection: &ServiceAccountTokenProjection,
    ) -> Result<String, TokenError> {
        let token = self.get_with_expiry(pod, volume, projection).await;
        token.map(|(text, _)| text)
    }

    /// Returns a service account token for a projected volume together with its expiry time. Renews the token first if
    /// renewal is due, like `get`.
    pub async fn get_with_expiry(
        &self,
        pod: &Pod,
        volume: &str,
        projection: &ServiceAccountTokenProjection,
    ) -> Result<(String, Timestamp), TokenError> {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let key = (
            text(&pod.metadata.uid),
            volume.to_owned(),
            projection.path.clone(),
        );
        let now = trireme_client::now();
        if let Some(token) = lock(&self.cache).get(&key)
            && token.renew_at > now
            && self.is_current(token, Timestamp::now())
        {
            return Ok((token.text.clone(), token.expires_at));
        }
        match self.request(pod, projection, now).await {
            Ok(token) => {
                let result = (token.text.clone(), token.expires_at);
                lock(&self.cache).insert(key, token);
                Ok(result)
            }
            Err(error) => match lock(&self.cache).get(&key) {
                Some(token) if token.expires_at > Timestamp::now() => {
                    Ok((token.text.clone(), token.expires_at))
                }
                _ => Err(error),
            },
        }
    }

    async fn request(
        &self,
        pod: &Pod,
        projection: &ServiceAccountTokenProjection,
        now: Timestamp,
    ) -> Result<Token, TokenError> {
        let account = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.service_account_name.clone())
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "default".to_owned());
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let ttl = projection.expiration_seconds.unwrap_or(DEFAULT_TTL_SECONDS);
        let audiences: Vec<&String> = projection
            .audience
            .iter()
            .filter(|audience| !audience.is_empty())
            .collect();
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "metadata": {"name": account, "namespace": namespace},
            "spec": {
                "audiences": audiences,
                "expirationSeconds": ttl,
                "boundObjectRef": {
                    "kind": "Pod", "apiVersion": "v1",
                    "name": pod.metadata.name, "uid": pod.metadata.uid,
                },
            },
        });

        let response = self
            .client
            .create_subresource(
                kinds::SERVICE_ACCOUNT,
                &namespace,
                &account,
                "token",
                &request,
            )
            .await
            .map_err(TokenError::Request)?;
        let text = response
            .pointer("/status/token")
            .and_then(|token| token.as_str())
            .filter(|token| !token.is_empty())
            .ok_or(TokenError::EmptyResponse)?
            .to_owned();

        let expires_at = response
            .pointer("/status/expirationTimestamp")
            .and_then(|at| at.as_str()?.parse().ok())
            .unwrap_or_else(|| later(Timestamp::now(), ttl));
        let remaining = expires_at.duration_since(Timestamp::now());
        // If the token appears to have expired already, a clock is wrong, and `expire_stale` paces the renewals.
        let lifetime = match remaining.is_positive() {
            true => remaining.as_secs(),
            false => ttl,
        };
        let renew = (lifetime * RENEW_PERCENT / 100).min(MAX_TOKEN_AGE_SECONDS);
        Ok(Token {
            text,
            renew_at: later(now, renew),
            expires_at,
            ttl_seconds: ttl,
            is_stale: false,
        })
    }

    /// Makes the tokens due for renewal that are not valid at `time` on the system clock, because they were issued while
    /// a clock was wrong, or whose key is being rotated. Returns the UIDs of their pods. Each token is reported once.
    pub fn expire_stale(&self, time: Timestamp) -> BTreeSet<String> {
        let mut pods = BTreeSet::new();
        for ((uid, _, _), token) in lock(&self.cache).iter_mut() {
            if !token.is_stale && !self.is_current(token, time) {
                token.is_stale = true;
                token.renew_at = trireme_client::now();
                pods.insert(uid.clone());
            }
        }
        pods
    }

    /// Returns the earliest renewal time among a pod's tokens.
    pub fn next_renewal(&self, uid: &str) -> Option<Timestamp> {
        lock(&self.cache)
            .iter()
            .filter(|((owner, _, _), _)| owner == uid)
            .map(|(_, token)| token.renew_at)
            .min()
    }

    /// Removes a pod's tokens from the cache.
    pub fn remove_pod(&self, uid: &str) {
        lock(&self.cache).retain(|(owner, _, _), _| owner != uid);
    }
}

fn later(at: Timestamp, seconds: i64) -> Timestamp {
    at.checked_add(SignedDuration::from_secs(seconds))
        .unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_from_a_wrong_clock_is_not_valid() {
        let now = Timestamp::now();
        let issued_with_error = |seconds| Token {
            text: String::new(),
            renew_at: now,
            expires_at: later(now, seconds + DEFAULT_TTL_SECONDS),
            ttl_seconds: DEFAULT_TTL_SECONDS,
            is_stale: false,
        };
        for seconds in [-600, 0, 600] {
            assert!(issued_with_error(seconds).is_valid_at(now));
        }
        for seconds in [-7200, 7200] {
            assert!(!issued_with_error(seconds).is_valid_at(now));
        }
    }
}
