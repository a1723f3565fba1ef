//! Fetches the keys of those whose tokens the mesh believes, and keeps each set in a Secret (`trireme_mesh::keys`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_api::Api;
use trireme_client::Client;
use trireme_mesh::keys::{self, Fetched, SECRET_TYPE};
use trireme_model::istio::mesh_config::NAMESPACE;
use trireme_model::kinds::SECRET;
use trireme_xds_server::MeshSource;

/// Keys that an issuer takes back are believed for so long at most, or for as long as its answer may be cached.
const REFRESH: Duration = Duration::from_secs(300);
/// Between two questions at least; doubled after each that fails, up to a minute.
const PAUSE: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Between two looks at which keys are wanted.
const LOOK: Duration = Duration::from_secs(1);
/// For so long the keys of an issuer that is down stay good: Istio's week.
const OUTAGE_MAX: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Each has a task and a Secret; a company has a few.
const ISSUERS_MAX: usize = 1024;
/// A set goes into the listeners of every workload that it is for. The largest providers' have 20 KB.
const KEYS_MAX_BYTES: usize = 64 * 1024;

#[derive(Clone)]
struct Keeper {
    api: Arc<Api>,
    client: Client,
    source: MeshSource,
}

/// Runs until `ended`, while this server leads.
pub(crate) async fn run(
    api: Arc<Api>,
    client: Client,
    source: MeshSource,
    ended: CancellationToken,
) {
    let keeper = Keeper {
        api,
        client,
        source,
    };
    let mut followers: BTreeMap<(String, Duration), AbortOnDropHandle<()>> = BTreeMap::new();
    while ended
        .run_until_cancelled(tokio::time::sleep(LOOK))
        .await
        .is_some()
    {
        let seen = keeper.source.with(|mesh| {
            let wanted = keys::wanted(mesh.view());
            let kept = mesh.view().issuer_keys.iter();
            let unwanted: Vec<String> = kept
                .filter(|(_, it)| !wanted.contains_key(&it.url))
                .map(|(name, _)| name.clone())
                .collect();
            (wanted, unwanted)
        });
        let Some((wanted, unwanted)) = seen else {
            continue;
        };
        followers.retain(|(url, timeout), _| wanted.get(url) == Some(timeout));
        for (url, timeout) in wanted {
            let place = (url.clone(), timeout);
            if followers.len() < ISSUERS_MAX && !followers.contains_key(&place) {
                followers.insert(
                    place,
                    AbortOnDropHandle::new(tokio::spawn(keeper.clone().follow(url, timeout))),
                );
            }
        }
        for name in unwanted {
            let options = Default::default();
            let deleting = keeper.client.delete(SECRET, NAMESPACE, &name, &options);
            if let Some(Err(error)) = ended.run_until_cancelled(deleting).await {
                tracing::debug!(%error, "deleting keys that nobody needs");
            }
        }
    }
}

/// What is kept after a try.
fn after(url: &str, known: Fetched, outcome: Result<String, String>, now: Timestamp) -> Fetched {
    let url = url.to_owned();
    match outcome {
        Ok(keys) => Fetched {
            url,
            keys,
            ..Fetched::default()
        },
        Err(error) => {
            let since: Timestamp = known.failing_since.parse().unwrap_or(now);
            let keys = if now.duration_since(since) > OUTAGE_MAX {
                String::new()
            } else {
                known.keys
            };
            Fetched {
                url,
                keys,
                error,
                failing_since: since.to_string(),
            }
        }
    }
}

impl Keeper {
    async fn follow(self, url: String, timeout: Duration) {
        let digest = Sha256::digest(url.as_bytes());
        let digest = digest
            .iter()
            .take(16)
            .fold(0u128, |all, byte| (all << 8) | u128::from(*byte));
        let name = format!("issuer-keys-{digest:032x}");
        // `None` while the objects are read anew.
        let known = || {
            self.source
                .with(|mesh| mesh.view().issuer_keys.get(&name).cloned())
        };
        let mut pause = PAUSE;
        loop {
            let outcome = tokio::time::timeout(timeout, self.fetch(&url)).await;
            let outcome = outcome.unwrap_or_else(|_| Err(format!("no answer within {timeout:?}")));
            let mut rest = outcome.as_ref().map_or(pause, |(_, good_for)| *good_for);
            pause = if outcome.is_ok() {
                PAUSE
            } else {
                PAUSE_MAX.min(2 * pause)
            };
            if let Some(before) = known() {
                let outcome = outcome.map(|(keys, _)| keys);
                let kept = after(
                    &url,
                    before.clone().unwrap_or_default(),
                    outcome,
                    Timestamp::now(),
                );
                if before.as_ref() != Some(&kept)
                    && let Err(error) = self.write(&name, &kept, before.is_some()).await
                {
                    tracing::warn!(url, %error, "an issuer's keys cannot be kept");
                    rest = PAUSE;
                }
            }
            // Who deletes the Secret has them fetched at once.
            while !rest.is_zero() {
                tokio::time::sleep(PAUSE).await;
                rest = known()
                    .flatten()
                    .map_or(Duration::ZERO, |_| rest.saturating_sub(PAUSE));
            }
        }
    }

    /// The set, and when to ask again.
    async fn fetch(&self, url: &str) -> Result<(String, Duration), String> {
        let (mut found, mut good_for) = self.api.fetch_document(url).await?;
        if keys::is_discovery(url) {
            let there = found["jwks_uri"]
                .as_str()
                .ok_or("the answer has no jwks_uri")?
                .to_owned();
            if url.starts_with("https:") && !there.starts_with("https:") {
                return Err("its jwks_uri is not https".to_owned());
            }
            (found, good_for) = self
                .api
                .fetch_document(&there)
                .await
                .map_err(|error| format!("its jwks_uri: {error}"))?;
        }
        if !keys::is_usable(&found) {
            return Err("the answer is no JSON Web Key Set with a key".to_owned());
        }
        let mut all = found["keys"].as_array().cloned().unwrap_or_default();
        // Some shuffle them, which would make new listeners each time.
        all.sort_by_cached_key(Value::to_string);
        let set = json!({"keys": all}).to_string();
        if set.len() > KEYS_MAX_BYTES {
            return Err(format!("the keys have more than {KEYS_MAX_BYTES} bytes"));
        }
        Ok((set, good_for.unwrap_or(REFRESH).clamp(PAUSE, REFRESH)))
    }

    async fn write(
        &self,
        name: &str,
        kept: &Fetched,
        is_there: bool,
    ) -> Result<(), trireme_client::Error> {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
            "metadata": {"name": name, "namespace": NAMESPACE},
            "stringData": {"url": kept.url, "keys": kept.keys, "error": kept.error, "failingSince": kept.failing_since},
        });
        match is_there {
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
    fn keys_outlast_their_issuer_by_a_week() {
        let day = |number: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number);
        let down = |known, number| after("url", known, Err("down".to_owned()), day(number));
        let good = after("url", Fetched::default(), Ok("keys".to_owned()), day(0));
        let kept = down(down(good.clone(), 1), 8);
        assert_eq!((kept.keys.as_str(), kept.error.as_str()), ("keys", "down"));
        let lost = down(kept, 9);
        assert_eq!(lost.keys, "");
        assert_eq!(after("url", lost, Ok("keys".to_owned()), day(10)), good);
    }
}
