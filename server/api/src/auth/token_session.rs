//! Ends the watches and streams of a bearer token that has expired, has lost its object, or has lost its key.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header};

use super::authenticate::{self, Authenticator};
use super::token::Claims;
use crate::request::clock;

/// Interval between the checks of a token. Every mesh proxy has a stream with one.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// The bearer token with which a request was authenticated.
#[derive(Clone)]
pub(crate) struct TokenSession {
    authenticator: Arc<Authenticator>,
    authorization: HeaderValue,
}

impl TokenSession {
    /// Returns `None` if the request has no token.
    pub fn of(authenticator: &Arc<Authenticator>, headers: &HeaderMap) -> Option<TokenSession> {
        Some(TokenSession {
            authorization: headers.get(header::AUTHORIZATION)?.clone(),
            authenticator: authenticator.clone(),
        })
    }

    /// Completes when the token would no longer authenticate a request.
    pub fn ended(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(token) = authenticate::parse_bearer(&self.authorization) else {
                return;
            };
            let authenticator = &self.authenticator;
            let audiences = authenticate::mesh_audiences(authenticator);
            let claims = authenticator
                .token_key
                .verify(token, &audiences, clock::now());
            match claims {
                Some(claims) => service_account_token_ended(authenticator, claims).await,
                None => Box::pin(other_token_ended(authenticator, token)).await,
            }
        })
    }
}

/// Parses the token's objects only when they have changed, and does not verify the signature again.
async fn service_account_token_ended(authenticator: &Authenticator, claims: Claims) {
    let store = &authenticator.store;
    let mut checked = None;
    while authenticator.token_key.still_accepts(&claims, clock::now()) {
        let revisions = claims.revisions(store);
        let is_unchanged = revisions.is_some() && revisions == checked;
        if !is_unchanged && claims.identity(store).is_none() {
            return;
        }
        checked = revisions;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn other_token_ended(authenticator: &Authenticator, token: &str) {
    while let Ok(Some(_)) = authenticate::authenticate_bootstrap_or_oidc(authenticator, token).await
    {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
