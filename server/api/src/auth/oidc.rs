//! Tokens that others have signed: OpenID Connect, as an AuthenticationConfiguration describes it.
//!
//! Each issuer's keys are fetched and kept by a task of its own (`keys`), so that one who is down keeps nobody waiting but
//! his own users, and those only for a key that he has not shown before. What a token says becomes a user in
//! `trireme_model::authentication`.

mod discovery;
mod jwks;
pub(crate) mod mesh_jwks;
mod token;

use std::sync::{Arc, PoisonError, RwLock};

use trireme_jwt::Token;
use trireme_model::authentication::{Anonymous, Configuration, InvalidConfiguration, Issuer, User};

use crate::request::identity::Identity;
use jwks::{JwksCache, JwksSource};

/// Whom this server believes besides the cluster itself.
pub(crate) struct Issuers {
    /// The cluster's own, whom nobody else can be.
    cluster_issuer: String,
    current: RwLock<Arc<ActiveConfig>>,
}

struct ActiveConfig {
    anonymous: Anonymous,
    providers: Vec<Provider>,
}

struct Provider {
    issuer: Issuer,
    keys: Arc<JwksCache>,
}

impl Issuers {
    /// Nobody, and everybody may ask without a name.
    pub fn new(cluster_issuer: &str) -> Issuers {
        let initial = ActiveConfig {
            anonymous: Anonymous::Everywhere,
            providers: Vec::new(),
        };
        Issuers {
            cluster_issuer: cluster_issuer.to_owned(),
            current: RwLock::new(Arc::new(initial)),
        }
    }

    fn current(&self) -> Arc<ActiveConfig> {
        let now = self.current.read();
        now.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Believes what a file says from now on; one with faults changes nothing. Needs a tokio runtime.
    pub fn set_authentication_config(&self, file: &str) -> Result<(), InvalidConfiguration> {
        let Configuration { issuers, anonymous } =
            Configuration::parse(file, &self.cluster_issuer)?;
        let before = self.current();
        let providers = issuers.into_iter().map(|issuer| {
            let source = JwksSource::of(&issuer);
            let mut cached = before.providers.iter().map(|provider| &provider.keys);
            // Who is where he was is not asked again.
            let cached = cached.find(|keys| keys.source == source);
            let keys = cached.cloned().unwrap_or_else(|| JwksCache::start(source));
            Provider { issuer, keys }
        });
        let next = ActiveConfig {
            anonymous,
            providers: providers.collect(),
        };
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(next);
        Ok(())
    }

    /// Whether somebody without a name may ask at a path.
    pub fn allows_anonymous(&self, path: &str) -> bool {
        self.current().anonymous.allows(path)
    }

    /// Whose token it is, if one of the issuers has signed it for this cluster.
    pub async fn authenticate(&self, text: &str, now: jiff::Timestamp) -> Option<Identity> {
        let config = self.current();
        if config.providers.is_empty() {
            return None;
        }
        let token = token::read(text)?;
        let issuer = token.issuer()?;
        let mut providers = config.providers.iter();
        let provider = providers.find(|provider| provider.issuer.url == issuer)?;
        let user = provider.user(&token, now).await;
        let user = user.inspect_err(|error| {
            tracing::debug!(
                issuer = provider.issuer.url,
                error,
                "rejected an OIDC token"
            );
        });
        user.ok().map(identity)
    }
}

impl Provider {
    async fn user(&self, token: &Token, now: jiff::Timestamp) -> Result<User, String> {
        token::check(token, &self.issuer.audiences, now)?;
        let cached = self.keys.keys_for(token).await;
        if token.verify(&cached).is_err() {
            return Err("the signature matches none of the issuer's keys".to_owned());
        }
        self.issuer
            .user(token.claims())
            .map_err(|error| error.to_string())
    }
}

fn identity(user: User) -> Identity {
    let mut identity = Identity::new(user.name, user.groups);
    identity.uid = user.uid;
    identity.extra = user.extra.into_iter().collect();
    identity
}
