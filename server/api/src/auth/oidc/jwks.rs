//! JWKS cache for one OIDC issuer. Refreshed periodically, and when a token has an unknown key ID.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use trireme_backoff::Backoff;
use trireme_jwt::{Dialect, Key, Token, parse_jwks};
use trireme_rules::authentication::Issuer;

use super::discovery;
use super::metrics::FetchHistory;

/// Interval between refreshes, which bounds how long a revoked key stays trusted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum interval between two fetches of the JWKS, even if tokens with unknown key IDs keep arriving.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum backoff after a failed fetch.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// How long a request with an unknown key ID waits for a refresh. Most issuers respond within a second.
const REFRESH_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of requests that may wait at once for an OIDC issuer's JWKS to be refreshed because their token has
/// an unknown key ID. Further such requests are rejected immediately. The limit is needed because any client can send
/// tokens with arbitrary key IDs.
const MAX_WAITERS: usize = 64;

/// Where an OIDC issuer's signing keys are fetched from: the issuer's discovery URL, and the CA that verifies the TLS
/// certificate at that URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JwksSource {
    pub issuer: String,
    pub discovery_url: String,
    pub certificate_authority: String,
}

impl JwksSource {
    pub fn of(issuer: &Issuer) -> JwksSource {
        JwksSource {
            issuer: issuer.url.clone(),
            discovery_url: issuer.discovery_url.clone(),
            certificate_authority: issuer.certificate_authority.clone(),
        }
    }
}

/// The cached keys, the number of successful fetches, and the results of the last fetches.
#[derive(Clone, Default)]
struct CachedKeys {
    keys: Arc<Vec<Key>>,
    fetches: u64,
    history: FetchHistory,
}

pub(super) struct JwksCache {
    pub source: JwksSource,
    cached: watch::Receiver<CachedKeys>,
    refresh: Arc<Notify>,
    waiting: Semaphore,
    _task: AbortOnDropHandle<()>,
}

impl JwksCache {
    /// Starts the task that fetches the keys.
    pub fn start(source: JwksSource) -> Arc<JwksCache> {
        let (sender, cached) = watch::channel(CachedKeys::default());
        let refresh = Arc::new(Notify::new());
        let task = tokio::spawn(refresh_loop(source.clone(), sender, refresh.clone()));
        Arc::new(JwksCache {
            source,
            cached,
            refresh,
            waiting: Semaphore::new(MAX_WAITERS),
            _task: AbortOnDropHandle::new(task),
        })
    }

    pub fn history(&self) -> FetchHistory {
        self.cached.borrow().history.clone()
    }

    /// Returns the issuer's keys. Refreshes them first if the token has an unknown key ID.
    pub async fn keys_for(&self, token: &Token) -> Arc<Vec<Key>> {
        let mut cached = self.cached.clone();
        let CachedKeys { keys, fetches, .. } = cached.borrow_and_update().clone();
        let has_key = |keys: &[Key]| match token.key_id() {
            None => !keys.is_empty(),
            key_id => keys.iter().any(|key| key.id() == key_id),
        };
        if has_key(&keys) {
            return keys;
        }
        let Ok(_permit) = self.waiting.try_acquire() else {
            return keys;
        };
        self.refresh.notify_one();
        let refreshed = cached.wait_for(|cached| cached.fetches > fetches);
        match tokio::time::timeout(REFRESH_WAIT_TIMEOUT, refreshed).await {
            Ok(Ok(cached)) => cached.keys.clone(),
            _ => keys,
        }
    }
}

async fn refresh_loop(source: JwksSource, sender: watch::Sender<CachedKeys>, refresh: Arc<Notify>) {
    let mut backoff = Backoff::new(2 * MIN_FETCH_INTERVAL, MAX_BACKOFF);
    loop {
        let delay = match discovery::fetch_jwks(&source).await {
            Ok(response) => {
                let keys = Arc::new(parse_jwks(&response.json, Dialect::Standard));
                tracing::debug!(
                    issuer = source.issuer,
                    keys = keys.len(),
                    "fetched the JWKS of an OIDC issuer"
                );
                sender.send_modify(|cached| {
                    cached.keys = keys;
                    cached.fetches += 1;
                    cached.history.record_success(&response.body);
                });
                backoff.reset();
                REFRESH_INTERVAL
            }
            Err(error) => {
                tracing::warn!(
                    issuer = source.issuer,
                    error = error.to_string(),
                    "failed to fetch the JWKS of an OIDC issuer; cached keys remain valid"
                );
                sender.send_modify(|cached| cached.history.record_failure());
                backoff.next_delay()
            }
        };
        tokio::time::sleep(MIN_FETCH_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(delay.saturating_sub(MIN_FETCH_INTERVAL)) => {}
            () = refresh.notified() => {}
        }
    }
}
