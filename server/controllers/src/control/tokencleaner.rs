//! Token cleaner controller: deletes expired bootstrap tokens.

use trireme_model::bootstrap::NAMESPACE;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::view::{Object, View};

const NAME: &str = "token-cleaner-controller";

pub(crate) struct TokenCleaner;

impl Controller for TokenCleaner {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        let key = after.filter(|_| kind == kinds::SECRET).map(Object::key);
        key.filter(|key| key.namespace == NAMESPACE)
            .into_iter()
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(token) = view.secret(key) else {
            return plan;
        };
        let Some(expires) = token.expiration else {
            return plan;
        };
        let remaining = expires.duration_since(view.now());
        if remaining.is_positive() {
            plan.requeue(remaining);
            return plan;
        }
        plan.push(Intent::new(
            NAME,
            "the bootstrap token expired",
            Action::Delete {
                kind: kinds::SECRET.clone(),
                namespace: key.namespace.clone(),
                name: key.name.clone(),
                uid: token.metadata.uid.clone().unwrap_or_default(),
                // Use the resource version as a precondition, because the token's expiration may have been extended in
                // the meantime.
                resource_version: token.metadata.resource_version.clone(),
                grace_seconds: None,
                propagation: Propagation::Background,
            },
        ));
        plan
    }
}
