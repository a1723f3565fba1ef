//! ServiceAccount controller: ensures that every namespace has a ServiceAccount named `default`.

use serde_json::json;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::{Controller, is_namespace_active};
use crate::view::{Object, View};

const NAME: &str = "serviceaccount-controller";
const DEFAULT: &str = "default";

pub(crate) struct ServiceAccountController;

impl Controller for ServiceAccountController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        super::enqueue_namespace(kinds::SERVICE_ACCOUNT, DEFAULT, kind, before, after)
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let account = ObjectKey::new(key.name.clone(), DEFAULT);
        if !is_namespace_active(view, &key.name)
            || view.get(kinds::SERVICE_ACCOUNT, &account).is_some()
        {
            return plan;
        }
        plan.push(Intent::new(
            NAME,
            "the namespace has no default ServiceAccount",
            Action::Create {
                kind: kinds::SERVICE_ACCOUNT.clone(),
                namespace: key.name.clone(),
                object: json!({
                    "apiVersion": "v1",
                    "kind": "ServiceAccount",
                    "metadata": {"name": DEFAULT, "namespace": key.name},
                }),
            },
        ));
        plan
    }
}
