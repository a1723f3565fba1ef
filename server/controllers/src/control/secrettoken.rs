//! Service account token controller: populates each Secret of type `kubernetes.io/service-account-token` with a token
//! for the ServiceAccount in its annotation, and deletes the Secret when that ServiceAccount is deleted. After a CA
//! rotation, it updates `ca.crt` and keeps the token. After a restore, the API server removes the tokens of the former
//! cluster, and this controller issues new ones.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation, Subresource};

use super::Controller;
use crate::view::{Object, SecretSummary, View};

const NAME: &str = "tokens-controller";
/// Secret annotation that names the ServiceAccount, set by the user. The controller adds `ACCOUNT_UID` when it
/// populates the Secret.
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

pub(crate) struct TokensController {
    pub ca_pem: String,
}

/// Returns the ServiceAccount name and UID from a token Secret's annotations.
fn account(secret: &SecretSummary) -> Option<(&str, Option<&str>)> {
    let annotations = secret.metadata.annotations.as_ref()?;
    let text = |key: &str| annotations.get(key).map(String::as_str);
    let is_token_secret = secret.type_ == SecretSummary::ACCOUNT_TOKEN
        && secret.metadata.deletion_timestamp.is_none();
    let name = text(ACCOUNT).filter(|name| is_token_secret && !name.is_empty())?;
    Some((name, text(ACCOUNT_UID)))
}

impl Controller for TokensController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        let Some(key) = after.or(before).map(Object::key) else {
            return Vec::new();
        };
        if kind == kinds::SECRET {
            return vec![key];
        }
        if kind != kinds::SERVICE_ACCOUNT {
            return Vec::new();
        }
        let secrets = view.secrets(&key.namespace);
        let belongs_to_account =
            |secret: &SecretSummary| account(secret).is_some_and(|(name, _)| name == key.name);
        secrets
            .filter(|(_, secret)| belongs_to_account(secret))
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(secret) = view.secret(key) else {
            return plan;
        };
        let Some((name, recorded_uid)) = account(secret) else {
            return plan;
        };
        let owner = view.get(
            kinds::SERVICE_ACCOUNT,
            &ObjectKey::new(key.namespace.clone(), name),
        );
        let owner = owner.and_then(|owner| owner.metadata().uid.clone());
        let secret_uid = secret.metadata.uid.clone().unwrap_or_default();
        let Some(owner) =
            owner.filter(|owner| recorded_uid.is_none_or(|recorded_uid| recorded_uid == owner))
        else {
            if recorded_uid.is_some() {
                plan.push(Intent::new(
                    NAME,
                    "the Secret's ServiceAccount was deleted",
                    Action::Delete {
                        kind: kinds::SECRET.clone(),
                        namespace: key.namespace.clone(),
                        name: key.name.clone(),
                        uid: secret_uid,
                        resource_version: None,
                        grace_seconds: None,
                        propagation: Propagation::Background,
                    },
                ));
            }
            return plan;
        };

        let encoded_ca = BASE64_STANDARD.encode(&self.ca_pem);
        if recorded_uid.is_none() || !secret.has_token {
            plan.push(Intent::new(
                NAME,
                "the Secret has no token yet",
                Action::PopulateTokenSecret {
                    namespace: key.namespace.clone(),
                    name: key.name.clone(),
                    uid: secret_uid,
                    account: name.to_owned(),
                    annotations: BTreeMap::from([(ACCOUNT_UID.to_owned(), owner)]),
                    ca_pem: self.ca_pem.clone(),
                },
            ));
        } else if secret.ca_cert.as_deref().unwrap_or_default() != encoded_ca {
            plan.push(Intent::new(
                NAME,
                "the cluster CA changed",
                Action::Patch {
                    kind: kinds::SECRET.clone(),
                    namespace: key.namespace.clone(),
                    name: key.name.clone(),
                    subresource: Subresource::Main,
                    patch: json!({"metadata": {"uid": secret_uid}, "data": {"ca.crt": encoded_ca}}),
                },
            ));
        }
        plan
    }
}
