//! Passwords and tokens.
//!
//! A token holds a user name and an expiry, signed with that user's own key. It therefore works on every server, and stops
//! working when the user is deleted or gets another password.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use ring::hmac;
use trireme_proto_etcd::{self as pb, Request};
use trireme_state::etcd::{Code, Error};

use crate::server::{Answer, Session};
use crate::{Result, Server};

/// etcd's default `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;
/// The limit for a hash from a client. Verifying such a hash takes about a second.
const MAX_BCRYPT_COST: u32 = 14;
/// bcrypt ignores the rest.
const MAX_PASSWORD_BYTES: usize = 72;
/// Clients authenticate again when their token is rejected.
const TOKEN_LIFETIME_S: u64 = 3600;

fn now_s() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

fn key(user: &pb::User) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &user.token_key)
}

impl Server {
    /// Returns the session of the token's user, or without a token that of the certificate's user.
    pub(crate) async fn session(
        self: &Arc<Self>,
        certified: &str,
        token: Option<&[u8]>,
    ) -> Result<Session> {
        let mut user = token.and_then(|it| self.verify(it));
        if let Some(token) = token.filter(|_| user.is_none()) {
            // This replica may not have applied the user's creation yet.
            self.barrier().await?;
            user = self.verify(token);
            if user.is_none() && self.replica.etcd_state().auth_enabled {
                return Err(Error::INVALID_TOKEN);
            }
        }
        Ok(Session {
            server: self.clone(),
            user: Some(user.unwrap_or_else(|| certified.into())),
        })
    }

    fn verify(&self, token: &[u8]) -> Option<String> {
        let token = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
        let (signature, claims) = token.split_first_chunk::<32>()?;
        let (expiry, name) = claims.split_first_chunk()?;
        let user = self
            .read(|store| store.user(&String::from_utf8_lossy(name)))
            .ok()??;
        hmac::verify(&key(&user), claims, signature).ok()?;
        (now_s() < u64::from_be_bytes(*expiry)).then_some(user.name)
    }
}

impl Session {
    pub async fn authenticate(&self, request: pb::PasswordRequest) -> Result<Answer> {
        let server = &self.server;
        server.barrier().await?;
        if !server.replica.etcd_state().auth_enabled {
            return Err(Error::AUTH_NOT_ENABLED);
        }

        let user = server
            .read(|store| store.user(&request.name))?
            .ok_or(Error::AUTH_FAILED)?;
        if user.options.is_some_and(|it| it.no_password) {
            return Err(Error::new(
                Code::UNKNOWN,
                "auth: authentication failed, password was given for no password user",
            ));
        }

        let hash = user.password.clone();
        server
            .limits
            .run_blocking(move || {
                bcrypt::verify(request.password, &hash)
                    .ok()
                    .filter(|it| *it)
                    .ok_or(Error::AUTH_FAILED)
            })
            .await?;

        let claims = [
            &(now_s() + TOKEN_LIFETIME_S).to_be_bytes(),
            user.name.as_bytes(),
        ]
        .concat();
        let token = BASE64_URL_SAFE_NO_PAD
            .encode([hmac::sign(&key(&user), &claims).as_ref(), &claims].concat());
        Ok(Answer::new(
            server.revision(),
            pb::AuthenticateResponse {
                header: None,
                token,
            },
        ))
    }

    pub async fn add_user(
        &self,
        pb::UserAddRequest {
            name,
            password,
            options,
            hashed_password,
        }: pb::UserAddRequest,
    ) -> Result<Answer> {
        let user = self
            .credentials(pb::PasswordRequest {
                name,
                password,
                hashed_password,
            })
            .await?;
        self.execute(Request::UserAdd(pb::User { options, ..user }))
            .await
    }

    pub async fn change_password(&self, request: pb::PasswordRequest) -> Result<Answer> {
        self.execute(Request::UserChangePassword(
            self.credentials(request).await?,
        ))
        .await
    }

    /// Hashes the password, which must not enter the log.
    async fn credentials(
        &self,
        pb::PasswordRequest {
            name,
            password,
            hashed_password,
        }: pb::PasswordRequest,
    ) -> Result<pb::User> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::new(
                Code::UNKNOWN,
                "bcrypt: password length exceeds 72 bytes",
            ));
        }

        let hashing = move || {
            Ok(match hashed_password.is_empty() {
                true => bcrypt::hash_with_salt(password, BCRYPT_COST, rand::random()).ok(),
                false => BASE64_STANDARD.decode(hashed_password).ok().and_then(|it| {
                    str::from_utf8(&it)
                        .ok()
                        .filter(|it| it.is_ascii())?
                        .parse()
                        .ok()
                }),
            })
        };

        let hash = self
            .server
            .limits
            .run_blocking(hashing)
            .await?
            .filter(|it| it.get_cost() <= MAX_BCRYPT_COST);
        let hash = hash.ok_or_else(|| {
            let expected =
                format!("a bcrypt hash in base64, with a cost of at most {MAX_BCRYPT_COST}");
            Error::new(
                Code::INVALID_ARGUMENT,
                format!("hashedPassword must be {expected}"),
            )
        })?;
        Ok(pb::User {
            name,
            password: hash.format_for_version(bcrypt::Version::TwoA),
            token_key: rand::random::<[u8; 32]>().to_vec().into(),
            ..Default::default()
        })
    }
}
