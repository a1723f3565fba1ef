//! The keys of one issuer, fetched again now and then, and when a token names one that is not known.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use trireme_jwt::{Dialect, Key, Token, parse_jwks};
use trireme_model::authentication::Issuer;

use super::discovery;

/// Keys that an issuer takes back are believed for so long at most.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Between two questions at least, whatever tokens name.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// Longest pause after one that was not answered.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// How long a request waits for a key that is not known: most issuers answer within a second.
const REFRESH_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests that wait so at once, for each issuer. Others are refused at once: anybody can make up names of keys.
const MAX_WAITERS: usize = 64;

/// Where an issuer describes himself, and how he is known there.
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

/// What was found, and how often it was looked for.
#[derive(Clone, Default)]
struct CachedKeys {
    keys: Arc<Vec<Key>>,
    fetches: u64,
}

pub(super) struct JwksCache {
    pub source: JwksSource,
    cached: watch::Receiver<CachedKeys>,
    refresh: Arc<Notify>,
    waiting: Semaphore,
    _task: AbortOnDropHandle<()>,
}

impl JwksCache {
    /// Begins to ask for them.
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

    /// All of them. Where a token names another, the issuer is asked first.
    pub async fn keys_for(&self, token: &Token) -> Arc<Vec<Key>> {
        let mut cached = self.cached.clone();
        let CachedKeys { keys, fetches } = cached.borrow_and_update().clone();
        let has = |keys: &[Key]| match token.key_id() {
            None => !keys.is_empty(),
            named => keys.iter().any(|key| key.id() == named),
        };
        if has(&keys) {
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
    let mut backoff = MIN_FETCH_INTERVAL;
    loop {
        let delay = match discovery::fetch_jwks(&source).await {
            Ok(set) => {
                let keys = Arc::new(parse_jwks(&set, Dialect::Standard));
                tracing::debug!(
                    issuer = source.issuer,
                    keys = keys.len(),
                    "fetched the JWKS of an OIDC issuer"
                );
                sender.send_modify(|cached| {
                    cached.keys = keys;
                    cached.fetches += 1;
                });
                backoff = MIN_FETCH_INTERVAL;
                REFRESH_INTERVAL
            }
            Err(error) => {
                tracing::warn!(
                    issuer = source.issuer,
                    error,
                    "failed to fetch the JWKS of an OIDC issuer; cached keys remain valid"
                );
                backoff = (2 * backoff).min(MAX_BACKOFF);
                backoff
            }
        };
        tokio::time::sleep(MIN_FETCH_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(delay.saturating_sub(MIN_FETCH_INTERVAL)) => {}
            () = refresh.notified() => {}
        }
    }
}
