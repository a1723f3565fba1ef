//! The keys of one issuer, fetched again now and then, and when a token names one that is not known.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use trireme_jwt::{Dialect, Key, Token, parse_jwks};
use trireme_model::authentication::Issuer;

use super::discovery;

/// Keys that an issuer takes back are believed for so long at most.
const REFRESH: Duration = Duration::from_secs(300);
/// Between two questions at least, whatever tokens name.
const PAUSE: Duration = Duration::from_secs(2);
/// Longest pause after one that was not answered.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a request waits for a key that is not known: most issuers answer within a second.
const PATIENCE: Duration = Duration::from_secs(5);
/// Requests that wait so at once, for each issuer. Others are refused at once: anybody can make up names of keys.
const WAITING_MAX: usize = 64;

/// Where an issuer describes himself, and how he is known there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub issuer: String,
    pub discovery_url: String,
    pub certificate_authority: String,
}

impl Place {
    pub fn of(issuer: &Issuer) -> Place {
        Place {
            issuer: issuer.url.clone(),
            discovery_url: issuer.discovery_url.clone(),
            certificate_authority: issuer.certificate_authority.clone(),
        }
    }
}

/// What was found, and how often it was looked for.
#[derive(Clone, Default)]
struct Known {
    keys: Arc<Vec<Key>>,
    looks: u64,
}

pub(super) struct Keys {
    pub place: Place,
    known: watch::Receiver<Known>,
    wanted: Arc<Notify>,
    waiting: Semaphore,
    _follower: AbortOnDropHandle<()>,
}

impl Keys {
    /// Begins to ask for them.
    pub fn follow(place: Place) -> Arc<Keys> {
        let (sender, known) = watch::channel(Known::default());
        let wanted = Arc::new(Notify::new());
        let follower = tokio::spawn(follow(place.clone(), sender, wanted.clone()));
        Arc::new(Keys {
            place,
            known,
            wanted,
            waiting: Semaphore::new(WAITING_MAX),
            _follower: AbortOnDropHandle::new(follower),
        })
    }

    /// All of them. Where a token names another, the issuer is asked first.
    pub async fn of(&self, token: &Token) -> Arc<Vec<Key>> {
        let mut known = self.known.clone();
        let Known { keys, looks } = known.borrow_and_update().clone();
        let has = |keys: &[Key]| match token.key_id() {
            None => !keys.is_empty(),
            named => keys.iter().any(|key| key.id() == named),
        };
        if has(&keys) {
            return keys;
        }
        let Ok(_place) = self.waiting.try_acquire() else {
            return keys;
        };
        self.wanted.notify_one();
        let looked = known.wait_for(|known| known.looks > looks);
        match tokio::time::timeout(PATIENCE, looked).await {
            Ok(Ok(known)) => known.keys.clone(),
            _ => keys,
        }
    }
}

async fn follow(place: Place, sender: watch::Sender<Known>, wanted: Arc<Notify>) {
    let mut pause = PAUSE;
    loop {
        let rest = match discovery::keys(&place).await {
            Ok(set) => {
                let keys = Arc::new(parse_jwks(&set, Dialect::Standard));
                tracing::debug!(issuer = place.issuer, keys = keys.len(), "keys are known");
                sender.send_modify(|known| {
                    known.keys = keys;
                    known.looks += 1;
                });
                pause = PAUSE;
                REFRESH
            }
            Err(error) => {
                tracing::warn!(
                    issuer = place.issuer,
                    error,
                    "an issuer's keys cannot be fetched; those that are known stay good"
                );
                pause = (2 * pause).min(PAUSE_MAX);
                pause
            }
        };
        tokio::time::sleep(PAUSE).await;
        tokio::select! {
            () = tokio::time::sleep(rest.saturating_sub(PAUSE)) => {}
            () = wanted.notified() => {}
        }
    }
}
