//! OIDC authentication, configured by an AuthenticationConfiguration.
//!
//! A separate task fetches and caches each issuer's JWKS (`jwks`). An unreachable issuer therefore delays only the
//! requests whose token comes from that issuer and has a key ID that is not cached. `trireme_rules::authentication`
//! maps claims to users.

mod discovery;
mod jwks;
pub(crate) mod mesh_jwks;
mod metrics;
mod token;

use std::sync::{Arc, RwLock};

use trireme_jwt::Token;
use trireme_metrics::Encoder;
use trireme_rules::authentication::{Anonymous, Configuration, InvalidConfiguration, Issuer, User};

use crate::request::identity::Identity;
use jwks::{JwksCache, JwksSource};
use token::TokenError;

/// The API server's current AuthenticationConfiguration: the trusted OIDC issuers, and the paths for which anonymous
/// requests are allowed.
pub(crate) struct Issuers {
    /// The cluster's service account issuer, which no OIDC issuer may use.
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
    /// Creates a configuration with no OIDC issuers and anonymous requests allowed on all paths.
    pub fn new(cluster_issuer: &str) -> Issuers {
        let initial = ActiveConfig {
            anonymous: Anonymous::AllPaths,
            providers: Vec::new(),
        };
        Issuers {
            cluster_issuer: cluster_issuer.to_owned(),
            current: RwLock::new(Arc::new(initial)),
        }
    }

    fn current(&self) -> Arc<ActiveConfig> {
        trireme_sync::read(&self.current).clone()
    }

    /// Applies the content of an AuthenticationConfiguration file. An invalid file changes nothing. Requires a Tokio
    /// runtime.
    pub fn set_authentication_config(&self, file: &str) -> Result<(), InvalidConfiguration> {
        let Configuration { issuers, anonymous } =
            Configuration::parse(file, &self.cluster_issuer)?;
        let before = self.current();
        let providers = issuers.into_iter().map(|issuer| {
            let source = JwksSource::of(&issuer);
            let mut cached = before.providers.iter().map(|provider| &provider.keys);
            // Reuse the cached keys of an issuer whose discovery settings are unchanged.
            let cached = cached.find(|keys| keys.source == source);
            let keys = cached.cloned().unwrap_or_else(|| JwksCache::start(source));
            Provider { issuer, keys }
        });
        let next = ActiveConfig {
            anonymous,
            providers: providers.collect(),
        };
        *trireme_sync::write(&self.current) = Arc::new(next);
        Ok(())
    }

    /// Encodes the JWKS metrics of the configured issuers.
    pub fn encode_metrics(&self, encoder: &mut Encoder<'_>, server_id: &str) {
        let config = self.current();
        let issuers: Vec<_> = config
            .providers
            .iter()
            .map(|provider| (provider.issuer.url.as_str(), provider.keys.history()))
            .collect();
        metrics::encode(encoder, server_id, &issuers);
    }

    /// Returns true if anonymous requests are allowed for the path.
    pub fn allows_anonymous(&self, path: &str) -> bool {
        self.current().anonymous.allows(path)
    }

    /// Returns the token's user if a trusted issuer signed it for this cluster.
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
                error = error.to_string(),
                "rejected an OIDC token"
            );
        });
        user.ok().map(identity)
    }
}

impl Provider {
    async fn user(&self, token: &Token, now: jiff::Timestamp) -> Result<User, TokenError> {
        token::check(token, &self.issuer.audiences, now)?;
        let cached = self.keys.keys_for(token).await;
        if token.verify(&cached).is_err() {
            return Err(TokenError::Signature);
        }
        Ok(self.issuer.user(token.claims())?)
    }
}

fn identity(user: User) -> Identity {
    let mut identity = Identity::new(user.name, user.groups);
    identity.uid = user.uid;
    identity.extra = user.extra.into_iter().collect();
    identity
}
