//! Authentication with passwords and tokens.
//!
//! A token contains a user name and an expiry time, signed with that user's own key. It is therefore valid on every server,
//! and becomes invalid when the user is deleted or the password changes. Its format is the URL-safe base64 encoding of an
//! HMAC-SHA256 signature, the expiry in big-endian Unix seconds, and the name.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use bcrypt::HashParts;
use bytes::Bytes;
use ring::hmac;
use trireme_proto_etcd::{self as pb, Request};
use trireme_state::etcd::{Code, Error};

use crate::Result;
use crate::limits::Limits;
use crate::message::RpcResponse;
use crate::server::Server;
use crate::session::Session;

/// etcd's default `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;
/// The limit for a hash from a client. Verifying such a hash takes about a second.
const MAX_BCRYPT_COST: u32 = 14;
/// bcrypt ignores the rest of a longer password.
const MAX_PASSWORD_BYTES: usize = 72;
/// The lifetime of a token. Clients authenticate again when their token is rejected.
const TOKEN_LIFETIME_S: u64 = 3600;
const SIGNATURE_BYTES: usize = 32;
const TOKEN_KEY_BYTES: usize = 32;

/// Returns the session of the token's user. Without a token, returns the session of the certificate's user.
pub async fn open_session(
    server: &Arc<Server>,
    certificate_user: &str,
    token: Option<&[u8]>,
) -> Result<Session> {
    let token_user = match token {
        Some(token) => identify(server, token).await?,
        None => None,
    };
    Ok(Session {
        server: server.clone(),
        user: Some(token_user.unwrap_or_else(|| certificate_user.into())),
    })
}

/// Returns the user of a token. An invalid token is an error only while authentication is enabled.
async fn identify(server: &Server, token: &[u8]) -> Result<Option<String>> {
    if let Some(user) = verify_token(server, token) {
        return Ok(Some(user));
    }

    // This replica may not have applied the creation of the user yet.
    server.read_barrier().await?;
    let user = verify_token(server, token);
    if user.is_none() && server.replica.etcd_state().auth_enabled {
        return Err(Error::INVALID_TOKEN);
    }
    Ok(user)
}

/// Returns the name of the token's user, or `None` if the token is invalid or has expired.
fn verify_token(server: &Server, token: &[u8]) -> Option<String> {
    let token = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
    let (signature, claims) = token.split_first_chunk::<SIGNATURE_BYTES>()?;
    let (expiry, name) = claims.split_first_chunk()?;

    let name = String::from_utf8_lossy(name);
    let user = server.read(|store| store.user(&name)).ok().flatten()?;
    hmac::verify(&signing_key(&user), claims, signature).ok()?;

    let is_current = unix_time_s() < u64::from_be_bytes(*expiry);
    is_current.then_some(user.name)
}

fn issue_token(user: &pb::User) -> String {
    let expiry = unix_time_s() + TOKEN_LIFETIME_S;
    let claims = [&expiry.to_be_bytes(), user.name.as_bytes()].concat();
    let signature = hmac::sign(&signing_key(user), &claims);
    BASE64_URL_SAFE_NO_PAD.encode([signature.as_ref(), &claims].concat())
}

/// Returns a random key for signing the tokens of one user.
pub fn new_token_key() -> Bytes {
    rand::random::<[u8; TOKEN_KEY_BYTES]>().to_vec().into()
}

fn signing_key(user: &pb::User) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &user.token_key)
}

fn unix_time_s() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_secs()
}

/// Handles `Auth.Authenticate`: verifies a password, and returns a token.
pub async fn authenticate(server: &Server, request: pb::PasswordRequest) -> Result<RpcResponse> {
    server.read_barrier().await?;
    if !server.replica.etcd_state().auth_enabled {
        return Err(Error::AUTH_NOT_ENABLED);
    }

    let user = server.read(|store| store.user(&request.name))?;
    let user = user.ok_or(Error::AUTH_FAILED)?;
    if user.options.is_some_and(|options| options.no_password) {
        return Err(Error::new(
            Code::UNKNOWN,
            "auth: authentication failed, password was given for no password user",
        ));
    }

    let hash = user.password.clone();
    let verify_password = move || match bcrypt::verify(request.password, &hash) {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(Error::AUTH_FAILED),
    };
    server.limits.run_blocking(verify_password).await?;

    let response = pb::AuthenticateResponse {
        header: None,
        token: issue_token(&user),
    };
    Ok(RpcResponse::new(server.revision(), response))
}

/// Handles `Auth.UserAdd`.
pub async fn add_user(session: &Session, request: pb::UserAddRequest) -> Result<RpcResponse> {
    let credentials = pb::PasswordRequest {
        name: request.name,
        password: request.password,
        hashed_password: request.hashed_password,
    };
    let mut user = user_record(&session.server.limits, credentials).await?;
    user.options = request.options;
    session.execute(Request::UserAdd(user)).await
}

/// Handles `Auth.UserChangePassword`.
pub async fn change_password(
    session: &Session,
    request: pb::PasswordRequest,
) -> Result<RpcResponse> {
    let user = user_record(&session.server.limits, request).await?;
    session.execute(Request::UserChangePassword(user)).await
}

/// Returns the record of a user, with a password hash and a new token key. The password itself must not enter the log.
async fn user_record(limits: &Limits, request: pb::PasswordRequest) -> Result<pb::User> {
    let pb::PasswordRequest {
        name,
        password,
        hashed_password,
    } = request;
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(Error::new(
            Code::UNKNOWN,
            "bcrypt: password length exceeds 72 bytes",
        ));
    }

    let hash_password = move || {
        let hash = if hashed_password.is_empty() {
            bcrypt::hash_with_salt(password, BCRYPT_COST, rand::random()).ok()
        } else {
            parse_client_hash(&hashed_password)
        };
        hash.filter(|hash| hash.get_cost() <= MAX_BCRYPT_COST)
            .ok_or_else(invalid_hash)
    };
    let hash = limits.run_blocking(hash_password).await?;

    Ok(pb::User {
        name,
        password: hash.format_for_version(bcrypt::Version::TwoA),
        token_key: new_token_key(),
        ..Default::default()
    })
}

/// Parses the `hashedPassword` field of a request, which is a bcrypt hash in base64.
fn parse_client_hash(encoded: &str) -> Option<HashParts> {
    let decoded = BASE64_STANDARD.decode(encoded).ok()?;
    let hash = str::from_utf8(&decoded).ok()?;
    // The parser slices the hash at fixed byte offsets.
    if !hash.is_ascii() {
        return None;
    }
    hash.parse().ok()
}

fn invalid_hash() -> Error {
    Error::new(
        Code::INVALID_ARGUMENT,
        format!(
            "hashedPassword must be a bcrypt hash in base64, with a cost of at most {MAX_BCRYPT_COST}"
        ),
    )
}
