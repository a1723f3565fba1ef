//! Request authentication: client certificates, service account tokens, bootstrap tokens and OIDC tokens.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, header};
use trireme_model::bootstrap;
use trireme_model::kinds::SECRET;
use trireme_model::status::Status;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

use super::authorize::Authorizer;
use super::oidc::Issuers;
use super::token::TokenKey;
use crate::auth::impersonate::{EffectiveUser, Impersonation, ImpersonationAuthorizer};
use crate::request::attributes::Attributes;
use crate::request::clock;
use crate::request::identity::Identity;
use crate::request::route::{self, RequestInfo};
use crate::storage::store::{Freshness, Store};

/// The audience of the service account tokens that mesh proxies present.
pub(crate) const TOKEN_AUDIENCE: &str = "istio-ca";
/// The key in a user's `extra` that identifies the credential.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// The OID that Kubernetes assigns to a user's UID in the subject of a client certificate.
const UID_OID: &str = "1.3.6.1.4.1.57683.2";

/// The keys and state needed to authenticate a request.
pub(crate) struct Authenticator {
    /// The cluster's object store. The authenticator reads three things from it: ServiceAccounts, the objects to which
    /// tokens are bound, and bootstrap token Secrets.
    pub store: Store,
    pub impersonation: ImpersonationAuthorizer,
    /// Signs and verifies service account tokens.
    pub token_key: TokenKey,
    /// The trusted OIDC issuers.
    pub issuers: Issuers,
}

impl Authenticator {
    pub fn new(store: Store, authorizer: Arc<Authorizer>, token_key: TokenKey) -> Authenticator {
        Authenticator {
            store,
            impersonation: ImpersonationAuthorizer::new(authorizer),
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
    #[error("the client certificate is only for the etcd API")]
    EtcdClient,
    #[error("the UID in the client certificate's subject must be a single non-empty string")]
    InvalidUid,
}

/// Returns the identity in a verified client certificate: the common name is the user and the organizations are the
/// groups.
pub(crate) fn from_certificate(der: &[u8]) -> Result<Identity, CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der)
        .map_err(|error| CertificateError::Parse(error.to_string()))?;
    let subject = certificate.subject();
    let user = subject
        .iter_common_name()
        .find_map(|attribute| attribute.as_str().ok())
        .filter(|name| !name.is_empty())
        .ok_or(CertificateError::NoCommonName)?;
    if user.starts_with(crate::request::identity::ETCD_USER_PREFIX) {
        return Err(CertificateError::EtcdClient);
    }
    let groups = subject
        .iter_organization()
        .filter_map(|attribute| attribute.as_str().ok());
    let mut identity = Identity::new(user, groups);
    identity.uid = subject_uid(subject)?;
    let id = format!("X509SHA256={}", trireme_identity::fingerprint(der));
    identity.extra.insert(CREDENTIAL_ID.to_owned(), vec![id]);
    Ok(identity)
}

/// Returns the UID in a certificate's subject, or an empty string if it has none.
fn subject_uid(subject: &X509Name<'_>) -> Result<String, CertificateError> {
    let mut attributes = subject
        .iter_attributes()
        .filter(|attribute| attribute.attr_type().to_id_string() == UID_OID);
    let Some(first) = attributes.next() else {
        return Ok(String::new());
    };
    let is_repeated = attributes.next().is_some();
    match first.as_str() {
        Ok(uid) if !uid.is_empty() && !is_repeated => Ok(uid.to_owned()),
        _ => Err(CertificateError::InvalidUid),
    }
}

/// The path prefix of the gRPC services that mesh proxies call, such as xDS. A proxy's service account token, which has
/// the audience `istio-ca`, is accepted only for these paths.
const MESH_SERVICES: &str = "/envoy.service.";

pub(super) fn mesh_audiences(authenticator: &Authenticator) -> [&str; 2] {
    [authenticator.token_key.issuer(), TOKEN_AUDIENCE]
}

/// Authenticates a REST request, and applies its impersonation headers.
pub(crate) async fn authenticate_rest_request(
    authenticator: &Authenticator,
    certificate: Option<Identity>,
    request: &http::Request<bytes::Bytes>,
) -> Result<EffectiveUser, Status> {
    let path = request.uri().path();
    let caller = authenticate_caller(authenticator, certificate, path, request.headers()).await?;
    let Some(wanted) = Impersonation::read(request.headers())? else {
        return Ok(EffectiveUser {
            identity: caller,
            constraint: None,
        });
    };
    Box::pin(impersonate_for_rest(authenticator, caller, wanted, request)).await
}

async fn impersonate_for_rest(
    authenticator: &Authenticator,
    caller: Identity,
    wanted: Impersonation,
    request: &http::Request<bytes::Bytes>,
) -> Result<EffectiveUser, Status> {
    let segments = route::segments(request.uri().path())?;
    let info = RequestInfo::parse(request, &segments);
    let selectors = info.selectors(request.uri().query());
    let selected_name = selectors.name().filter(|_| info.verb != "deletecollection");
    let attributes = Attributes {
        name: selected_name.unwrap_or(info.name),
        untyped_selectors: Some(&selectors),
        ..info.attributes()
    };
    let impersonation = &authenticator.impersonation;
    impersonation
        .impersonate(&caller, wanted, Some(&attributes))
        .await
}

/// Authenticates a gRPC call or a dashboard query, and applies its impersonation headers. The path of such a request
/// does not identify its verb and resource, so constrained impersonation does not apply.
pub(crate) async fn authenticate_request(
    authenticator: &Authenticator,
    certificate: Option<Identity>,
    path: &str,
    headers: &HeaderMap,
) -> Result<Identity, Status> {
    let caller = authenticate_caller(authenticator, certificate, path, headers).await?;
    let Some(wanted) = Impersonation::read(headers)? else {
        return Ok(caller);
    };
    let user = Box::pin(
        authenticator
            .impersonation
            .impersonate(&caller, wanted, None),
    )
    .await?;
    Ok(user.identity)
}

/// Authenticates a request by client certificate, then by bearer token, and otherwise as anonymous.
async fn authenticate_caller(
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
    Ok(identity)
}

/// Returns the bearer token, or `None` if the request has no `Authorization` header.
fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, Status> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(None);
    };
    parse_bearer(value)
        .map(Some)
        .ok_or_else(Status::unauthorized)
}

/// Returns the token in the value of an `Authorization` header.
pub(super) fn parse_bearer(value: &HeaderValue) -> Option<&str> {
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Authenticates a bearer token. A service account token must be valid for one of `audiences`.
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
    // The service account or pod may have been created through another server, and this server's replica may not
    // contain it yet. Catch up with the cluster and check again.
    authenticator
        .store
        .ensure_fresh(Freshness::Linearizable)
        .await?;
    Ok(claims.identity(&authenticator.store))
}

/// Authenticates a bootstrap token or an OIDC token.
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
    // This server's replica has no valid Secret for the bootstrap token. The Secret may just have been created through
    // another server, so catch up with the cluster and check again.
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

pub(crate) fn seconds_until_expiry(certificate: &[u8]) -> Option<i64> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp() - crate::request::clock::now().as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity_with_uid(uid: Option<&str>) -> Result<Identity, CertificateError> {
        let mut parameters = rcgen::CertificateParams::default();
        let subject = &mut parameters.distinguished_name;
        subject.push(rcgen::DnType::CommonName, "eve");
        if let Some(uid) = uid {
            let oid = vec![1, 3, 6, 1, 4, 1, 57683, 2];
            subject.push(rcgen::DnType::CustomDnType(oid), uid);
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        from_certificate(parameters.self_signed(&key).unwrap().der())
    }

    #[test]
    fn certificate_subject_sets_the_uid() {
        assert_eq!(identity_with_uid(Some("42")).unwrap().uid, "42");
        assert_eq!(identity_with_uid(None).unwrap().uid, "");
    }

    #[test]
    fn certificate_with_an_empty_uid_is_rejected() {
        let result = identity_with_uid(Some(""));
        assert!(matches!(result, Err(CertificateError::InvalidUid)));
    }
}
