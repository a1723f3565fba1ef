//! From a connection and a request to an identity: client certificates, tokens of service accounts, bootstrap tokens, and
//! tokens that others sign.

use std::sync::Arc;

use http::{HeaderMap, header};
use trireme_model::bootstrap;
use trireme_model::kinds::SECRET;
use trireme_model::status::Status;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::authorize::Authorizer;
use super::oidc::Issuers;
use super::token::TokenKey;
use crate::auth::impersonate::{self, impersonate};
use crate::request::clock;
use crate::request::identity::Identity;
use crate::storage::store::{Freshness, Store};

/// The audience of the service account tokens that mesh proxies present.
pub(crate) const TOKEN_AUDIENCE: &str = "istio-ca";

/// The keys and state needed to authenticate a request.
pub(crate) struct Authenticator {
    /// Holds the service accounts, bound objects and bootstrap tokens that tokens refer to.
    store: Store,
    /// Authorizes impersonation.
    authorizer: Arc<Authorizer>,
    /// Signs and verifies service account tokens.
    pub token_key: TokenKey,
    /// The trusted OIDC issuers.
    pub issuers: Issuers,
}

impl Authenticator {
    pub fn new(store: Store, authorizer: Arc<Authorizer>, token_key: TokenKey) -> Authenticator {
        Authenticator {
            store,
            authorizer,
            issuers: Issuers::new(token_key.issuer()),
            token_key,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("the client certificate cannot be parsed: {0}")]
    Parse(String),
    #[error("the client certificate's subject has no common name")]
    NoCommonName,
}

/// User and groups in a certificate that TLS has verified: common name and organizations.
pub(crate) fn from_certificate(der: &[u8]) -> Result<Identity, CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der)
        .map_err(|error| CertificateError::Parse(error.to_string()))?;
    let subject = certificate.subject();
    let user = subject
        .iter_common_name()
        .find_map(|attribute| attribute.as_str().ok())
        .filter(|name| !name.is_empty())
        .ok_or(CertificateError::NoCommonName)?;
    let groups = subject
        .iter_organization()
        .filter_map(|attribute| attribute.as_str().ok());
    Ok(Identity::new(user, groups))
}

/// Services of Envoy's that proxies call with tokens made for the mesh, which are good for nothing else.
const MESH_SERVICES: &str = "/envoy.service.";

fn mesh_audiences(authenticator: &Authenticator) -> [&str; 2] {
    [authenticator.token_key.issuer(), TOKEN_AUDIENCE]
}

/// Who asks for `path`: the certificate's identity, else the bearer token's, else anonymous; then whom he
/// impersonates.
pub(crate) async fn authenticate_request(
    authenticator: &Authenticator,
    certificate: Option<Identity>,
    path: &str,
    headers: &HeaderMap,
) -> Result<Identity, Status> {
    let identity = match certificate {
        Some(identity) => identity,
        None => match bearer_token(headers)? {
            Some(token) => {
                let audiences = match path.starts_with(MESH_SERVICES) {
                    true => &mesh_audiences(authenticator)[..],
                    false => &[authenticator.token_key.issuer()],
                };
                let user = authenticate_token(authenticator, token, audiences).await?;
                user.ok_or_else(Status::unauthorized)?
            }
            None => Identity::anonymous(),
        },
    };
    impersonate(&authenticator.authorizer, identity, headers)
}

/// None where a request has no `Authorization`.
fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, Status> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(None);
    };
    let parts = value.to_str().ok().and_then(|text| text.split_once(' '));
    let parts = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let (_, token) = parts.ok_or_else(Status::unauthorized)?;
    Ok(Some(token.trim()))
}

/// The token of a service account by which a proxy has opened a stream; in the extensions of its call.
#[derive(Clone)]
pub struct MeshToken {
    authenticator: Arc<Authenticator>,
    token: String,
}

impl MeshToken {
    /// Of a request without a certificate that was found to be `identity`'s.
    pub(crate) fn of<B>(
        authenticator: &Arc<Authenticator>,
        identity: &Identity,
        request: &http::Request<B>,
    ) -> Option<Self> {
        let is_proxy = request.uri().path().starts_with(MESH_SERVICES)
            && identity.service_account().is_some()
            && !request.headers().contains_key(impersonate::USER);
        let token = bearer_token(request.headers()).ok()?.filter(|_| is_proxy)?;
        Some(Self {
            authenticator: authenticator.clone(),
            token: token.to_owned(),
        })
    }

    /// Whether it has not ended, and its account and its pod are still there.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let Self {
            authenticator,
            token,
        } = self;
        let claims =
            authenticator
                .token_key
                .verify(token, &mesh_audiences(authenticator), clock::now());
        claims.is_some_and(|claims| claims.identity(&authenticator.store).is_some())
    }
}

/// Whose bearer token it is, if it is good for one of these audiences.
async fn authenticate_token(
    authenticator: &Authenticator,
    token: &str,
    audiences: &[&str],
) -> Result<Option<Identity>, Status> {
    let Some(claims) = authenticator
        .token_key
        .verify(token, audiences, clock::now())
    else {
        return authenticate_bootstrap_or_oidc(authenticator, token).await;
    };
    if let Some(identity) = claims.identity(&authenticator.store) {
        return Ok(Some(identity));
    }
    // This server may be behind the one where the account or pod was made.
    authenticator
        .store
        .ensure_fresh(Freshness::Linearizable)
        .await?;
    Ok(claims.identity(&authenticator.store))
}

/// Whose token it is, if no service account's: a bootstrap token, or one that an issuer elsewhere has signed.
pub(crate) async fn authenticate_bootstrap_or_oidc(
    authenticator: &Authenticator,
    token: &str,
) -> Result<Option<Identity>, Status> {
    let Some((id, secret)) = bootstrap::parse(token) else {
        return Ok(authenticator
            .issuers
            .authenticate(token, clock::now())
            .await);
    };
    if let Some(identity) = bootstrap_identity(authenticator, id, secret)? {
        return Ok(Some(identity));
    }
    // It may have been made on another server a moment ago.
    authenticator
        .store
        .ensure_fresh(Freshness::Linearizable)
        .await?;
    bootstrap_identity(authenticator, id, secret)
}

fn bootstrap_identity(
    authenticator: &Authenticator,
    id: &str,
    secret: &str,
) -> Result<Option<Identity>, Status> {
    let key = SECRET.key(bootstrap::NAMESPACE, &bootstrap::secret_name(id));
    let stored = authenticator.store.read_value(&key)?;
    let groups = stored.and_then(|stored| bootstrap::groups(&stored, id, secret, clock::now()));
    Ok(groups.map(|groups| Identity::new(format!("system:bootstrap:{id}"), groups)))
}
