//! JWKS fetcher: fetches the keys of the JWT issuers that the mesh trusts, and stores each key set in a Secret
//! (`trireme_mesh::keys`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_api::Api;
use trireme_backoff::Backoff;
use trireme_client::Client;
use trireme_mesh::jwks::{self, CachedJwks, SECRET_TYPE};
use trireme_model::istio::mesh_config::NAMESPACE;
use trireme_model::kinds::SECRET;
use trireme_server_xds::MeshSource;

/// Maximum refresh interval, which bounds how long a revoked key is trusted. A shorter cache lifetime in the issuer's
/// response takes precedence.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum interval between two fetches of a JWT issuer's key set. After each failed fetch, the interval doubles, up to
/// a minute.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Interval at which the fetcher checks which JWT key sets (JWKS) the mesh configuration needs.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long the keys of an unreachable issuer stay valid: one week, as in Istio.
const MAX_OUTAGE: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Maximum number of issuers. Each issuer needs a task and a Secret. An organization typically has only a few issuers.
const MAX_ISSUERS: usize = 1024;
/// Maximum size of a JWT key set (JWKS). The key set is embedded in the proxy listener configuration of every workload
/// that uses it. The key sets of the largest identity providers are 20 KB.
const MAX_JWKS_BYTES: usize = 64 * 1024;

#[derive(Clone)]
struct JwksFetcher {
    api: Arc<Api>,
    client: Client,
    source: MeshSource,
}

/// Keeps the key sets (JWKS) of the mesh's JWT issuers up to date in Secrets. Runs while this server is the leader.
pub(crate) async fn run(
    api: Arc<Api>,
    client: Client,
    source: MeshSource,
    shutdown: CancellationToken,
) {
    let fetcher = JwksFetcher {
        api,
        client,
        source,
    };

    let mut tasks: BTreeMap<(String, Duration), AbortOnDropHandle<()>> = BTreeMap::new();
    while shutdown
        .run_until_cancelled(tokio::time::sleep(SYNC_INTERVAL))
        .await
        .is_some()
    {
        let snapshot = crate::mesh::read_off_runtime(&fetcher.source, |mesh| {
            let needed = jwks::urls_to_fetch(mesh.view());
            let cached = mesh.view().jwks.iter();
            let unused: Vec<String> = cached
                .filter(|(_, cached)| !needed.contains_key(&cached.url))
                .map(|(name, _)| name.clone())
                .collect();
            (needed, unused)
        });
        let Some((needed, unused)) = snapshot.await else {
            continue;
        };

        tasks.retain(|(url, timeout), _| needed.get(url) == Some(timeout));
        for (url, timeout) in needed {
            let task_key = (url.clone(), timeout);
            if tasks.len() < MAX_ISSUERS && !tasks.contains_key(&task_key) {
                tasks.insert(
                    task_key,
                    AbortOnDropHandle::new(tokio::spawn(
                        fetcher.clone().refresh_loop(url, timeout),
                    )),
                );
            }
        }

        for name in unused {
            let options = Default::default();
            let deleting = fetcher.client.delete(SECRET, NAMESPACE, &name, &options);
            if let Some(Err(error)) = shutdown.run_until_cancelled(deleting).await {
                tracing::debug!(%error, "failed to delete an unused JWKS Secret");
            }
        }
    }
}

/// The reason that an issuer's key set could not be fetched. The message is stored with the cached key set.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// The request for the configured URL failed.
    #[error("{0}")]
    Request(BoxError),
    #[error("the discovery document has no jwks_uri")]
    NoJwksUri,
    #[error("the discovery document's jwks_uri is not https")]
    InsecureJwksUri,
    /// The request for the `jwks_uri` of the discovery document failed.
    #[error("failed to fetch jwks_uri: {0}")]
    JwksUriRequest(BoxError),
    #[error("the response is not a JSON Web Key Set with a usable key")]
    NoUsableKey,
    #[error("the key set exceeds {MAX_JWKS_BYTES} bytes")]
    TooLarge,
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A key set that has been fetched.
struct FetchedJwks {
    /// The key set as JSON.
    keys: String,
    /// The delay until the next fetch.
    refresh_after: Duration,
}

/// Returns the cached key set (JWKS) to store after an attempt to fetch it. If the fetch failed, the previous keys are
/// kept until the issuer has been failing for longer than `MAX_OUTAGE`.
fn next_state(
    url: &str,
    current: CachedJwks,
    outcome: Result<String, FetchError>,
    now: Timestamp,
) -> CachedJwks {
    let url = url.to_owned();
    match outcome {
        Ok(keys) => CachedJwks {
            url,
            keys,
            ..CachedJwks::default()
        },
        Err(error) => {
            let since: Timestamp = current.failing_since.parse().unwrap_or(now);
            let keys = if now.duration_since(since) > MAX_OUTAGE {
                String::new()
            } else {
                current.keys
            };
            CachedJwks {
                url,
                keys,
                error: error.to_string(),
                failing_since: since.to_string(),
            }
        }
    }
}

/// Validates a key set, and returns it as JSON with its keys sorted. Some issuers return the keys in random order,
/// which would change the proxies' listener configuration on every fetch.
fn normalized_key_set(document: &Value) -> Result<String, FetchError> {
    if !jwks::is_usable(document) {
        return Err(FetchError::NoUsableKey);
    }

    let mut keys = document["keys"].as_array().cloned().unwrap_or_default();
    keys.sort_by_cached_key(Value::to_string);
    let key_set = json!({"keys": keys}).to_string();
    if key_set.len() > MAX_JWKS_BYTES {
        return Err(FetchError::TooLarge);
    }
    Ok(key_set)
}

impl JwksFetcher {
    async fn refresh_loop(self, url: String, timeout: Duration) {
        let digest = Sha256::digest(url.as_bytes());
        let digest = digest
            .iter()
            .take(16)
            .fold(0u128, |all, byte| (all << 8) | u128::from(*byte));
        let name = format!("issuer-keys-{digest:032x}");

        // Looks up the currently stored key set in the mesh's cache. The outer `Option` is `None` while the mesh is
        // relisting its objects.
        let current = || {
            self.source
                .with(|mesh| mesh.view().jwks.get(&name).cloned())
        };
        let mut backoff = Backoff::new(MIN_FETCH_INTERVAL, MAX_BACKOFF);
        loop {
            let outcome = tokio::time::timeout(timeout, self.fetch(&url)).await;
            let outcome = outcome.unwrap_or(Err(FetchError::TimedOut(timeout)));
            let mut remaining = match &outcome {
                Ok(fetched) => {
                    backoff.reset();
                    fetched.refresh_after
                }
                Err(_) => backoff.next_delay(),
            };
            if let Some(before) = current() {
                let outcome = outcome.map(|fetched| fetched.keys);
                let updated = next_state(
                    &url,
                    before.clone().unwrap_or_default(),
                    outcome,
                    Timestamp::now(),
                );
                if before.as_ref() != Some(&updated)
                    && let Err(error) = self.write(&name, &updated, before.is_some()).await
                {
                    tracing::warn!(url, %error, "failed to store an issuer's JWKS");
                    remaining = MIN_FETCH_INTERVAL;
                }
            }

            // While waiting for the next fetch, keep checking that the key set's Secret exists. If the Secret was
            // deleted, fetch the keys immediately.
            while !remaining.is_zero() {
                tokio::time::sleep(MIN_FETCH_INTERVAL).await;
                remaining = current().flatten().map_or(Duration::ZERO, |_| {
                    remaining.saturating_sub(MIN_FETCH_INTERVAL)
                });
            }
        }
    }

    /// Fetches the key set at `url`, which can also be that of an OIDC discovery document.
    async fn fetch(&self, url: &str) -> Result<FetchedJwks, FetchError> {
        let (mut document, mut max_age) = self
            .api
            .fetch_document(url)
            .await
            .map_err(|error| FetchError::Request(error.into()))?;

        if jwks::is_discovery(url) {
            let jwks_uri = document["jwks_uri"]
                .as_str()
                .ok_or(FetchError::NoJwksUri)?
                .to_owned();
            if url.starts_with("https:") && !jwks_uri.starts_with("https:") {
                return Err(FetchError::InsecureJwksUri);
            }
            (document, max_age) = self
                .api
                .fetch_document(&jwks_uri)
                .await
                .map_err(|error| FetchError::JwksUriRequest(error.into()))?;
        }

        Ok(FetchedJwks {
            keys: normalized_key_set(&document)?,
            refresh_after: max_age
                .unwrap_or(MAX_REFRESH_INTERVAL)
                .clamp(MIN_FETCH_INTERVAL, MAX_REFRESH_INTERVAL),
        })
    }

    async fn write(
        &self,
        name: &str,
        cached: &CachedJwks,
        exists: bool,
    ) -> Result<(), trireme_client::Error> {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
            "metadata": {"name": name, "namespace": NAMESPACE},
            "stringData": {"url": cached.url, "keys": cached.keys, "error": cached.error, "failingSince": cached.failing_since},
        });
        match exists {
            true => self.client.update(SECRET, &secret).await.map(drop),
            false => self
                .client
                .create(SECRET, NAMESPACE, &secret)
                .await
                .map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_valid_for_a_week_of_issuer_outage() {
        let day = |number: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number);
        let down = |current, number| {
            next_state(
                "url",
                current,
                Err(FetchError::Request("down".into())),
                day(number),
            )
        };
        let good = next_state("url", CachedJwks::default(), Ok("keys".to_owned()), day(0));
        let cached = down(down(good.clone(), 1), 8);
        assert_eq!(
            (cached.keys.as_str(), cached.error.as_str()),
            ("keys", "down")
        );
        let lost = down(cached, 9);
        assert_eq!(lost.keys, "");
        assert_eq!(
            next_state("url", lost, Ok("keys".to_owned()), day(10)),
            good
        );
    }
}
