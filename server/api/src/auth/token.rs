//! Service account tokens: JSON Web Tokens (RFC 7519) signed with ES256 by the cluster's key.

use std::sync::{Arc, RwLock};

use jiff::Timestamp;
use ring::rand::SystemRandom;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use trireme_jwt::{Dialect, SignError, SigningKey, Token};
use trireme_model::kinds::{Kind, NODE, POD, SECRET, SERVICE_ACCOUNT};
use trireme_model::meta;
use trireme_state::Revision;

use crate::config::ConfigError;
use crate::request::clock;
use crate::request::identity::Identity;
use crate::storage::store::Store;

pub(crate) const KEYS_PATH: &str = "/openid/v1/jwks";

/// How far in the future a service account token's `nbf` claim may be, to allow for clock skew between the server that
/// issued the token and the server that verifies it. The cluster's certificates are backdated by the same amount.
const MAX_CLOCK_SKEW_SECONDS: i64 = 3600;
/// How long a token stays valid after the deletion time of an object that a finalizer keeps, as in Kubernetes.
const DELETION_GRACE_SECONDS: i64 = 60;

/// The subject, audiences and expiry of a token to be issued.
pub(crate) struct Grant<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub uid: &'a str,
    pub audiences: Vec<String>,
    pub expires: Timestamp,
    pub bound: Option<BoundObject>,
}

/// The object to which a token is bound. Deleting the object invalidates the token.
pub(crate) struct BoundObject {
    pub kind: &'static Kind,
    pub name: String,
    pub uid: String,
    /// The `node` claim for a scheduled pod. It is informational: deleting the node does not invalidate the token.
    pub node: Option<Value>,
}

/// The kinds to which a token can be bound, by claim name.
const BOUND_KINDS: [(&str, &Kind); 3] = [("node", NODE), ("pod", POD), ("secret", SECRET)];

impl BoundObject {
    fn claim(&self) -> &'static str {
        let candidate = BOUND_KINDS.iter().find(|(_, kind)| **kind == *self.kind);
        candidate.map_or("", |(claim, _)| claim)
    }
}

/// The service account keys, shared by all servers. There are two during a rotation.
pub(crate) struct TokenKey {
    keys: RwLock<Arc<Keys>>,
    random: SystemRandom,
    issuer: String,
}

struct Keys {
    signing: SigningKey,
    others: Vec<SigningKey>,
}

impl Keys {
    fn from_pem(pem: &str, random: &SystemRandom) -> Result<Keys, ConfigError> {
        let invalid = |reason: String| ConfigError::ServiceAccountKey(reason);
        let mut keys = PrivatePkcs8KeyDer::pem_slice_iter(pem.as_bytes()).map(|der| {
            let der = der.map_err(|_| invalid("the PEM is malformed".to_owned()))?;
            let key = SigningKey::from_pkcs8(der.secret_pkcs8_der(), random);
            key.map_err(|error| invalid(error.to_string()))
        });
        let first = keys.next();
        Ok(Keys {
            signing: first.ok_or_else(|| invalid("found no key".to_owned()))??,
            others: keys.collect::<Result<_, _>>()?,
        })
    }

    fn all(&self) -> impl Iterator<Item = &SigningKey> {
        std::iter::once(&self.signing).chain(&self.others)
    }
}

fn id_of(key: &SigningKey) -> &str {
    key.public_key().id().unwrap_or_default()
}

impl TokenKey {
    /// The first key in `pem` signs, and all of them verify.
    pub fn from_pem(pem: &str, issuer: String) -> Result<TokenKey, ConfigError> {
        let random = SystemRandom::new();
        Ok(TokenKey {
            keys: RwLock::new(Arc::new(Keys::from_pem(pem, &random)?)),
            random,
            issuer,
        })
    }

    pub fn replace(&self, pem: &str) -> Result<(), ConfigError> {
        let keys = Arc::new(Keys::from_pem(pem, &self.random)?);
        *trireme_sync::write(&self.keys) = keys;
        Ok(())
    }

    fn keys(&self) -> Arc<Keys> {
        trireme_sync::read(&self.keys).clone()
    }

    pub fn signing_key_id(&self) -> String {
        id_of(&self.keys().signing).to_owned()
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the OIDC discovery document, which lets external parties verify tokens.
    pub fn discovery(&self) -> Value {
        json!({
            "issuer": self.issuer,
            "jwks_uri": format!("{}{KEYS_PATH}", self.issuer),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": [SigningKey::ALGORITHM.name()],
        })
    }

    /// Returns the public keys as a JWKS (RFC 7517).
    pub fn key_set(&self) -> Value {
        let keys = self.keys();
        let public = keys.all().map(|key| key.jwks()["keys"][0].take());
        json!({ "keys": public.collect::<Vec<_>>() })
    }

    pub fn sign(&self, grant: &Grant<'_>, now: Timestamp) -> Result<String, SignError> {
        let mut private = json!({
            "namespace": grant.namespace,
            "serviceaccount": { "name": grant.name, "uid": grant.uid },
        });
        if let Some(bound) = &grant.bound {
            private[bound.claim()] = json!({ "name": bound.name, "uid": bound.uid });
            if let Some(node) = &bound.node {
                private["node"] = node.clone();
            }
        }
        let claims = json!({
            "aud": grant.audiences,
            "exp": grant.expires.as_second(),
            "iat": now.as_second(),
            "nbf": now.as_second(),
            "iss": self.issuer,
            "jti": crate::request::uid::generate(),
            "sub": format!("system:serviceaccount:{}:{}", grant.namespace, grant.name),
            "kubernetes.io": private,
        });
        self.keys().signing.sign(&claims, &self.random)
    }

    /// Returns true if `token` has this cluster's issuer, but was not signed with the key that signs now.
    pub fn is_signed_by_another_key(&self, token: &str) -> bool {
        Token::parse(token, Dialect::Standard, &[SigningKey::ALGORITHM]).is_ok_and(|token| {
            token.issuer() == Some(self.issuer())
                && !token.is_signed_by(self.keys().signing.public_key())
        })
    }

    /// Verifies a service account token and returns its claims. Returns `None` unless this cluster signed the token, it
    /// has not expired, and it is intended for one of `audiences`. Tokens for the API server itself have the
    /// [`issuer`](Self::issuer) URL as their audience.
    pub fn verify(&self, token: &str, audiences: &[&str], now: Timestamp) -> Option<Claims> {
        let token = Token::parse(token, Dialect::Standard, &[SigningKey::ALGORITHM]).ok()?;
        let keys = self.keys();
        let key = keys
            .all()
            .find(|key| token.is_signed_by(key.public_key()))?;
        let claims = token.claims();
        let seconds = |field: &str| claims.get(field).and_then(Value::as_i64);
        let is_current = seconds("exp")? > now.as_second()
            && seconds("nbf").unwrap_or(0) <= now.as_second() + MAX_CLOCK_SKEW_SECONDS;
        let matches_issuer_and_audience = claims.get("iss")?.as_str()? == self.issuer
            && claims
                .get("aud")?
                .as_array()?
                .iter()
                .filter_map(Value::as_str)
                .any(|candidate| audiences.contains(&candidate));
        if !is_current || !matches_issuer_and_audience {
            return None;
        }
        Some(Claims {
            private: claims.get("kubernetes.io")?.clone(),
            audiences: claims["aud"].clone(),
            id: claims["jti"].as_str().map(str::to_owned),
            expires: seconds("exp")?,
            key_id: id_of(key).to_owned(),
        })
    }

    /// Returns true if a verified token has neither expired nor lost its key since.
    pub fn still_accepts(&self, claims: &Claims, now: Timestamp) -> bool {
        claims.expires > now.as_second() && self.keys().all().any(|key| id_of(key) == claims.key_id)
    }
}

fn is_long_deleted(object: &Value) -> bool {
    let deleted = object["metadata"]["deletionTimestamp"].as_str();
    let deleted = deleted.and_then(|time| time.parse::<Timestamp>().ok());
    deleted.is_some_and(|time| time.as_second() + DELETION_GRACE_SECONDS < clock::now().as_second())
}

/// The verified claims of a service account token.
pub(crate) struct Claims {
    private: Value,
    audiences: Value,
    id: Option<String>,
    expires: i64,
    key_id: String,
}

impl Claims {
    pub fn is_for(&self, audience: &str) -> bool {
        let all = self.audiences.as_array();
        all.is_some_and(|all| all.iter().any(|candidate| candidate == audience))
    }

    /// Returns the revisions of the objects on which [`identity`](Self::identity) depends. Returns `None` if one is missing,
    /// or is being deleted, so that the result also depends on the time.
    pub fn revisions(&self, store: &Store) -> Option<Vec<Revision>> {
        let namespace = self.private["namespace"].as_str()?;
        let has_pod = self.private.get("pod").is_some();
        let mut revisions = Vec::new();
        for (claim, kind) in BOUND_KINDS
            .into_iter()
            .chain([("serviceaccount", SERVICE_ACCOUNT)])
        {
            let name = self.private[claim]["name"].as_str();
            let Some(name) = name.filter(|_| !(has_pod && *kind == *NODE)) else {
                continue;
            };
            let stored = store.read(&kind.key(namespace, name)).ok()??;
            if stored.is_terminating().ok()? {
                return None;
            }
            revisions.push(stored.mod_revision);
        }
        Some(revisions)
    }

    /// Returns the user that this service account token authenticates. Returns `None` if this server's replica of the
    /// store no longer contains the ServiceAccount, or the object (such as a pod) to which the token is bound.
    pub fn identity(&self, store: &Store) -> Option<Identity> {
        let private = &self.private;
        let text = |value: &Value, field: &str| {
            value.get(field).and_then(Value::as_str).map(str::to_owned)
        };
        let namespace = text(private, "namespace")?;
        let account = private.get("serviceaccount")?;
        let name = text(account, "name")?;
        let uid = text(account, "uid")?;
        let stored = store
            .read_value(&SERVICE_ACCOUNT.key(&namespace, &name))
            .ok()??;
        if meta::uid(&stored) != uid || is_long_deleted(&stored) {
            return None;
        }

        let mut identity = Identity::of_service_account(&namespace, &name, &uid);
        let mut add_extra = |what: &str, value: String| {
            let key = format!("authentication.kubernetes.io/{what}");
            identity.extra.insert(key, vec![value]);
        };
        if let Some(id) = &self.id {
            add_extra("credential-id", format!("JTI={id}"));
        }

        for (claim, kind) in BOUND_KINDS {
            let Some(bound) = private.get(claim) else {
                continue;
            };
            let name = text(bound, "name")?;
            let uid = text(bound, "uid");
            let is_pods_node = *kind == *NODE && private.get("pod").is_some();
            if !is_pods_node {
                let stored = store.read_value(&kind.key(&namespace, &name)).ok()??;
                if Some(meta::uid(&stored)) != uid.as_deref() || is_long_deleted(&stored) {
                    return None;
                }
            }
            if *kind != *SECRET {
                add_extra(&format!("{claim}-name"), name);
                if let Some(uid) = uid {
                    add_extra(&format!("{claim}-uid"), uid);
                }
            }
        }
        Some(identity)
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn token_is_valid_despite_clock_skew() {
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem();
        let key = TokenKey::from_pem(&pem, "issuer".to_owned()).unwrap();
        let at = |minutes: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1000 + minutes);
        let grant = Grant {
            namespace: "shop",
            name: "web",
            uid: "1",
            audiences: vec!["mesh".to_owned()],
            expires: at(10),
            bound: None,
        };
        let token = key.sign(&grant, at(0)).unwrap();
        let valid = [-61, -15, 0, 9, 10]
            .map(|minutes| key.verify(&token, &["mesh"], at(minutes)).is_some());
        assert_eq!(valid, [false, true, true, true, false]);
    }
}
